/* The module cache.native._core. The other sources in this folder fill it, one subject each. */
#include "core.h"

#define STATE_FIELDS (sizeof(CoreState) / sizeof(PyObject *))

static int
core_exec(PyObject *module)
{
    /* building.py defines the macro, and choice.py compares it with the sources. */
    return PyModule_AddStringMacro(module, SOURCES_DIGEST);
}

static int
core_traverse(PyObject *module, visitproc visit, void *arg)
{
    PyObject **fields = PyModule_GetState(module);
    for (size_t i = 0; i < STATE_FIELDS; i++) {
        Py_VISIT(fields[i]);
    }
    return 0;
}

static int
core_clear(PyObject *module)
{
    PyObject **fields = PyModule_GetState(module);
    for (size_t i = 0; i < STATE_FIELDS; i++) {
        Py_CLEAR(fields[i]);
    }
    return 0;
}

static void
core_free(void *module)
{
    core_clear(module);
}

static PyModuleDef_Slot core_slots[] = {
    {Py_mod_exec, core_exec},
    {Py_mod_exec, batches_exec},
    {Py_mod_exec, cells_exec},
    {Py_mod_exec, copying_exec},
    {Py_mod_exec, entry_exec},
    {Py_mod_exec, clock_exec},
    {Py_mod_exec, signals_exec},
    {Py_mod_exec, stream_exec},
    {Py_mod_exec, writes_exec},
    {0, NULL},
};

static PyModuleDef core_module = {
    PyModuleDef_HEAD_INIT,
    .m_name = "cache.native._core",
    .m_doc = "The compiled twins of functions and classes marked with @twin.",
    .m_size = sizeof(CoreState),
    .m_slots = core_slots,
    .m_traverse = core_traverse,
    .m_clear = core_clear,
    .m_free = core_free,
};

PyMODINIT_FUNC
PyInit__core(void)
{
    return PyModuleDef_Init(&core_module);
}
