/* The twin of cache.clock.instants. Its clock parses no arguments, which makes a reading cheaper. */
#include "core.h"

#include <time.h>

#ifdef __linux__
#define INSTANTS CLOCK_BOOTTIME
#else
#define INSTANTS CLOCK_MONOTONIC
#endif

static PyObject *
monotonic(PyObject *Py_UNUSED(self), PyObject *const *Py_UNUSED(args), Py_ssize_t nargs)
{
    struct timespec now;
    if (!has_arguments("monotonic", nargs, 0)) {
        return NULL;
    }
    if (clock_gettime(INSTANTS, &now) != 0) {
        return PyErr_SetFromErrno(PyExc_OSError);
    }
    return PyFloat_FromDouble((double)now.tv_sec + (double)now.tv_nsec * 1e-9);
}

static PyObject *
instants(PyObject *module, PyObject *Py_UNUSED(ignored))
{
    return PyObject_GetAttrString(module, "monotonic");
}

static PyMethodDef clock_functions[] = {
    {"monotonic", METHOD(monotonic), METH_FASTCALL, NULL},
    {"instants", instants, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

int
clock_exec(PyObject *module)
{
    return PyModule_AddFunctions(module, clock_functions);
}
