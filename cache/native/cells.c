/* The twin of cache.cluster.shared_reads.cells.CellReader. That module describes the layout.
 *
 * Another process writes the memory at any time. This code therefore loads each word once, and copies a body
 * before it checks or interprets it. A position outside the memory is a miss.
 */
#include "core.h"

enum { MUTEX = 0, HELD = 8, SALT = 9, LEASE = 10, SLOT_COUNT = 11, PUBLISHED = 12, SLOTS = 16 };
enum { WORD = 8, TERM_BITS = 24, TAG_SHIFT = 52, LENGTH_SHIFT = 28, PROBES = 8, HEAD_BYTES = 28 };

#define LOW_BITS(word, count) ((word) & ((UINT64_C(1) << (count)) - 1))

/* The first HEAD_BYTES of a body. */
typedef struct {
    double expires_at;
    unsigned long long hlc;
    unsigned long long origin;
    uint32_t name_bytes;
} Head;

typedef struct {
    PyObject_HEAD
    Py_buffer memory;
    PyObject *now;
    PyObject *hasher;
    uint64_t held;
    uint64_t salt;
    uint64_t slot_count;
} CellReader;

/* Returns a word of the memory, or 0 if it has no such word. */
static uint64_t
word_at(CellReader *reader, uint64_t position)
{
    if (position >= (uint64_t)reader->memory.len / WORD) {
        return 0;
    }
    return __atomic_load_n((const uint64_t *)reader->memory.buf + position, __ATOMIC_ACQUIRE);
}

static bool
hash_with(CellReader *reader, PyObject *bytes, uint64_t seed, uint64_t *hash)
{
    PyObject *number = PyLong_FromUnsignedLongLong(seed);
    bool ok = number != NULL && hash_key(reader->hasher, bytes, number, hash);
    Py_XDECREF(number);
    return ok;
}

/* Returns the slot with the tag of a name's hash, or 0. */
static uint64_t
find_slot(CellReader *reader, uint64_t hash)
{
    for (int probe = 0; reader->slot_count > 0 && probe < PROBES; probe++) {
        uint64_t slot = word_at(reader, SLOTS + hash % reader->slot_count + probe);
        if (slot == 0 || slot >> TAG_SHIFT == hash >> TAG_SHIFT) {
            return slot;
        }
    }
    return 0;
}

/* Returns a copy of the body that a slot points to. Returns NULL, without an exception, if it is invalid. */
static PyObject *
copy_body(CellReader *reader, uint64_t slot, uint64_t lease)
{
    uint64_t position = LOW_BITS(slot, LENGTH_SHIFT), start = (position + 1) * WORD, checksum;
    uint64_t length = LOW_BITS(slot, TAG_SHIFT) >> LENGTH_SHIFT;
    if (length < HEAD_BYTES || start + length > (uint64_t)reader->memory.len) {
        return NULL;
    }
    PyObject *body = PyBytes_FromStringAndSize((const char *)reader->memory.buf + start, (Py_ssize_t)length);
    __atomic_thread_fence(__ATOMIC_ACQUIRE); /* The copy precedes the load of the checksum. */
    if (body == NULL || !hash_with(reader, body, reader->salt ^ LOW_BITS(lease, TERM_BITS), &checksum)
        || checksum != word_at(reader, position))
    {
        Py_CLEAR(body);
    }
    return body;
}

/* Returns the value of a name, and fills `head`. Returns NULL, without an exception, for a miss. */
static PyObject *
read_value(CellReader *reader, PyObject *name, Head *head)
{
    Py_ssize_t name_bytes = PyBytes_Size(name);
    PyObject *instant = name_bytes < 0 ? NULL : PyObject_CallNoArgs(reader->now);
    double now = 0.0;
    bool ok = instant != NULL && as_double(instant, &now);
    Py_XDECREF(instant);
    uint64_t lease = word_at(reader, LEASE), hash;
    if (!ok || word_at(reader, MUTEX) != reader->held || now * 1000 >= (double)(lease >> TERM_BITS)
        || !hash_with(reader, name, reader->salt, &hash))
    {
        return NULL;
    }
    PyObject *body = copy_body(reader, find_slot(reader, hash), lease), *value = NULL;
    if (body == NULL) {
        return NULL;
    }
    const char *rest = PyBytes_AS_STRING(body) + HEAD_BYTES;
    Py_ssize_t value_bytes = PyBytes_GET_SIZE(body) - HEAD_BYTES - name_bytes;
    memcpy(head, PyBytes_AS_STRING(body), HEAD_BYTES);
    if (now < head->expires_at && head->name_bytes == name_bytes && value_bytes >= 0
        && memcmp(rest, PyBytes_AS_STRING(name), name_bytes) == 0)
    {
        value = PyBytes_FromStringAndSize(rest + name_bytes, value_bytes);
    }
    Py_DECREF(body);
    return value;
}

static PyObject *
reader_read(PyObject *self, PyObject *name)
{
    Head head;
    PyObject *value = read_value((CellReader *)self, name, &head);
    if (value == NULL) {
        return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
    }
    /* Py_BuildValue is slower, because it parses a format. */
    PyObject *items[] = {value, PyLong_FromUnsignedLongLong(head.hlc),
                         PyLong_FromUnsignedLongLong(head.origin), PyFloat_FromDouble(head.expires_at)};
    bool ok = items[1] != NULL && items[2] != NULL && items[3] != NULL;
    PyObject *fields = ok ? PyTuple_Pack(4, items[0], items[1], items[2], items[3]) : NULL;
    drop_columns(items, 4);
    return fields;
}

static PyObject *
reader_read_all(PyObject *self, PyObject *given)
{
    CellReader *reader = (CellReader *)self;
    uint64_t published = word_at(reader, PUBLISHED);
    PyObject *names = PyObject_GetIter(given), *values = names == NULL ? NULL : PyList_New(0), *name;
    while (values != NULL && (name = PyIter_Next(names)) != NULL) {
        Head head;
        PyObject *value = read_value(reader, name, &head);
        if (value == NULL || PyList_Append(values, value) < 0) {
            Py_CLEAR(values);
        }
        Py_XDECREF(value);
        Py_DECREF(name);
    }
    Py_XDECREF(names);
    if (values != NULL && !PyErr_Occurred() && published == word_at(reader, PUBLISHED)) {
        return values;
    }
    Py_XDECREF(values);
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
}

static PyObject *
reader_new(PyTypeObject *type, PyObject *args, PyObject *kwargs)
{
    static char *keywords[] = {"memory", "now", NULL};
    PyObject *memory, *now;
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "OO:CellReader", keywords, &memory, &now)) {
        return NULL;
    }
    CellReader *reader = (CellReader *)type->tp_alloc(type, 0);
    /* The buffer keeps the memory from being unmapped or resized. */
    if (reader == NULL || PyObject_GetBuffer(memory, &reader->memory, PyBUF_SIMPLE) < 0) {
        Py_XDECREF(reader);
        return NULL;
    }
    /* An empty buffer may have any address. */
    if (reader->memory.len > 0 && (uintptr_t)reader->memory.buf % WORD != 0) {
        Py_DECREF(reader);
        return PyErr_Format(PyExc_ValueError, "the memory must begin at a whole word");
    }
    reader->now = Py_NewRef(now);
    reader->hasher = Py_NewRef(((CoreState *)PyType_GetModuleState(type))->cell_hasher);
    reader->held = word_at(reader, HELD);
    reader->salt = word_at(reader, SALT);
    reader->slot_count = word_at(reader, SLOT_COUNT);
    return (PyObject *)reader;
}

static int
reader_traverse(PyObject *self, visitproc visit, void *arg)
{
    Py_VISIT(Py_TYPE(self));
    Py_VISIT(((CellReader *)self)->now);
    return 0;
}

static void
reader_dealloc(PyObject *self)
{
    CellReader *reader = (CellReader *)self;
    PyTypeObject *type = Py_TYPE(self);
    PyObject_GC_UnTrack(self);
    PyBuffer_Release(&reader->memory);
    Py_XDECREF(reader->now);
    Py_XDECREF(reader->hasher);
    type->tp_free(self);
    Py_DECREF(type);
}

static PyMemberDef reader_members[] = {{"now", T_OBJECT_EX, offsetof(CellReader, now), READONLY, NULL}, {0}};

static PyMethodDef reader_methods[] = {
    {"read", reader_read, METH_O, NULL},
    {"read_all", reader_read_all, METH_O, NULL},
    {0},
};

static PyType_Slot reader_slots[] = {
    {Py_tp_new, reader_new},
    {Py_tp_traverse, reader_traverse},
    {Py_tp_dealloc, reader_dealloc},
    {Py_tp_members, reader_members},
    {Py_tp_methods, reader_methods},
    {0, NULL},
};

static PyType_Spec reader_spec = {
    .name = "cache.native._core.CellReader",
    .basicsize = sizeof(CellReader),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_IMMUTABLETYPE | Py_TPFLAGS_HAVE_GC,
    .slots = reader_slots,
};

int
cells_exec(PyObject *module)
{
    CoreState *state = core_state(module);
    state->cell_hasher = import_from("xxhash", "xxh3_64_intdigest");
    PyObject *type = state->cell_hasher == NULL ? NULL : PyType_FromModuleAndSpec(module, &reader_spec, NULL);
    int result = type == NULL ? -1 : PyModule_AddType(module, (PyTypeObject *)type);
    Py_XDECREF(type);
    return result;
}
