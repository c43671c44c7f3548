/* Twins of the functions that get_many runs for each key. The other batch operations share some. */
#include "core.h"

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
    PyObject *result = PyList_New(PyTuple_GET_SIZE(keys));
    for (Py_ssize_t i = 0; result != NULL && i < PyTuple_GET_SIZE(keys); i++) {
        PyObject *key = PyTuple_GET_ITEM(keys, i);
        fill_list(&result, i, PyUnicode_CheckExact(key) ? encode_text(key) : NULL);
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

/* cache.codec.decode_items(encoded, decode) */
static PyObject *
decode_items(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (!has_arguments("decode_items", nargs, 2) || !is_dict(args[0])) {
        return NULL;
    }
    /* A copy needs no resizing. Only we hold it, and replacing its values keeps an iteration valid. */
    PyObject *result = PyDict_Copy(args[0]), *absent = PyList_New(0), *key, *raw;
    bool ok = result != NULL && absent != NULL;
    for (Py_ssize_t at = 0; ok && PyDict_Next(result, &at, &key, &raw);) {
        if (raw == Py_None) {
            ok = PyList_Append(absent, key) == 0;
            continue;
        }
        Py_ssize_t size = PyBytes_Check(raw) ? PyBytes_GET_SIZE(raw) : 0;
        bool is_raw = size > 0 && PyBytes_AS_STRING(raw)[0] == 0;
        PyObject *value = is_raw ? PyBytes_FromStringAndSize(PyBytes_AS_STRING(raw) + 1, size - 1)
                                 : PyObject_CallOneArg(args[1], raw);
        ok = value != NULL && PyDict_SetItem(result, key, value) == 0;
        Py_XDECREF(value);
    }
    for (Py_ssize_t i = 0; ok && i < PyList_GET_SIZE(absent); i++) {
        ok = PyDict_DelItem(result, PyList_GET_ITEM(absent, i)) == 0;
    }
    Py_XDECREF(absent);
    if (!ok) {
        Py_CLEAR(result);
    }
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
    PyObject *result = length < 0 ? NULL : PyList_New(length);
    for (Py_ssize_t i = 0; result != NULL && i < length; i++) {
        bool ok = hash_key(args[3], PyTuple_GET_ITEM(keys, i), args[1], &hash);
        fill_list(&result, i, ok ? PyLong_FromUnsignedLongLong(hash % count) : NULL);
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

/* cache.cluster.routing.columns.split_by_owner(owners, keys, encoded, partitions) */
static PyObject *
split_by_owner(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    PyObject *columns[3];
    if (!has_arguments("split_by_owner", nargs, 4)) {
        return NULL;
    }
    Py_ssize_t length = take_columns(args + 1, columns, 3);
    PyObject *groups = length < 0 ? NULL : PyDict_New();
    PyObject *before = NULL, *group = NULL;
    for (Py_ssize_t i = 0; groups != NULL && i < length; i++) {
        Py_ssize_t partition = PyLong_AsSsize_t(PyTuple_GET_ITEM(columns[2], i));
        PyObject *owner = partition == -1 && PyErr_Occurred() ? NULL : PySequence_GetItem(args[0], partition);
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

/* Returns serving[partition].readable[map_name], or NULL if any of them is missing or raises. */
static PyObject *
readable_entries(CoreState *state, PyObject *serving, PyObject *partition, PyObject *map_name)
{
    int overflow;
    long index = PyLong_AsLongAndOverflow(partition, &overflow);
    if (index < 0 || index >= PyList_GET_SIZE(serving) || PyList_GET_ITEM(serving, index) == Py_None) {
        return NULL;
    }
    PyObject *replica = Py_NewRef(PyList_GET_ITEM(serving, index));
    PyObject *maps = PyObject_GetAttr(replica, state->readable_name), *entries = NULL;
    if (maps != NULL && is_dict(maps)) {
        entries = Py_XNewRef(PyDict_GetItemWithError(maps, map_name));
    }
    Py_XDECREF(maps);
    Py_DECREF(replica);
    return entries;
}

/* Returns the value of `key` in a dict of entries, or None unless it lives at `now`. */
static PyObject *
live_value(CoreState *state, PyObject *entries, PyObject *key, double now)
{
    PyObject *found = is_dict(entries) ? PyDict_GetItemWithError(entries, key) : NULL;
    if (found == NULL) {
        return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
    }
    Entry *entry = as_entry(state, found);
    return entry == NULL ? NULL : Py_NewRef(now < entry->expires_at ? entry->value : Py_None);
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
    PyObject *values = length < 0 ? NULL : PyList_New(length);
    for (Py_ssize_t i = 0; values != NULL && i < length; i++) {
        PyObject *place[] = {PyTuple_GET_ITEM(columns[0], i), PyTuple_GET_ITEM(columns[1], i)};
        PyObject *entries = readable_entries(state, args[0], place[0], args[1]), *value = NULL;
        if (entries != NULL) {
            value = live_value(state, entries, place[1], now);
            Py_DECREF(entries);
        }
        else if (!PyErr_Occurred()) {
            value = PyObject_Vectorcall(args[5], place, 2, NULL);
        }
        fill_list(&values, i, value);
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
