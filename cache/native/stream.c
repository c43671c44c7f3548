/* Twins for the bytes of a stream: transport/seals.py and wire/frames.py. All input here is a peer's. */
#include "core.h"

#include "blake2b.h"

/* The formats that those modules describe. */
#define LENGTH_BYTES 4
#define TAG_BYTES BLAKE_DIGEST_BYTES
#define RECORD_HEADER_BYTES (LENGTH_BYTES + TAG_BYTES)
#define PAYLOAD_BYTES_MAX (128 * 1024)
#define LARGE_PAYLOAD_BYTES 2048
#define ENVELOPE_BYTES 9
#define FRAME_HEADER_BYTES (LENGTH_BYTES + ENVELOPE_BYTES)

typedef const unsigned char *Bytes;

static uint32_t
read_uint32(Bytes at)
{
    return (uint32_t)at[0] << 24 | (uint32_t)at[1] << 16 | (uint32_t)at[2] << 8 | at[3];
}

/* Returns the contents of `object`, or NULL with a TypeError if it is not bytes. */
static Bytes
contents_of(PyObject *object)
{
    if (!PyBytes_Check(object)) {
        PyErr_Format(PyExc_TypeError, "bytes are needed, not %s", Py_TYPE(object)->tp_name);
        return NULL;
    }
    return (Bytes)PyBytes_AS_STRING(object);
}

/* Raises RemoteProtocolError, whose text may mention `number`. Returns NULL. */
static PyObject *
protocol_error(const char *format, unsigned long number)
{
    PyObject *kind = import_from("cache.errors", "RemoteProtocolError");
    if (kind != NULL) {
        PyErr_Format(kind, format, number);
    }
    Py_XDECREF(kind);
    return NULL;
}

/* -- seals --------------------------------------------------------------------------------------------- */

/* A Sealer or an Opener. Neither can be part of a cycle, because an outer Sealer exists first. */
typedef struct {
    PyObject_HEAD
    PyObject *outer;   /* a Sealer's, or NULL */
    PyObject *partial; /* an Opener's incomplete record, in a bytearray that nobody else sees; or NULL */
    Blake hash;
} Side;

static PyObject *
side_new(PyTypeObject *type, const char *key, Py_ssize_t key_size, PyObject *outer)
{
    if (key_size > BLAKE_KEY_BYTES_MAX) {
        return PyErr_Format(PyExc_ValueError, "a key has at most %d bytes", BLAKE_KEY_BYTES_MAX);
    }
    Side *self = PyObject_New(Side, type);
    if (self != NULL) {
        self->outer = Py_XNewRef(outer);
        self->partial = NULL;
        blake_start(&self->hash, key, key_size);
    }
    return (PyObject *)self;
}

static void
side_dealloc(PyObject *self)
{
    PyTypeObject *type = Py_TYPE(self);
    Py_XDECREF(((Side *)self)->outer);
    Py_XDECREF(((Side *)self)->partial);
    PyObject_Free(self);
    Py_DECREF(type);
}

static PyObject *
sealer_new(PyTypeObject *type, PyObject *args, PyObject *kwargs)
{
    static char *names[] = {"key", "outer", NULL};
    const char *key;
    Py_ssize_t size;
    PyObject *outer = Py_None;
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "y#|O:Sealer", names, &key, &size, &outer)) {
        return NULL;
    }
    if (outer != Py_None && !Py_IS_TYPE(outer, type)) {
        return PyErr_Format(PyExc_TypeError, "a compiled Sealer is needed, not %s", Py_TYPE(outer)->tp_name);
    }
    return side_new(type, key, size, outer == Py_None ? NULL : outer);
}

/* Adds a record to the hash of a stream, and writes its tag. Returns false with an exception if that fails. */
static bool
hash_record(Side *self, Bytes length, Bytes payload, unsigned char *tag)
{
    Py_ssize_t size = read_uint32(length);
    PyObject *digest = NULL;
    if (size >= LARGE_PAYLOAD_BYTES) {
        CoreState *state = PyType_GetModuleState(Py_TYPE(self));
        PyObject *view = PyMemoryView_FromMemory((char *)payload, size, PyBUF_READ);
        PyObject *hasher = view == NULL ? NULL : PyObject_CallOneArg(state->blake3_type, view);
        digest = hasher == NULL ? NULL : PyObject_CallMethod(hasher, "digest", NULL);
        Py_XDECREF(hasher);
        Py_XDECREF(view);
        if (digest == NULL || (payload = contents_of(digest)) == NULL) {
            Py_XDECREF(digest);
            return false;
        }
        size = PyBytes_GET_SIZE(digest);
    }
    blake_update(&self->hash, length, LENGTH_BYTES);
    blake_update(&self->hash, payload, size);
    blake_digest(&self->hash, tag);
    Py_XDECREF(digest);
    return true;
}

static PyObject *
seal(Side *self, Bytes payload, size_t size)
{
    unsigned char header[RECORD_HEADER_BYTES];
    for (int i = 0; i < LENGTH_BYTES; i++) {
        header[i] = (unsigned char)(size >> 8 * (LENGTH_BYTES - 1 - i));
    }
    if (!hash_record(self, header, payload, header + LENGTH_BYTES)) {
        return NULL;
    }
    if (self->outer == NULL) {
        return PyBytes_FromStringAndSize((char *)header, sizeof(header));
    }
    /* PyBytes_ConcatAndDel leaves NULL if either side is NULL. */
    PyObject *headers = seal((Side *)self->outer, header, sizeof(header));
    PyBytes_ConcatAndDel(&headers, PyBytes_FromStringAndSize((char *)header, sizeof(header)));
    PyBytes_ConcatAndDel(&headers, seal((Side *)self->outer, payload, size));
    return headers;
}

static PyObject *
sealer_seal(PyObject *self, PyObject *payload)
{
    Py_buffer view;
    if (PyObject_GetBuffer(payload, &view, PyBUF_SIMPLE) < 0) {
        return NULL;
    }
    PyObject *header = (uint64_t)view.len > UINT32_MAX
                           ? PyErr_Format(PyExc_OverflowError, "a payload of %zd bytes", view.len)
                           : seal((Side *)self, view.buf, view.len);
    PyBuffer_Release(&view);
    return header;
}

static PyObject *
opener_new(PyTypeObject *type, PyObject *args, PyObject *kwargs)
{
    static char *names[] = {"key", NULL};
    const char *key;
    Py_ssize_t size;
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "y#:Opener", names, &key, &size)) {
        return NULL;
    }
    return side_new(type, key, size, NULL);
}

/* Takes the same time wherever the tags differ. */
static bool
are_equal_tags(Bytes one, Bytes other)
{
    volatile unsigned char difference = 0;
    for (int i = 0; i < TAG_BYTES; i++) {
        difference = difference | (one[i] ^ other[i]);
    }
    return difference == 0;
}

/* Verifies the whole records from `*start` to `end`, moves `*start` behind them, and joins their payloads. */
static PyObject *
open_records(Side *self, Bytes *start, Bytes end)
{
    Bytes at = *start;
    Py_ssize_t total = 0;
    while (end - at >= RECORD_HEADER_BYTES) {
        Bytes payload = at + RECORD_HEADER_BYTES;
        uint32_t length = read_uint32(at);
        if (length == 0 || length > PAYLOAD_BYTES_MAX) {
            return protocol_error("a record of %lu bytes in an authenticated stream", length);
        }
        if ((Py_ssize_t)length > end - payload) {
            break;
        }
        unsigned char tag[TAG_BYTES];
        if (!hash_record(self, at, payload, tag)) {
            return NULL;
        }
        if (!are_equal_tags(tag, at + LENGTH_BYTES)) {
            return protocol_error("a record failed authentication", 0);
        }
        total += length;
        at = payload + length;
    }
    PyObject *payloads = PyBytes_FromStringAndSize(NULL, total);
    for (Py_ssize_t done = 0; payloads != NULL && done < total;) {
        uint32_t length = read_uint32(*start);
        memcpy(PyBytes_AS_STRING(payloads) + done, *start + RECORD_HEADER_BYTES, length);
        done += length;
        *start += RECORD_HEADER_BYTES + length;
    }
    return payloads;
}

static PyObject *
opener_open(PyObject *object, PyObject *data)
{
    Side *self = (Side *)object;
    Bytes first = contents_of(data);
    if (first == NULL) {
        return NULL;
    }
    Py_ssize_t size = PyBytes_GET_SIZE(data);
    PyObject *partial = self->partial; /* Taken out, because raising an error runs Python code. */
    self->partial = NULL;
    if (partial != NULL) {
        Py_ssize_t held = PyByteArray_GET_SIZE(partial);
        if (PyByteArray_Resize(partial, held + size) < 0) {
            Py_DECREF(partial);
            return NULL;
        }
        memcpy(PyByteArray_AS_STRING(partial) + held, first, size);
        first = (Bytes)PyByteArray_AS_STRING(partial);
        size += held;
    }
    Bytes rest = first, end = first + size;
    PyObject *payloads = open_records(self, &rest, end);
    if (payloads != NULL && rest < end) { /* A record that is still incomplete grows in place. */
        PyObject *kept = partial != NULL && rest == first
                             ? Py_NewRef(partial)
                             : PyByteArray_FromStringAndSize((char *)rest, end - rest);
        Py_XSETREF(self->partial, kept);
        if (kept == NULL) {
            Py_CLEAR(payloads);
        }
    }
    Py_XDECREF(partial);
    return payloads;
}

static PyMethodDef sealer_methods[] = {{"seal", sealer_seal, METH_O, NULL}, {0}};
static PyMethodDef opener_methods[] = {{"open", opener_open, METH_O, NULL}, {0}};

static PyType_Slot sealer_slots[] = {
    {Py_tp_new, sealer_new},
    {Py_tp_dealloc, side_dealloc},
    {Py_tp_methods, sealer_methods},
    {0, NULL},
};

static PyType_Slot opener_slots[] = {
    {Py_tp_new, opener_new},
    {Py_tp_dealloc, side_dealloc},
    {Py_tp_methods, opener_methods},
    {0, NULL},
};

#define SIDE_FLAGS (Py_TPFLAGS_DEFAULT | Py_TPFLAGS_IMMUTABLETYPE)

static PyType_Spec side_specs[] = {
    {"cache.native._core.Sealer", sizeof(Side), 0, SIDE_FLAGS, sealer_slots},
    {"cache.native._core.Opener", sizeof(Side), 0, SIDE_FLAGS, opener_slots},
};

/* -- frames -------------------------------------------------------------------------------------------- */

static PyObject *
frame_at(Bytes at, Py_ssize_t body_size)
{
    uint64_t id = (uint64_t)read_uint32(at + LENGTH_BYTES + 1) << 32 | read_uint32(at + LENGTH_BYTES + 5);
    PyObject *kind = PyLong_FromLong(at[LENGTH_BYTES]), *request_id = PyLong_FromUnsignedLongLong(id);
    PyObject *body = PyBytes_FromStringAndSize((char *)at + FRAME_HEADER_BYTES, body_size);
    PyObject *frame = kind && request_id && body ? PyTuple_Pack(3, kind, request_id, body) : NULL;
    Py_XDECREF(kind);
    Py_XDECREF(request_id);
    Py_XDECREF(body);
    return frame;
}

/* cache.cluster.wire.frames.cut_frames(data, limit, frames) */
static PyObject *
cut_frames(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    Bytes at;
    uint64_t limit;
    if (!has_arguments("cut_frames", nargs, 3) || (at = contents_of(args[0])) == NULL
        || !as_uint64(args[1], &limit))
    {
        return NULL;
    }
    if (!PyList_Check(args[2])) {
        return PyErr_Format(PyExc_TypeError, "a list is needed, not %s", Py_TYPE(args[2])->tp_name);
    }
    Bytes end = at + PyBytes_GET_SIZE(args[0]);
    while (end - at >= FRAME_HEADER_BYTES) {
        uint32_t length = read_uint32(at);
        if (length < ENVELOPE_BYTES || length > limit || length > (size_t)(end - at - LENGTH_BYTES)) {
            break;
        }
        PyObject *frame = frame_at(at, length - ENVELOPE_BYTES);
        int status = frame == NULL ? -1 : PyList_Append(args[2], frame);
        Py_XDECREF(frame);
        if (status < 0) {
            return NULL;
        }
        at += LENGTH_BYTES + (size_t)length;
    }
    return PyLong_FromSsize_t(end - at);
}

static PyMethodDef stream_functions[] = {{"cut_frames", METHOD(cut_frames), METH_FASTCALL, NULL}, {0}};

int
stream_exec(PyObject *module)
{
    if ((core_state(module)->blake3_type = import_from("blake3", "blake3")) == NULL) {
        return -1;
    }
    for (size_t i = 0; i < Py_ARRAY_LENGTH(side_specs); i++) {
        PyObject *type = PyType_FromModuleAndSpec(module, &side_specs[i], NULL);
        int status = type == NULL ? -1 : PyModule_AddType(module, (PyTypeObject *)type);
        Py_XDECREF(type);
        if (status < 0) {
            return -1;
        }
    }
    return PyModule_AddFunctions(module, stream_functions);
}
