/* The twins of tap_signal and untap_signal in cache.exits.signal_pipes. The handler reads no Python object. */
#include "core.h"

#include <errno.h>
#include <signal.h>
#include <unistd.h>

typedef struct {
    volatile sig_atomic_t pipe;
    bool is_set;
    bool chains;
    struct sigaction previous;
} Tap;

/* Handlers belong to the whole process, so this is no part of the module's state. */
static Tap taps[NSIG];

static void
pass_on(int number, const struct sigaction *action)
{
    if (action->sa_handler == SIG_DFL || action->sa_flags & SA_SIGINFO) {
        struct sigaction own; /* Only the kernel can run these. */
        sigaction(number, action, &own);
        raise(number);
        sigaction(number, &own, NULL);
    }
    else if (action->sa_handler != SIG_IGN) {
        action->sa_handler(number);
    }
}

static void
write_and_chain(int number)
{
    int interrupted_errno = errno;
    if (write(taps[number].pipe, "!", 1) < 0) {
        /* A full pipe is readable already. */
    }
    if (taps[number].chains) {
        pass_on(number, &taps[number].previous);
    }
    errno = interrupted_errno;
}

/* Returns the tap of a signal, or NULL with a ValueError. */
static Tap *
find_tap(int number)
{
    if (number < 1 || number >= NSIG) {
        PyErr_SetString(PyExc_ValueError, "signal number out of range");
        return NULL;
    }
    return &taps[number];
}

static PyObject *
tap_signal(PyObject *Py_UNUSED(self), PyObject *args, PyObject *keywords)
{
    static char *names[] = {"number", "pipe", "chains", NULL};
    int number, pipe, chains;
    if (!PyArg_ParseTupleAndKeywords(args, keywords, "iip:tap_signal", names, &number, &pipe, &chains)) {
        return NULL;
    }
    Tap *tap = find_tap(number);
    if (tap == NULL) {
        return NULL;
    }
    tap->pipe = pipe;
    tap->chains = chains;
    if (!tap->is_set) {
        struct sigaction current, own = {.sa_handler = write_and_chain, .sa_flags = SA_RESTART | SA_ONSTACK};
        own.sa_flags |= chains ? SA_NODEFER : 0; /* pass_on may raise the signal. */
        sigemptyset(&own.sa_mask);
        /* Other code may have saved this handler, and restored it after untap_signal. It must not call itself. */
        if (sigaction(number, NULL, &current) == 0 && current.sa_handler != write_and_chain) {
            tap->previous = current;
        }
        if (sigaction(number, &own, NULL) != 0) {
            return PyErr_SetFromErrno(PyExc_OSError);
        }
        tap->is_set = true;
    }
    Py_RETURN_NONE;
}

static PyObject *
untap_signal(PyObject *Py_UNUSED(self), PyObject *args)
{
    int number;
    Tap *tap = PyArg_ParseTuple(args, "i:untap_signal", &number) ? find_tap(number) : NULL;
    if (tap == NULL) {
        return NULL;
    }
    if (tap->is_set) {
        tap->is_set = false;
        sigaction(number, &tap->previous, NULL);
    }
    Py_RETURN_NONE;
}

static PyMethodDef signals_functions[] = {
    {"tap_signal", METHOD(tap_signal), METH_VARARGS | METH_KEYWORDS, NULL},
    {"untap_signal", untap_signal, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

int
signals_exec(PyObject *module)
{
    return PyModule_AddFunctions(module, signals_functions);
}
