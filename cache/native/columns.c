/* Helpers for functions that work on columns, which are parallel lists. core.h describes them. */
#include "core.h"

Py_ssize_t
take_columns(PyObject *const *given, PyObject **tuples, int count)
{
    memset(tuples, 0, count * sizeof *tuples);
    for (int c = 0; c < count; c++) {
        if ((tuples[c] = PySequence_Tuple(given[c])) == NULL) {
            return -1;
        }
        if (PyTuple_GET_SIZE(tuples[c]) != PyTuple_GET_SIZE(tuples[0])) {
            PyErr_SetString(PyExc_ValueError, "the columns have different lengths");
            return -1;
        }
    }
    return PyTuple_GET_SIZE(tuples[0]);
}

void
drop_columns(PyObject **tuples, int count)
{
    for (int c = 0; c < count; c++) {
        Py_CLEAR(tuples[c]);
    }
}

void
fill_list(PyObject **list, PyObject *item)
{
    if (item == NULL || PyList_Append(*list, item) < 0) {
        Py_CLEAR(*list);
    }
    Py_XDECREF(item);
}

bool
is_dict(PyObject *object)
{
    if (!PyDict_CheckExact(object)) {
        PyErr_Format(PyExc_TypeError, "a dict is needed, not %s", Py_TYPE(object)->tp_name);
    }
    return PyDict_CheckExact(object);
}

bool
hash_key(PyObject *hasher, PyObject *key, PyObject *seed, uint64_t *hash)
{
    PyObject *args[] = {key, seed}, *number = PyObject_Vectorcall(hasher, args, 2, NULL);
    bool ok = number != NULL && as_uint64(number, hash);
    Py_XDECREF(number);
    return ok;
}
