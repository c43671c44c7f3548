/* The twin of cache.cluster.replication.entries.Entry. It holds its numbers inline, in 48 bytes. */
#include "core.h"

PyObject *
entry_new(PyTypeObject *type, PyObject *value, uint64_t hlc, uint64_t origin, double expires_at)
{
    if (value != Py_None && !PyBytes_Check(value)) {
        return PyErr_Format(PyExc_TypeError, "a value is bytes or None, not %s", Py_TYPE(value)->tp_name);
    }
    Entry *entry = PyObject_New(Entry, type);
    if (entry != NULL) {
        entry->value = Py_NewRef(value);
        entry->hlc = hlc;
        entry->origin = origin;
        entry->expires_at = expires_at;
    }
    return (PyObject *)entry;
}

static PyObject *
entry_vectorcall(PyObject *type, PyObject *const *args, size_t nargsf, PyObject *kwnames)
{
    uint64_t hlc, origin;
    double expires_at;
    if (kwnames != NULL && PyTuple_GET_SIZE(kwnames) > 0) {
        return PyErr_Format(PyExc_TypeError, "Entry() takes no keyword arguments");
    }
    if (!has_arguments("Entry", PyVectorcall_NARGS(nargsf), 4) || !as_uint64(args[1], &hlc)
        || !as_uint64(args[2], &origin) || !as_double(args[3], &expires_at))
    {
        return NULL;
    }
    return entry_new((PyTypeObject *)type, args[0], hlc, origin, expires_at);
}

static PyObject *
entry_tp_new(PyTypeObject *type, PyObject *args, PyObject *kwargs)
{
    return PyVectorcall_Call((PyObject *)type, args, kwargs);
}

static void
entry_dealloc(PyObject *self)
{
    PyTypeObject *type = Py_TYPE(self);
    Py_DECREF(((Entry *)self)->value);
    PyObject_Free(self);
    Py_DECREF(type);
}

static PyObject *
entry_fields(PyObject *self)
{
    Entry *entry = (Entry *)self;
    return Py_BuildValue("(OKKd)", entry->value, entry->hlc, entry->origin, entry->expires_at);
}

static PyObject *
entry_richcompare(PyObject *self, PyObject *other, int op)
{
    if (!Py_IS_TYPE(other, Py_TYPE(self)) || (op != Py_EQ && op != Py_NE)) {
        Py_RETURN_NOTIMPLEMENTED;
    }
    Entry *a = (Entry *)self, *b = (Entry *)other;
    if (a != b && (a->hlc != b->hlc || a->origin != b->origin || a->expires_at != b->expires_at)) {
        return PyBool_FromLong(op == Py_NE);
    }
    int result = PyObject_RichCompareBool(a->value, b->value, op);
    return result < 0 ? NULL : PyBool_FromLong(result);
}

static Py_hash_t
entry_hash(PyObject *self)
{
    /* Equal entries have equal versions. The shift keeps the result from being -1, which means an error. */
    return (Py_hash_t)((size_t)(((Entry *)self)->hlc * 31 + ((Entry *)self)->origin) << 1);
}

static PyObject *
entry_repr(PyObject *self)
{
    Entry *entry = (Entry *)self;
    PyObject *expires_at = PyFloat_FromDouble(entry->expires_at);
    if (expires_at == NULL) {
        return NULL;
    }
    PyObject *text = PyUnicode_FromFormat("Entry(value=%R, hlc=%llu, origin=%llu, expires_at=%R)",
                                          entry->value, entry->hlc, entry->origin, expires_at);
    Py_DECREF(expires_at);
    return text;
}

static PyObject *
entry_reduce(PyObject *self, PyObject *Py_UNUSED(ignored))
{
    return Py_BuildValue("(ON)", Py_TYPE(self), entry_fields(self));
}

static PyObject *
entry_version(PyObject *self, void *Py_UNUSED(closure))
{
    return Py_BuildValue("(KK)", ((Entry *)self)->hlc, ((Entry *)self)->origin);
}

static PyMemberDef entry_members[] = {
    {"value", T_OBJECT_EX, offsetof(Entry, value), READONLY, NULL},
    {"hlc", T_ULONGLONG, offsetof(Entry, hlc), READONLY, NULL},
    {"origin", T_ULONGLONG, offsetof(Entry, origin), READONLY, NULL},
    {"expires_at", T_DOUBLE, offsetof(Entry, expires_at), READONLY, NULL},
    {0},
};

static PyGetSetDef entry_getset[] = {{"version", entry_version, NULL, NULL, NULL}, {0}};

static PyMethodDef entry_methods[] = {{"__reduce__", entry_reduce, METH_NOARGS, NULL}, {0}};

static PyType_Slot entry_slots[] = {
    {Py_tp_new, entry_tp_new},
    {Py_tp_dealloc, entry_dealloc},
    {Py_tp_richcompare, entry_richcompare},
    {Py_tp_hash, entry_hash},
    {Py_tp_repr, entry_repr},
    {Py_tp_members, entry_members},
    {Py_tp_getset, entry_getset},
    {Py_tp_methods, entry_methods},
    {0, NULL},
};

static PyType_Spec entry_spec = {
    .name = "cache.native._core.Entry",
    .basicsize = sizeof(Entry),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_IMMUTABLETYPE,
    .slots = entry_slots,
};

int
entry_exec(PyObject *module)
{
    PyTypeObject *type = (PyTypeObject *)PyType_FromModuleAndSpec(module, &entry_spec, NULL);
    if (type == NULL) {
        return -1;
    }
    type->tp_vectorcall = entry_vectorcall; /* A slot for it exists only from Python 3.14 on. */
    core_state(module)->entry_type = type;
    return PyModule_AddType(module, type);
}
