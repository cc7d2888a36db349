/* block_events.c - Detect a `with` block that ended normally although its work is unfinished.
 *
 * The `with` block of an item or a batch normally acks when it ends without an exception. It must
 * not ack if it caught Ctrl-C or the cancellation of its task, or if it started a
 * put that has not finished. To detect these cases, the numbers of interrupts, cancellations and
 * started puts are read when the block begins and compared when it ends.
 *
 * I1. Outside an event loop, these checks call Python code only if `puts_started` or the active
 *     exception changed during the block. Calling Python code for every block would double the cost
 *     of `with item:`. */
#include "python/checks/block_events.h"

#include "python/support/error.h"
#include "python/support/free_threading.h"
#include "python/checks/interrupts.h"

unsigned long long puts_started;

bool may_run_loop(struct state *state)
{
    if (!state->running_loop) {
        PyObject *modules = PyImport_GetModuleDict();
        if (PyDict_Contains(modules, state->asyncio_name) == 0)
            return false;
        PyObject *asyncio = PyErr_Occurred() ? nullptr : PyImport_GetModule(state->asyncio_name);
        PyObject *found = asyncio ? PyObject_GetAttrString(asyncio, "_get_running_loop") : nullptr;
        Py_XDECREF(asyncio);
        if (!found) {
            error_ignore();
            return true;
        }
        field_replace(&state->running_loop, found);
    }
    PyObject *loop = PyObject_CallNoArgs(state->running_loop);
    const bool running = loop != Py_None;
    if (!loop)
        error_ignore();
    Py_XDECREF(loop);
    return running;
}

static int task_cancellations(struct state *state)
{
    if (!may_run_loop(state))
        return 0;
    PyObject *asyncio = PyImport_GetModule(state->asyncio_name);
    PyObject *task = asyncio ? PyObject_CallMethod(asyncio, "current_task", nullptr) : nullptr;
    PyObject *count = task ? PyObject_CallMethod(task, "cancelling", nullptr) : nullptr;
    const long result = count ? PyLong_AsLong(count) : 0;
    error_ignore(); /* An error occurs if the caller is not in an asyncio task. */
    Py_XDECREF(count);
    Py_XDECREF(task);
    Py_XDECREF(asyncio);
    return (int)result;
}

static size_t active_exception_id(void)
{
    PyObject *error = PyErr_GetHandledException();
    const size_t id = (size_t)error;
    Py_XDECREF(error);
    return id;
}

PyObject *block_exit(PyObject *object, PyObject *args, size_t on_entry, PyCFunction settle)
{
    if (LIKELY(active_exception_id() == on_entry) ||
        (PyTuple_Size(args) > 0 && PyTuple_GetItem(args, 0) != Py_None))
        return settle(object, args);
    PyObject *error = function_call("mpqueue._checks.unwinding", "hidden_by_close", "(K)",
                                    (unsigned long long)on_entry);
    if (!error)
        return nullptr;
    args = error == Py_None ? Py_NewRef(args) : PyTuple_Pack(2, Py_TYPE(error), error);
    PyObject *result = args ? settle(object, args) : nullptr;
    Py_XDECREF(args);
    Py_DECREF(error);
    return result;
}

PyObject *block_fail(PyObject *object, PyCFunction settle)
{
    PyObject *raised = PyErr_GetRaisedException();
    PyObject *args = PyTuple_Pack(2, Py_TYPE(raised), raised);
    Py_XDECREF(args ? settle(object, args) : nullptr);
    Py_XDECREF(args);
    error_ignore();
    PyErr_SetRaisedException(raised);
    return nullptr;
}

struct block_events block_events(struct state *state)
{
    interrupts_watch();
    static unsigned long long blocks_begun;
    unsigned long long block = 0;
    int cancellations = 0;
    if (may_run_loop(state)) {
        block = ++blocks_begun;
        PyObject *begin =
            function_import(&state->begin_block, "mpqueue._checks.uncommitted", "begin_block");
        Py_XDECREF(begin ? PyObject_CallFunction(begin, "K", block) : nullptr);
        error_ignore();
        cancellations = task_cancellations(state);
    }
    return (struct block_events){cancellations, interrupts_count(), puts_started, block,
                                 active_exception_id()};
}

int block_is_unfinished(struct state *state, struct block_events before, unsigned signals)
{
    const bool canceled = task_cancellations(state) > before.cancellations;
    if (interrupts_count() > before.interrupts || (canceled && is_shutdown_since(nullptr, signals)))
        return BLOCK_INTERRUPTED;
    if (canceled)
        return BLOCK_CANCELED;
    return LIKELY(puts_started == before.puts) ? 0 : refuse_uncommitted(before.puts);
}

int refuse_uncommitted(unsigned long long before)
{
    PyObject *result =
        function_call("mpqueue._checks.uncommitted", "refuse_uncommitted", "(K)", before);
    Py_XDECREF(result);
    return result ? 0 : -1;
}

PyObject *module_call_observed(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *function, *observer, *argument;
    if (!PyArg_ParseTuple(args, "OOO:call_observed", &function, &observer, &argument))
        return nullptr;
    Py_XDECREF(UNLOCKED(PyObject_CallFunctionObjArgs(observer, argument, nullptr)));
    error_ignore();
    return UNLOCKED(PyObject_CallFunctionObjArgs(function, argument, nullptr));
}

PyObject *module_count_put(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(ignored))
{
    return PyLong_FromUnsignedLongLong(++puts_started);
}

PyObject *module_puts_started(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(ignored))
{
    return PyLong_FromUnsignedLongLong(puts_started);
}
