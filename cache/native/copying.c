/* Twins of the functions that run for each entry while a partition is copied. */
#include "core.h"

#include <math.h>

/* The constant of the same name in wire/messages.py. */
#define NEVER (-1.0)

#define BLOCK 64

enum { KEYS, VALUES, HLCS, ORIGINS, ENDS };

/* Appends `item` and releases it. An `item` of NULL is an error that has been raised. */
static bool
append_new(PyObject *list, PyObject *item)
{
    bool ok = item != NULL && PyList_Append(list, item) == 0;
    Py_XDECREF(item);
    return ok;
}

static bool
append_last_again(PyObject *list)
{
    return PyList_Append(list, PyList_GET_ITEM(list, PyList_GET_SIZE(list) - 1)) == 0;
}

/* Appends a row. Most entries have the origin and the expiry of the one `before`, and share its objects. */
static bool
append_row(PyObject *const *lists, PyObject *key, const Entry *entry, const Entry *before)
{
    bool same_origin = before != NULL && before->origin == entry->origin;
    bool same_end = before != NULL && before->expires_at == entry->expires_at;
    return PyList_Append(lists[KEYS], key) == 0 && PyList_Append(lists[VALUES], entry->value) == 0
           && append_new(lists[HLCS], PyLong_FromUnsignedLongLong(entry->hlc))
           && (same_origin ? append_last_again(lists[ORIGINS])
                           : append_new(lists[ORIGINS], PyLong_FromUnsignedLongLong(entry->origin)))
           && (same_end ? append_last_again(lists[ENDS])
                        : append_new(lists[ENDS], PyFloat_FromDouble(entry->expires_at)));
}

/* Appends the rows of at most BLOCK keys.
 *
 * Entries and values are scattered in cold memory, and waiting for each in turn would take most of the time.
 * Each loop therefore prefetches for the next one. The borrowed entries stay valid, because looking up bytes
 * and appending to lists run no Python code. */
static bool
append_rows(CoreState *state, PyObject *const *lists, PyObject *entries, PyObject *const *keys, int count)
{
    PyObject *found[BLOCK];
    for (int i = 0; i < count; i++) {
        if (!PyBytes_CheckExact(keys[i])) {
            PyErr_SetString(PyExc_TypeError, "keys must be bytes");
            return false;
        }
        if ((found[i] = PyDict_GetItemWithError(entries, keys[i])) == NULL && PyErr_Occurred()) {
            return false;
        }
        __builtin_prefetch(found[i]);
    }
    for (int i = 0; i < count; i++) {
        if (found[i] != NULL) {
            if (as_entry(state, found[i]) == NULL) {
                return false;
            }
            __builtin_prefetch(((Entry *)found[i])->value);
            __builtin_prefetch((char *)((Entry *)found[i])->value + 64);
        }
    }
    Entry *before = NULL;
    for (int i = 0; i < count; i++) {
        if (found[i] != NULL) {
            if (!append_row(lists, keys[i], (Entry *)found[i], before)) {
                return false;
            }
            before = (Entry *)found[i];
        }
    }
    return true;
}

/* cache.cluster.replication.chunks.columns_of(entries, keys) */
static PyObject *
columns_of(PyObject *module, PyObject *const *args, Py_ssize_t nargs)
{
    PyObject *keys;
    if (!has_arguments("columns_of", nargs, 2) || !is_dict(args[0])) {
        return NULL;
    }
    Py_ssize_t length = take_columns(args + 1, &keys, 1);
    PyObject *result = length < 0 ? NULL : Py_BuildValue("([][][][][])");
    for (Py_ssize_t i = 0; result != NULL && i < length; i += BLOCK) {
        if (!append_rows(core_state(module), PySequence_Fast_ITEMS(result), args[0],
                         PySequence_Fast_ITEMS(keys) + i, (int)Py_MIN(BLOCK, length - i)))
        {
            Py_CLEAR(result);
        }
    }
    drop_columns(&keys, 1);
    return result;
}

/* The rules of cache.cluster.replication.entries.entry_of. */
static PyObject *
entry_of(PyTypeObject *type, PyObject *value, uint64_t hlc, uint64_t origin, double ttl, double now,
         double tombstone_lifetime)
{
    if (value == Py_None) {
        return entry_new(type, value, hlc, origin, now + (ttl > 0 ? Py_MIN(ttl, tombstone_lifetime) : 0.0));
    }
    if (ttl == NEVER) {
        return entry_new(type, value, hlc, origin, INFINITY);
    }
    if (!(ttl > 0)) {
        return entry_new(type, Py_None, hlc, origin, now + tombstone_lifetime);
    }
    return entry_new(type, value, hlc, origin, now + ttl);
}

/* Returns item `i` of a tuple in which a single item stands for all. */
static PyObject *
item_for(PyObject *column, Py_ssize_t i)
{
    return PyTuple_GET_ITEM(column, PyTuple_GET_SIZE(column) == 1 ? 0 : i);
}

/* cache.cluster.replication.entries.entries_of(values, hlcs, origins, ttls, *, now, tombstone_lifetime) */
static PyObject *
entries_of(PyObject *module, PyObject *positional, PyObject *keywords)
{
    static char *names[] = {"", "", "", "", "now", "tombstone_lifetime", NULL};
    PyObject *args[4], *columns[4] = {NULL};
    double now, lifetime;
    if (!PyArg_ParseTupleAndKeywords(positional, keywords, "OOOO$dd:entries_of", names, &args[0], &args[1],
                                     &args[2], &args[3], &now, &lifetime))
    {
        return NULL;
    }
    Py_ssize_t length = take_columns(args, columns, 2);
    for (int c = 2; length >= 0 && c < 4; c++) {
        Py_ssize_t own = take_columns(args + c, columns + c, 1);
        if (own >= 0 && own != 1 && own != length) {
            PyErr_SetString(PyExc_ValueError, "the columns have different lengths");
        }
        length = PyErr_Occurred() ? -1 : length;
    }
    PyTypeObject *type = core_state(module)->entry_type;
    PyObject *entries = length < 0 ? NULL : PyList_New(0);
    for (Py_ssize_t i = 0; entries != NULL && i < length; i++) {
        PyObject *value = PyTuple_GET_ITEM(columns[0], i);
        uint64_t hlc, origin;
        double ttl;
        bool ok = as_uint64(PyTuple_GET_ITEM(columns[1], i), &hlc)
                  && as_uint64(item_for(columns[2], i), &origin) && as_double(item_for(columns[3], i), &ttl);
        fill_list(&entries, ok ? entry_of(type, value, hlc, origin, ttl, now, lifetime) : NULL);
    }
    drop_columns(columns, 4);
    return entries;
}

/* cache.cluster.replication.entries.store_new(held, keys, entries) */
static PyObject *
store_new(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    PyObject *columns[2];
    if (!has_arguments("store_new", nargs, 3) || !is_dict(args[0])) {
        return NULL;
    }
    Py_ssize_t length = take_columns(args + 1, columns, 2);
    PyObject *skipped = length < 0 ? NULL : PyList_New(0);
    for (Py_ssize_t i = 0; skipped != NULL && i < length; i++) {
        Py_ssize_t count = PyDict_GET_SIZE(args[0]);
        PyObject *key = PyTuple_GET_ITEM(columns[0], i), *entry = PyTuple_GET_ITEM(columns[1], i);
        if (PyDict_SetDefault(args[0], key, entry) == NULL
            || (PyDict_GET_SIZE(args[0]) == count && !append_new(skipped, PyLong_FromSsize_t(i))))
        {
            Py_CLEAR(skipped);
        }
    }
    drop_columns(columns, 2);
    return skipped;
}

/* cache.cluster.replication.entries.summary_of(entries) */
static PyObject *
summary_of(PyObject *module, PyObject *given)
{
    PyObject *entries;
    Py_ssize_t length = take_columns(&given, &entries, 1), tombstones = 0, size = 0;
    PyObject *expiring = length < 0 ? NULL : PyList_New(0);
    for (Py_ssize_t i = 0; expiring != NULL && i < length; i++) {
        Entry *entry = as_entry(core_state(module), PyTuple_GET_ITEM(entries, i));
        if (entry == NULL || (entry->expires_at < INFINITY && !append_new(expiring, PyLong_FromSsize_t(i)))) {
            Py_CLEAR(expiring);
        }
        else if (entry->value == Py_None) {
            tombstones++;
        }
        else {
            size += PyBytes_GET_SIZE(entry->value);
        }
    }
    drop_columns(&entries, 1);
    return expiring == NULL ? NULL : Py_BuildValue("(nnN)", tombstones, size, expiring);
}

/* cache.cluster.replication.digest.sum_of_digests(keys, entries, seed, hasher) */
static PyObject *
sum_of_digests(PyObject *module, PyObject *const *args, Py_ssize_t nargs)
{
    PyObject *columns[2];
    if (!has_arguments("sum_of_digests", nargs, 4)) {
        return NULL;
    }
    Py_ssize_t length = take_columns(args, columns, 2);
    bool ok = length >= 0;
    uint64_t sum = 0, hash;
    for (Py_ssize_t i = 0; ok && i < length; i++) {
        Entry *entry = as_entry(core_state(module), PyTuple_GET_ITEM(columns[1], i));
        ok = entry != NULL && hash_key(args[3], PyTuple_GET_ITEM(columns[0], i), args[2], &hash);
        if (ok) {
            sum = ((__uint128_t)digest_factor(entry) * hash + sum) % PRIME;
        }
    }
    drop_columns(columns, 2);
    return ok ? PyLong_FromUnsignedLongLong(sum) : NULL;
}

static PyMethodDef copying_functions[] = {
    {"columns_of", METHOD(columns_of), METH_FASTCALL, NULL},
    {"entries_of", METHOD(entries_of), METH_VARARGS | METH_KEYWORDS, NULL},
    {"store_new", METHOD(store_new), METH_FASTCALL, NULL},
    {"summary_of", summary_of, METH_O, NULL},
    {"sum_of_digests", METHOD(sum_of_digests), METH_FASTCALL, NULL},
    {0},
};

int
copying_exec(PyObject *module)
{
    return PyModule_AddFunctions(module, copying_functions);
}
