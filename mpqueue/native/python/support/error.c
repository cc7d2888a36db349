/* error.c - Convert core statuses to Python exceptions.
 *
 * I1. MPQ_INTERRUPTED never replaces the exception that a signal handler raised.
 * I2. Any Python code can run a signal handler. A caller that ignores the errors of such code must
 *     use error_ignore() instead of PyErr_Clear(), and error_report() instead of
 *     PyErr_WriteUnraisable(), or it could discard Ctrl-C. */
#include "python/support/error.h"

#include "python/support/process.h"

#include <stdarg.h>

static const char *const exception_names[] = {
    [MPQ_TIMEOUT] = "LockTimeout",
    [MPQ_FULL] = "Full",
    [MPQ_CLOSED] = "Closed",
    [MPQ_SEALED] = "Sealed",
    [MPQ_TOO_LARGE] = "TooLarge",
    [MPQ_CONSUMER_BUSY] = "ConsumerBusy",
    [MPQ_STALE] = "StaleItem",
    [MPQ_CORRUPT] = "Corrupt",
    [MPQ_POISONED] = "Poisoned",
    [MPQ_FLUSH_FAILED] = "FlushFailed",
    [MPQ_NO_SPACE] = "NoSpace",
    [MPQ_NOT_A_QUEUE] = "NotAQueue",
    [MPQ_REMOVED] = "QueueRemoved",
    [MPQ_FORMAT] = "FormatError",
    [MPQ_MISMATCH] = "OptionsMismatch",
    [MPQ_FILESYSTEM] = "UnsupportedFilesystem",
    [MPQ_LOCK_TIMEOUT] = "LockTimeout",
    [MPQ_ATTACHED] = "QueueInUse",
    [MPQ_FORKED] = "Closed",
    [MPQ_INVALID] = "ValueError",
    [MPQ_SYSTEM] = "OSError",
    [MPQ_MEMORY] = "MemoryError",
    [MPQ_INTERNAL] = "InternalError",
};

static PyObject *error_named(struct state *state, const char *name, mpq_status status,
                             const struct mpq_error *error)
{
    const char *reason = "";
    if (status == MPQ_FULL)
        reason = mpq_full_reason_name(error->reason);
    else if (status == MPQ_FILESYSTEM && error->fstype)
        reason = error->fstype;
    PyObject *message = PyUnicode_DecodeFSDefault(error->message);
    if (!message)
        return nullptr;
    return PyObject_CallFunction(state->make_error, "sNisLKKKKK", name, message, error->os_errno,
                                 reason, (long long)error->pid,
                                 (unsigned long long)error->generation,
                                 (unsigned long long)error->offset,
                                 (unsigned long long)error->lost_items,
                                 (unsigned long long)error->lost_bytes,
                                 (unsigned long long)error->accepted);
}

PyObject *error_create(struct state *state, mpq_status status, const struct mpq_error *error)
{
    const char *name = nullptr;
    if ((size_t)status < sizeof exception_names / sizeof exception_names[0])
        name = exception_names[status];
    return error_named(state, name ? name : "InternalError", status, error);
}

PyObject *raise_instance(PyObject *exception)
{
    if (exception) {
        PyErr_SetObject((PyObject *)Py_TYPE(exception), exception);
        Py_DECREF(exception);
    }
    return nullptr;
}

PyObject *error_raise(struct state *state, mpq_status status, const struct mpq_error *error)
{
    if (status == MPQ_INTERRUPTED && PyErr_Occurred())
        return nullptr;
    return raise_instance(error_create(state, status, error));
}

PyObject *error_raise_item(struct state *state, mpq_status status, const struct mpq_error *error)
{
    if (status == MPQ_CLOSED || status == MPQ_FORKED)
        return raise_instance(error_named(state, "ConsumerGone", status, error));
    return error_raise(state, status, error);
}

static int raise_deferred(void *error)
{
    raise_instance(error);
    return -1;
}

/* Returns true if a signal handler raised `error`. mpqueue/_checks/interrupts.py sets an attribute
 * on those exceptions. */
static bool is_from_signal(PyObject *error)
{
    PyObject *attributes = PyObject_GenericGetDict(error, nullptr);
    const bool found = attributes && PyDict_GetItemString(attributes, "_mpqueue_from_signal");
    Py_XDECREF(attributes);
    PyErr_Clear();
    return found;
}

/* Postpones the current exception if it came from a signal handler or does not derive from
 * Exception, as with KeyboardInterrupt. The exception is cleared now, and raised again when Python
 * code next runs. Returns true if the exception was postponed. Only the main thread can postpone
 * one. */
static bool defer_interruption(void)
{
    PyObject *raised = PyErr_GetRaisedException();
    const bool stops =
        !PyErr_GivenExceptionMatches(raised, PyExc_Exception) || is_from_signal(raised);
    if (!stops || !is_main_thread() || Py_AddPendingCall(raise_deferred, raised) < 0) {
        PyErr_SetRaisedException(raised);
        return false;
    }
    return true;
}

void error_ignore(void)
{
    if (PyErr_Occurred() && !defer_interruption())
        PyErr_Clear();
}

void error_report(PyObject *source)
{
    if (!defer_interruption())
        PyErr_WriteUnraisable(source);
}

int signals_check(void)
{
    return PyErr_CheckSignals() < 0 ? -1 : Py_MakePendingCalls();
}

PyObject *raise_with_accepted(uint64_t accepted)
{
    PyObject *raised = PyErr_GetRaisedException();
    PyObject *count = PyLong_FromUnsignedLongLong(accepted);
    if (!count || PyObject_SetAttrString(raised, "accepted", count) < 0)
        error_ignore();
    Py_XDECREF(count);
    PyErr_SetRaisedException(raised);
    return nullptr;
}

PyObject *raise_partial_put(uint32_t done, uint32_t count)
{
    PyObject *raised = PyErr_GetRaisedException();
    if (done < count) {
        PyObject *note = PyUnicode_FromFormat("%u of %u items were already put", done, count);
        Py_XDECREF(note ? PyObject_CallMethod(raised, "add_note", "N", note) : nullptr);
        error_ignore();
    }
    PyErr_SetRaisedException(raised);
    return done != 0 ? raise_with_accepted(done) : nullptr;
}

PyObject *error_format(struct state *state, mpq_status status, const char *format, ...)
{
    struct mpq_error error = {.pid = -1};
    va_list arguments;
    va_start(arguments, format);
    (void)vsnprintf(error.message, sizeof error.message, format, arguments);
    va_end(arguments);
    return error_raise(state, status, &error);
}

PyObject *none_or_raise(struct state *state, mpq_status status, const struct mpq_error *error)
{
    return status == MPQ_OK ? Py_NewRef(Py_None) : error_raise(state, status, error);
}

void error_raise_decode(PyObject *decoder, PyObject *item)
{
    PyObject *error = PyErr_GetRaisedException();
    Py_XDECREF(PyObject_CallMethod(decoder, "fail", "OO", item, error));
    Py_XDECREF(error);
}
