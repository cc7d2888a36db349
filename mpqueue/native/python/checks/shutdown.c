/* shutdown.c - Decide whether an exception is an orderly shutdown or a failure.
 *
 * An orderly shutdown is a request to stop the program, such as Ctrl-C. Unlike a failure, it
 * does not use up a delivery attempt. The docstring of Item lists the cases.
 *
 * I1. An exception that cannot be classified is treated as a failure. */
#include "python/checks/shutdown.h"

#include "python/support/error.h"
#include "python/support/free_threading.h"
#include "python/handle/role.h"

#include <signal.h>

static bool is_shutdown_status(PyObject *code)
{
    int overflow;
    const long status = PyLong_Check(code) ? PyLong_AsLongAndOverflow(code, &overflow) : -1;
    return code == Py_None || status == 0 || status == 128 + SIGINT || status == 128 + SIGTERM;
}

static bool is_orderly_exit(PyObject *error)
{
    if (!PyErr_GivenExceptionMatches(error, PyExc_SystemExit))
        return PyErr_GivenExceptionMatches(error, PyExc_KeyboardInterrupt);
    /* Treat `except Exception: sys.exit()` as a failure, although its exit status is 0. */
    PyObject *context = PyException_GetContext(error);
    const bool after_error = context && PyErr_GivenExceptionMatches(context, PyExc_Exception);
    Py_XDECREF(context);
    PyObject *code = PyObject_GetAttrString(error, "code");
    if (!code)
        error_ignore();
    const bool result = !after_error && code && is_shutdown_status(code);
    Py_XDECREF(code);
    return result;
}

/* Returns an attribute of `object` and releases the reference to `object`. Returns NULL if `object`
 * is NULL, so calls can be nested. */
static PyObject *take_attribute(PyObject *object, const char *name)
{
    PyObject *value = object ? PyObject_GetAttrString(object, name) : nullptr;
    Py_XDECREF(object);
    return value;
}

static bool frame_runs(PyObject *frame, const char *function)
{
    PyObject *name = take_attribute(PyObject_GetAttrString(frame, "f_code"), "co_qualname");
    const bool result = name && PyUnicode_EqualToUTF8(name, function);
    Py_XDECREF(name);
    error_ignore();
    return result;
}

static PyObject *frame_local(PyObject *frame, const char *name)
{
    PyObject *locals = PyObject_GetAttrString(frame, "f_locals");
    PyObject *value = locals ? PyMapping_GetItemString(locals, name) : nullptr;
    Py_XDECREF(locals);
    return value;
}

/* Returns true if the enclosing asyncio.run() is canceling its tasks in order to stop. A task
 * cannot tell such a cancellation from a timeout, and asyncio has no public API that can, so this
 * function inspects the stack frame of the asyncio.Runner. Returns false if the inspection
 * fails. */
static bool asyncio_is_stopping(void)
{
    bool stopping = false;
    PyObject *frame = Py_XNewRef((PyObject *)PyEval_GetFrame());
    for (; frame && frame != Py_None && !stopping; frame = take_attribute(frame, "f_back")) {
        PyObject *found = nullptr;
        /* Inside Runner.run(), Ctrl-C cancels the main task. */
        if (frame_runs(frame, "Runner.run")) {
            found = take_attribute(frame_local(frame, "self"), "_interrupt_count");
            stopping = found && PyObject_IsTrue(found) == 1;
        } else if (frame_runs(frame, "Runner.__exit__")) {
            /* Runner.__exit__() cancels the tasks that remain after the main task has ended. */
            found = frame_local(frame, "exc_val");
            stopping = found && (found == Py_None || is_orderly_exit(found));
        }
        Py_XDECREF(found);
        error_ignore();
    }
    Py_XDECREF(frame);
    error_ignore();
    return stopping;
}

bool is_shutdown(PyObject *error)
{
    if (!error || !PyExceptionInstance_Check(error))
        return asyncio_is_stopping();
    if (PyErr_GivenExceptionMatches(error, PyExc_SystemExit) ||
        PyErr_GivenExceptionMatches(error, PyExc_KeyboardInterrupt))
        return is_orderly_exit(error);
    /* An instance of Exception is never a cancellation, because CancelledError does not derive from
     * Exception. */
    return !PyErr_GivenExceptionMatches(error, PyExc_Exception) && asyncio_is_stopping();
}

bool is_shared_failure(PyObject *error)
{
    PyObject *result = function_call("mpqueue._checks.blame", "is_shared", "(O)", error);
    const bool shared = result == Py_True;
    error_ignore();
    Py_XDECREF(result);
    return shared;
}

bool is_repeated_exit(struct role *role, uint64_t seq, PyObject *error)
{
    if (!PyErr_GivenExceptionMatches(error, PyExc_SystemExit) ||
        role_check(role, nullptr) != MPQ_OK)
        return false;
    PyObject *result = function_call("mpqueue._checks.blame", "is_repeated_exit", "(y#KO)",
                                     (const char *)mpq_uuid(role->handle->queue), (Py_ssize_t)16,
                                     (unsigned long long)seq, error);
    const bool repeated = result == Py_True;
    error_ignore();
    Py_XDECREF(result);
    return repeated;
}

void exit_report(struct role *role, PyObject *error)
{
    if (!PyErr_GivenExceptionMatches(error, PyExc_SystemExit) ||
        role_check(role, nullptr) != MPQ_OK || !mpq_consumer_is_local(role->consumer))
        return;
    PyObject *path = PyUnicode_DecodeFSDefault(mpq_path(role->handle->queue));
    PyObject *module = path ? PyImport_ImportModule("mpqueue._checks.blame") : nullptr;
    if (module)
        Py_XDECREF(UNLOCKED(PyObject_CallMethod(module, "report_exit", "OO", path, error)));
    error_ignore();
    Py_XDECREF(module);
    Py_XDECREF(path);
}

PyObject *module_is_shutdown(PyObject *Py_UNUSED(module), PyObject *error)
{
    return PyBool_FromLong(is_shutdown(error));
}
