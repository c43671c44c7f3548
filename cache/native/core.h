/* Declarations that the sources of the compiled core share.
 *
 * Each function and class has a twin in Python, marked with @twin, whose docstring is the specification.
 */
#ifndef CACHE_CORE_H
#define CACHE_CORE_H

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <structmember.h>

#include <stdbool.h>
#include <stdint.h>

/* Converts a function of any signature for a PyMethodDef. */
#define METHOD(function) ((PyCFunction)(void (*)(void))(function))

/* The objects that the module keeps. Every field is a strong reference, or NULL: _core.c visits and clears
 * them as an array. */
typedef struct {
    PyObject *blake3_type;
    PyObject *cell_hasher;
    PyTypeObject *entry_type;
    PyObject *readable_name;
    PyObject *write_names; /* a tuple, see writes.c */
} CoreState;

static inline CoreState *
core_state(PyObject *module)
{
    return PyModule_GetState(module);
}

/* Returns false, with a TypeError, unless a METH_FASTCALL function received `wanted` arguments. */
static inline bool
has_arguments(const char *name, Py_ssize_t given, Py_ssize_t wanted)
{
    if (given != wanted) {
        PyErr_Format(PyExc_TypeError, "%s() takes %zd arguments (%zd given)", name, wanted, given);
    }
    return given == wanted;
}

/* Converts an int. Returns false with an exception if it is no int or out of range. */
static inline bool
as_uint64(PyObject *number, uint64_t *result)
{
#if SIZEOF_LONG == 8
    *result = PyLong_AsUnsignedLong(number); /* Several times faster than the function for long long. */
#else
    *result = PyLong_AsUnsignedLongLong(number);
#endif
    return *result != UINT64_MAX || !PyErr_Occurred();
}

/* Converts a float or an int. Returns false with an exception if it is neither. */
static inline bool
as_double(PyObject *number, double *result)
{
    *result = PyFloat_CheckExact(number) ? PyFloat_AS_DOUBLE(number) : PyFloat_AsDouble(number);
    return *result != -1.0 || !PyErr_Occurred();
}

/* Returns `name` of the module `source`, or NULL with an exception. */
static inline PyObject *
import_from(const char *source, const char *name)
{
    PyObject *module = PyImport_ImportModule(source);
    PyObject *object = module == NULL ? NULL : PyObject_GetAttrString(module, name);
    Py_XDECREF(module);
    return object;
}

/* columns.c */

/* Copies `count` sequences into tuples, which no callback can change, and returns their common length or -1
 * with an exception. In both cases the caller must call drop_columns. */
Py_ssize_t take_columns(PyObject *const *given, PyObject **tuples, int count);
void drop_columns(PyObject **tuples, int count);

/* Appends `item` and releases it. If `item` is NULL or memory runs out, it discards the list and sets it to
 * NULL. Lists are not allocated in advance, because a callback could find their empty slots through `gc`. */
void fill_list(PyObject **list, PyObject *item);

/* Returns false, with a TypeError, unless `object` is exactly a dict. */
bool is_dict(PyObject *object);

/* Calls hasher(key, seed). Returns false with an exception if that fails. */
bool hash_key(PyObject *hasher, PyObject *key, PyObject *seed, uint64_t *hash);

/* entry.c */

typedef struct {
    PyObject_HEAD
    PyObject *value; /* bytes, or None for a tombstone */
    unsigned long long hlc;
    unsigned long long origin;
    double expires_at;
} Entry;

/* Returns a new entry, or NULL with a TypeError if `value` is neither bytes nor None. Borrows `value`. */
PyObject *entry_new(PyTypeObject *type, PyObject *value, uint64_t hlc, uint64_t origin, double expires_at);

/* Returns `object` as a borrowed entry, or NULL with a TypeError. */
static inline Entry *
as_entry(CoreState *state, PyObject *object)
{
    if (!Py_IS_TYPE(object, state->entry_type)) {
        PyErr_Format(PyExc_TypeError, "a compiled Entry is needed, not %s", Py_TYPE(object)->tp_name);
        return NULL;
    }
    return (Entry *)object;
}

/* The constants of the same names in replication/digest.py. */
#define PRIME (UINT64_MAX - 58)
#define ORIGIN_FACTOR UINT64_C(0x9E3779B97F4A7C15)

/* Returns the factor of a key's hash in the digest. A product of two words plus a word fits into 128 bits. */
static inline uint64_t
digest_factor(const Entry *entry)
{
    return ((__uint128_t)entry->origin * ORIGIN_FACTOR + entry->hlc + 1) % PRIME;
}

/* Each source adds its types and functions to the module with one function, which _core.c lists. */
int batches_exec(PyObject *module);
int cells_exec(PyObject *module);
int clock_exec(PyObject *module);
int copying_exec(PyObject *module);
int entry_exec(PyObject *module);
int signals_exec(PyObject *module);
int stream_exec(PyObject *module);
int writes_exec(PyObject *module);

#endif
