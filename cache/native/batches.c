/* Twins of the functions that get_many runs for each key. The other batch operations share some. */
#include "core.h"

#define BLOCK 32 /* keys that read_values looks up together */

/* Returns "s" and the UTF-8 of a text. PyUnicode_AsUTF8 would leave a copy in a text that is not ASCII. */
static PyObject *
encode_text(PyObject *text)
{
    PyObject *utf8 = NULL;
    if (!PyUnicode_IS_COMPACT_ASCII(text) && (utf8 = PyUnicode_AsUTF8String(text)) == NULL) {
        return NULL;
    }
    Py_ssize_t size = utf8 ? PyBytes_GET_SIZE(utf8) : PyUnicode_GET_LENGTH(text);
    PyObject *encoded = PyBytes_FromStringAndSize(NULL, size + 1);
    if (encoded != NULL) {
        PyBytes_AS_STRING(encoded)[0] = 's';
        memcpy(PyBytes_AS_STRING(encoded) + 1, utf8 ? PyBytes_AS_STRING(utf8) : PyUnicode_DATA(text), size);
    }
    Py_XDECREF(utf8);
    return encoded;
}

/* cache.codec.encode_texts(keys) */
static PyObject *
encode_texts(PyObject *Py_UNUSED(module), PyObject *given)
{
    PyObject *keys = PySequence_Tuple(given);
    if (keys == NULL) {
        return NULL;
    }
    PyObject *result = PyList_New(0);
    for (Py_ssize_t i = 0; result != NULL && i < PyTuple_GET_SIZE(keys); i++) {
        PyObject *key = PyTuple_GET_ITEM(keys, i);
        fill_list(&result, PyUnicode_CheckExact(key) ? encode_text(key) : NULL);
    }
    Py_DECREF(keys);
    if (result == NULL && (!PyErr_Occurred() || PyErr_ExceptionMatches(PyExc_UnicodeEncodeError))) {
        PyErr_Clear();
        Py_RETURN_NONE;
    }
    return result;
}

/* Returns the total length of a sequence of bytes and None, or the greatest one. */
static PyObject *
measure(PyObject *given, bool wants_total)
{
    PyObject *values = PySequence_Fast(given, "values must be a sequence"); /* The loop calls no Python. */
    if (values == NULL) {
        return NULL;
    }
    Py_ssize_t total = 0, largest = 0;
    for (Py_ssize_t i = 0; i < PySequence_Fast_GET_SIZE(values); i++) {
        PyObject *value = PySequence_Fast_GET_ITEM(values, i);
        Py_ssize_t size = value == Py_None ? 0 : PyBytes_Size(value);
        if (size < 0) {
            Py_DECREF(values);
            return NULL;
        }
        total += size;
        largest = Py_MAX(largest, size);
    }
    Py_DECREF(values);
    return PyLong_FromSsize_t(wants_total ? total : largest);
}

/* cache.codec.total_size(values) */
static PyObject *
total_size(PyObject *Py_UNUSED(module), PyObject *values)
{
    return measure(values, true);
}

/* cache.codec.largest_size(values) */
static PyObject *
largest_size(PyObject *Py_UNUSED(module), PyObject *values)
{
    return measure(values, false);
}

/* cache.codec.decode_items(keys, encoded, decode) */
static PyObject *
decode_items(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    PyObject *columns[2];
    if (!has_arguments("decode_items", nargs, 3)) {
        return NULL;
    }
    Py_ssize_t length = take_columns(args, columns, 2);
    PyObject *result = length < 0 ? NULL : PyDict_New();
    for (Py_ssize_t i = 0; result != NULL && i < length; i++) {
        PyObject *raw = PyTuple_GET_ITEM(columns[1], i);
        if (raw == Py_None) {
            continue;
        }
        Py_ssize_t size = PyBytes_Check(raw) ? PyBytes_GET_SIZE(raw) : 0;
        bool is_raw = size > 0 && PyBytes_AS_STRING(raw)[0] == 0;
        PyObject *value = is_raw ? PyBytes_FromStringAndSize(PyBytes_AS_STRING(raw) + 1, size - 1)
                                 : PyObject_CallOneArg(args[2], raw);
        if (value == NULL || PyDict_SetItem(result, PyTuple_GET_ITEM(columns[0], i), value) < 0) {
            Py_CLEAR(result);
        }
        Py_XDECREF(value);
    }
    drop_columns(columns, 2);
    return result;
}

/* cache.cluster.partitions.table.partitions_of(keys, seed, partition_count, hasher) */
static PyObject *
partitions_of(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    PyObject *keys;
    uint64_t count, hash;
    if (!has_arguments("partitions_of", nargs, 4) || !as_uint64(args[2], &count)) {
        return NULL;
    }
    if (count == 0) {
        return PyErr_Format(PyExc_ZeroDivisionError, "there are no partitions");
    }
    Py_ssize_t length = take_columns(args, &keys, 1);
    PyObject *result = length < 0 ? NULL : PyList_New(0);
    for (Py_ssize_t i = 0; result != NULL && i < length; i++) {
        bool ok = hash_key(args[3], PyTuple_GET_ITEM(keys, i), args[1], &hash);
        fill_list(&result, ok ? PyLong_FromUnsignedLongLong(hash % count) : NULL);
    }
    drop_columns(&keys, 1);
    return result;
}

/* Returns the three lists of `owner` in `groups` as a borrowed tuple, and adds them if they are missing. */
static PyObject *
group_of(PyObject *groups, PyObject *owner)
{
    PyObject *group = PyDict_GetItemWithError(groups, owner);
    if (group != NULL || PyErr_Occurred() || (group = Py_BuildValue("([][][])")) == NULL) {
        return group;
    }
    int failed = PyDict_SetItem(groups, owner, group);
    Py_DECREF(group);
    return failed ? NULL : group;
}

/* Returns the owner of a partition. */
static PyObject *
owner_at(PyObject *owners, PyObject *partition)
{
    Py_ssize_t index = PyLong_AsSsize_t(partition);
    return index == -1 && PyErr_Occurred() ? NULL : PySequence_GetItem(owners, index);
}

/* Returns the owner of all partitions in a tuple. Returns NULL, without an exception, unless there is one. */
static PyObject *
sole_owner(PyObject *owners, PyObject *partitions)
{
    Py_ssize_t length = PyTuple_GET_SIZE(partitions);
    PyObject *first = length == 0 ? NULL : owner_at(owners, PyTuple_GET_ITEM(partitions, 0));
    for (Py_ssize_t i = 1; first != NULL && i < length; i++) {
        PyObject *owner = owner_at(owners, PyTuple_GET_ITEM(partitions, i));
        if (owner == NULL || PyObject_RichCompareBool(owner, first, Py_EQ) != 1) {
            Py_CLEAR(first);
        }
        Py_XDECREF(owner);
    }
    return first;
}

/* cache.cluster.routing.columns.split_by_owner(owners, keys, encoded, partitions) */
static PyObject *
split_by_owner(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    PyObject *columns[3];
    if (!has_arguments("split_by_owner", nargs, 4)) {
        return NULL;
    }
    Py_ssize_t length = take_columns(args + 1, columns, 3);
    PyObject *sole = length < 0 ? NULL : sole_owner(args[0], columns[2]);
    if (sole != NULL || PyErr_Occurred()) {
        drop_columns(columns, 3);
        return sole == NULL ? NULL : Py_BuildValue("{N(OOO)}", sole, args[1], args[2], args[3]);
    }
    PyObject *groups = PyDict_New();
    PyObject *before = NULL, *group = NULL;
    for (Py_ssize_t i = 0; groups != NULL && i < length; i++) {
        PyObject *owner = owner_at(args[0], PyTuple_GET_ITEM(columns[2], i));
        if (owner == NULL || owner != before) {
            group = owner == NULL ? NULL : group_of(groups, owner);
        }
        bool ok = group != NULL;
        for (int c = 0; ok && c < 3; c++) {
            ok = PyList_Append(PyTuple_GET_ITEM(group, c), PyTuple_GET_ITEM(columns[c], i)) == 0;
        }
        Py_XDECREF(before);
        before = owner;
        if (!ok) {
            Py_CLEAR(groups);
        }
    }
    Py_XDECREF(before);
    drop_columns(columns, 3);
    return groups;
}

/* Returns serving[partition] as a borrowed reference, or NULL if there is none or `partition` is no int. */
static PyObject *
replica_at(PyObject *serving, PyObject *partition)
{
    int overflow;
    long index = PyLong_Check(partition) ? PyLong_AsLongAndOverflow(partition, &overflow) : -1;
    if (index < 0 || index >= PyList_GET_SIZE(serving) || PyList_GET_ITEM(serving, index) == Py_None) {
        return NULL;
    }
    return PyList_GET_ITEM(serving, index);
}

/* Sets found[i] to serving[partitions[i]].readable[map_name], until one is missing. Returns their number. */
static int
find_maps(CoreState *state, PyObject *serving, PyObject *map_name, PyObject *const *partitions, int count,
          PyObject **found)
{
    for (int i = 0; i < count; i++) {
        PyObject *replica = Py_XNewRef(replica_at(serving, partitions[i]));
        PyObject *maps = replica == NULL ? NULL : PyObject_GetAttr(replica, state->readable_name);
        found[i] = maps != NULL && is_dict(maps) ? Py_XNewRef(PyDict_GetItemWithError(maps, map_name)) : NULL;
        Py_XDECREF(maps);
        Py_XDECREF(replica);
        if (found[i] == NULL) {
            return i;
        }
    }
    return count;
}

/* Appends the live value of each keys[i] in maps[i], or None. Returns false with an exception.
 *
 * Each loop prefetches for the next one; see append_rows in copying.c. */
static bool
append_values(CoreState *state, PyObject *const *maps, PyObject *const *keys, int count, double now,
              PyObject *values)
{
    PyObject *found[BLOCK];
    for (int i = 0; i < count; i++) {
        if (!PyBytes_CheckExact(keys[i])) {
            PyErr_SetString(PyExc_TypeError, "keys must be bytes");
            return false;
        }
        found[i] = is_dict(maps[i]) ? PyDict_GetItemWithError(maps[i], keys[i]) : NULL;
        if (found[i] == NULL && PyErr_Occurred()) {
            return false;
        }
        __builtin_prefetch(found[i]);
    }
    for (int i = 0; i < count; i++) {
        Entry *entry = found[i] == NULL ? NULL : as_entry(state, found[i]);
        if (found[i] != NULL && entry == NULL) {
            return false;
        }
        found[i] = entry != NULL && now < entry->expires_at ? entry->value : Py_None;
        __builtin_prefetch(found[i]);
        __builtin_prefetch((char *)found[i] + 64);
    }
    for (int i = 0; i < count; i++) {
        if (PyList_Append(values, found[i]) < 0) {
            return false;
        }
    }
    return true;
}

/* cache.cluster.replication.replica.read_values(serving, map_name, partitions, keys, now, read) */
static PyObject *
read_values(PyObject *module, PyObject *const *args, Py_ssize_t nargs)
{
    CoreState *state = core_state(module);
    PyObject *columns[2];
    double now;
    if (!has_arguments("read_values", nargs, 6) || !as_double(args[4], &now)) {
        return NULL;
    }
    if (!PyList_Check(args[0])) {
        return PyErr_Format(PyExc_TypeError, "the replicas must be in a list");
    }
    Py_ssize_t length = take_columns(args + 2, columns, 2);
    PyObject *values = length < 0 ? NULL : PyList_New(0);
    /* The replicas are cold, and the place of `readable` in them is unknown here. */
    for (Py_ssize_t i = 0; values != NULL && i < length; i++) {
        char *replica = (char *)replica_at(args[0], PyTuple_GET_ITEM(columns[0], i));
        for (int line = 0; replica != NULL && line < 4; line++) {
            __builtin_prefetch(replica + 64 * line);
        }
    }
    for (Py_ssize_t i = 0; values != NULL && i < length;) {
        PyObject **partitions = PySequence_Fast_ITEMS(columns[0]) + i, *maps[BLOCK];
        PyObject **keys = PySequence_Fast_ITEMS(columns[1]) + i;
        int count = find_maps(state, args[0], args[1], partitions, (int)Py_MIN(BLOCK, length - i), maps);
        if (PyErr_Occurred() || !append_values(state, maps, keys, count, now, values)) {
            Py_CLEAR(values);
        }
        else if (count == 0) {
            fill_list(&values, PyObject_CallFunctionObjArgs(args[5], partitions[0], keys[0], NULL));
        }
        drop_columns(maps, count);
        i += Py_MAX(count, 1);
    }
    drop_columns(columns, 2);
    return values;
}

static PyMethodDef batches_functions[] = {
    {"encode_texts", encode_texts, METH_O, NULL},
    {"total_size", total_size, METH_O, NULL},
    {"largest_size", largest_size, METH_O, NULL},
    {"decode_items", METHOD(decode_items), METH_FASTCALL, NULL},
    {"partitions_of", METHOD(partitions_of), METH_FASTCALL, NULL},
    {"split_by_owner", METHOD(split_by_owner), METH_FASTCALL, NULL},
    {"read_values", METHOD(read_values), METH_FASTCALL, NULL},
    {0},
};

int
batches_exec(PyObject *module)
{
    CoreState *state = core_state(module);
    state->readable_name = PyUnicode_InternFromString("readable");
    return state->readable_name == NULL ? -1 : PyModule_AddFunctions(module, batches_functions);
}
