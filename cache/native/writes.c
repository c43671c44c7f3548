/* The twin of cache.cluster.replication.replica.apply_plain, which each replica runs for a write. */
#include "core.h"

/* The constants of the same names in replication/entries.py and replication/expiry.py. */
#define ENTRY_BYTES 240
#define NO_END 0x1p62

/* The attributes in CoreState.write_names, in order. The first FIELD_COUNT are a replica's. */
enum { READABLE, BOOKKEEPING, VIEWS, LISTENER, RECENT, USAGE, DIGEST, FIELD_COUNT };
enum { LIMIT = FIELD_COUNT, BYTES, SUM, ENTRY_COUNT, SIZE_BYTES, DISCARD, REMEMBER_EXPIRY };

static const char *const NAMES[] = {
    "readable", "bookkeeping", "_views", "listener", "recent", "_usage", "_digest",
    "limit", "bytes", "_sum", "entry_count", "size_bytes", "discard", "_remember_expiry",
};

#define NAME(index) PyTuple_GET_ITEM(state->write_names, index)

/* object.name += amount. It releases `amount`; NULL is an error that has been raised. */
static bool
add_to(PyObject *object, PyObject *name, PyObject *amount)
{
    PyObject *before = amount == NULL ? NULL : PyObject_GetAttr(object, name);
    PyObject *after = before == NULL ? NULL : PyNumber_Add(before, amount);
    bool ok = after != NULL && PyObject_SetAttr(object, name, after) == 0;
    Py_XDECREF(after);
    Py_XDECREF(before);
    Py_XDECREF(amount);
    return ok;
}

/* Calls a method with three arguments, and discards its result. */
static bool
call(PyObject *object, PyObject *name, PyObject *map_name, PyObject *key, PyObject *last)
{
    PyObject *args[] = {object, map_name, key, last};
    PyObject *result = last == NULL ? NULL : PyObject_VectorcallMethod(name, args, 4, NULL);
    Py_XDECREF(result);
    return result != NULL;
}

static bool
is_empty_dict(PyObject *object)
{
    return PyDict_CheckExact(object) && PyDict_GET_SIZE(object) == 0;
}

/* Returns whether nothing observes or limits the replica with these `fields`, or -1 with an exception. */
static int
is_plain(CoreState *state, PyObject *const *fields)
{
    PyObject *limit = PyObject_GetAttr(fields[USAGE], NAME(LIMIT));
    int result = limit == NULL ? -1 : limit == Py_None;
    Py_XDECREF(limit);
    if (result <= 0) {
        return result;
    }
    return is_empty_dict(fields[BOOKKEEPING]) && is_empty_dict(fields[VIEWS]) && fields[LISTENER] == Py_None;
}

/* Replaces `held`, or NULL, with the entry in `args`. Both have values. */
static bool
replace(CoreState *state, PyObject *const *args, PyObject *const *fields, PyObject *entries, Entry *held)
{
    PyObject *replica = args[0], *map_name = args[1], *key = args[2], *seed = args[4], *hasher = args[5];
    Entry *entry = (Entry *)args[3];
    Py_ssize_t growth = PyBytes_GET_SIZE(entry->value), overhead = held == NULL ? ENTRY_BYTES : 0;
    growth += held == NULL ? PyBytes_GET_SIZE(key) : -PyBytes_GET_SIZE(held->value);
    /* The digest's sum differs from Python's by a multiple of PRIME, and only its remainder is ever read. */
    __uint128_t step = ((__uint128_t)digest_factor(entry) + PRIME - (held ? digest_factor(held) : 0)) % PRIME;
    uint64_t hash;
    bool ok = hash_key(hasher, key, seed, &hash);
    if (held == NULL) {
        ok = ok && add_to(replica, NAME(ENTRY_COUNT), PyLong_FromLong(1));
    }
    else if (fields[RECENT] != Py_None) {
        ok = ok && call(fields[RECENT], NAME(DISCARD), map_name, key, (PyObject *)held);
    }
    if (growth != 0 || overhead != 0) {
        ok = ok && add_to(replica, NAME(SIZE_BYTES), PyLong_FromSsize_t(growth))
             && add_to(fields[USAGE], NAME(BYTES), PyLong_FromSsize_t(growth + overhead));
    }
    ok = ok && add_to(fields[DIGEST], NAME(SUM), PyLong_FromUnsignedLongLong(step * hash % PRIME))
         && PyDict_SetItem(entries, key, (PyObject *)entry) == 0;
    if (ok && entry->expires_at < NO_END) {
        PyObject *expires_at = PyFloat_FromDouble(entry->expires_at);
        ok = call(replica, NAME(REMEMBER_EXPIRY), map_name, key, expires_at);
        Py_XDECREF(expires_at);
    }
    return ok;
}

static PyObject *
apply_to(CoreState *state, PyObject *const *args, PyObject *const *fields, PyObject *entries)
{
    Entry *entry = (Entry *)args[3];
    PyObject *found = Py_XNewRef(PyDict_GetItemWithError(entries, args[2]));
    Entry *held = found == NULL ? NULL : as_entry(state, found);
    PyObject *result = NULL;
    if (held != NULL && (held->value == Py_None || held->hlc >= entry->hlc)) {
        result = Py_NewRef(Py_False);
    }
    else if ((held != NULL || !PyErr_Occurred()) && replace(state, args, fields, entries, held)) {
        result = Py_NewRef(held == NULL ? Py_None : found);
    }
    Py_XDECREF(found);
    return result;
}

/* apply_plain(replica, map_name, key, entry, seed, hasher) */
static PyObject *
apply_plain(PyObject *module, PyObject *const *args, Py_ssize_t nargs)
{
    CoreState *state = core_state(module);
    if (!has_arguments("apply_plain", nargs, 6) || as_entry(state, args[3]) == NULL) {
        return NULL;
    }
    if (!PyBytes_Check(args[2])) {
        return PyErr_Format(PyExc_TypeError, "a key is bytes, not %s", Py_TYPE(args[2])->tp_name);
    }
    PyObject *fields[FIELD_COUNT], *result = NULL;
    int count = 0;
    while (count < FIELD_COUNT && (fields[count] = PyObject_GetAttr(args[0], NAME(count))) != NULL) {
        count++;
    }
    int plain = count == FIELD_COUNT && is_dict(fields[READABLE]) ? is_plain(state, fields) : -1;
    PyObject *entries = plain > 0 ? Py_XNewRef(PyDict_GetItemWithError(fields[READABLE], args[1])) : NULL;
    if (entries != NULL && ((Entry *)args[3])->value != Py_None) {
        result = is_dict(entries) ? apply_to(state, args, fields, entries) : NULL;
    }
    else if (!PyErr_Occurred()) {
        result = Py_NewRef(Py_False);
    }
    Py_XDECREF(entries);
    while (count > 0) {
        Py_DECREF(fields[--count]);
    }
    return result;
}

static PyMethodDef write_functions[] = {{"apply_plain", METHOD(apply_plain), METH_FASTCALL, NULL}, {0}};

int
writes_exec(PyObject *module)
{
    PyObject *names = core_state(module)->write_names = PyTuple_New(Py_ARRAY_LENGTH(NAMES));
    for (size_t i = 0; names != NULL && i < Py_ARRAY_LENGTH(NAMES); i++) {
        PyObject *name = PyUnicode_InternFromString(NAMES[i]);
        if (name == NULL) {
            return -1;
        }
        PyTuple_SET_ITEM(names, i, name);
    }
    return names == NULL ? -1 : PyModule_AddFunctions(module, write_functions);
}
