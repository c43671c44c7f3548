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
    PyTypeObject *entry_type;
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

/* Each source adds its types and functions to the module with one function, which _core.c lists. */
int entry_exec(PyObject *module);

#endif
