/* shutdown.c - Keep an orderly shutdown from using up delivery attempts.
 *
 * The core counts an attempt at delivery, because the item may crash the process. The attempt is
 * refunded when the item cannot be the reason that its delivery ended: the application never
 * started to process it, or the process was asked to stop.
 *
 * I1. An item that the application has read keeps its attempt after any failure, even if the
 *     exception was caught. An item that always fails therefore becomes a dead letter. */
#include "python/module.h"

#include <signal.h>

static bool is_shutdown_status(PyObject *code)
{
    int overflow;
    const long status = PyLong_Check(code) ? PyLong_AsLongAndOverflow(code, &overflow) : -1;
    return code == Py_None || status == 0 || status == 128 + SIGINT || status == 128 + SIGTERM;
}

bool is_shutdown(PyObject *error)
{
    if (!error || !PyExceptionInstance_Check(error))
        return false;
    if (!PyErr_GivenExceptionMatches(error, PyExc_SystemExit))
        return PyErr_GivenExceptionMatches(error, PyExc_KeyboardInterrupt);
    /* `except Exception: sys.exit()` reports a failure, although its status is 0. */
    PyObject *context = PyException_GetContext(error);
    const bool after_error = context && PyErr_GivenExceptionMatches(context, PyExc_Exception);
    Py_XDECREF(context);
    PyObject *code = PyObject_GetAttrString(error, "code");
    if (!code)
        PyErr_Clear();
    const bool result = !after_error && code && is_shutdown_status(code);
    Py_XDECREF(code);
    return result;
}

PyObject *module_is_shutdown(PyObject *Py_UNUSED(module), PyObject *error)
{
    return PyBool_FromLong(is_shutdown(error));
}

void items_refund(struct handle *handle)
{
    PyObject *error = PyErr_GetHandledException();
    const bool all = is_shutdown(error);
    Py_XDECREF(error);
    /* Do not mark the items as settled, so that a later ack raises ConsumerGone. */
    for (struct item_object *item = handle->items; item; item = item->next)
        if (!item->settled && (all || !item->started) && role_check(item->role, NULL) == MPQ_OK)
            (void)!mpq_unreserve(item->role->consumer, item->seq, item->token, NULL);
}
