/* waiter.c - Blocking core calls, which release the GIL and run Python's signal handlers.
 *
 * I1. The waiters of a thread form a stack, because a signal handler can start another call.
 * I2. If a signal handler closes the queue that an interrupted call is using, the close
 *     runs only after this thread's interrupted calls on that handle have ended.
 * I3. Under gevent, a wait for an item or for space switches greenlets only while the thread has no
 *     core call in progress. At a switch, the thread therefore holds no core lock and has no SIGBUS
 *     guard or waiter, so another greenlet can safely use or close the handle. */
#include "python/handle/waiter.h"

#include "python/support/arguments.h"
#include "python/support/error.h"
#include "python/support/process.h"

static thread_local struct waiter *innermost;

static bool close_is_deferred(const struct waiter *waiter)
{
    return waiter->handle && waiter->handle->close_deferred_by != 0;
}

int waiter_report_blocked(PyObject *producer, const struct handle *handle)
{
    /* In a forked child, the put may still be registering the handle as a member of the queue. Skip
     * _put_blocked() until that is done, because the method uses the handle and would itself wait
     * for the registration. */
    if (!producer || handle->closing || !mpq_is_joined(handle->queue) ||
        !mpq_producer_blocked(handle->queue))
        return 0;
    PyObject *result = PyObject_CallMethod(producer, "_put_blocked", nullptr);
    Py_XDECREF(result);
    return result ? 0 : -1;
}

static int check_signals(void *arg)
{
    struct waiter *waiter = arg;
    PyEval_RestoreThread(waiter->thread);
    int interrupted = signals_check();
    if (!interrupted)
        interrupted = waiter_report_blocked(waiter->producer, waiter->handle);
    if (!interrupted && close_is_deferred(waiter)) {
        error_format(waiter->handle->state, MPQ_CLOSED,
                     "the queue was closed by a signal handler during this call");
        interrupted = -1;
    }
    waiter->thread = PyEval_SaveThread();
    return interrupted;
}

void waiter_begin(struct waiter *waiter, struct handle *handle, uint64_t deadline_ns)
{
    waiter->call.deadline_ns = deadline_ns;
    waiter->call.check = check_signals;
    waiter->call.arg = waiter;
    waiter->handle = handle;
    waiter->producer = nullptr;
    waiter->outer = innermost;
    innermost = waiter;
    if (handle)
        handle->waiters++;
    waiter->thread = PyEval_SaveThread();
}

bool waiter_is_active(const struct handle *handle)
{
    for (const struct waiter *at = innermost; at; at = at->outer)
        if (at->handle == handle)
            return true;
    return false;
}

/* Performs a close that a signal handler requested. The handler has already returned, so a
 * failure is reported as an unraisable exception. */
static void close_now(struct handle *handle)
{
    PyObject *raised = PyErr_GetRaisedException();
    struct mpq_error error;
    const struct mpq_call call = {.deadline_ns = FOREVER};
    PyThreadState *thread = PyEval_SaveThread();
    const mpq_status status = mpq_close(handle->queue, &call, &error);
    PyEval_RestoreThread(thread);
    handle->close_deferred_by = 0;
    if (status != MPQ_OK) {
        error_raise(handle->state, status, &error);
        error_report(nullptr);
    }
    PyErr_SetRaisedException(raised);
}

mpq_status waiter_end(struct waiter *waiter, mpq_status status)
{
    PyEval_RestoreThread(waiter->thread);
    innermost = waiter->outer;
    if (waiter->handle)
        waiter->handle->waiters--;
    /* Only the thread whose signal handler called close() may perform the close. Suppose that the
     * handler calls close() and then joins thread B. If B performed the close, B would wait for the
     * call that the signal interrupted, which cannot continue until the handler returns. */
    if (close_is_deferred(waiter) && waiter->handle->close_deferred_by == thread_key() &&
        !waiter_is_active(waiter->handle))
        close_now(waiter->handle);
    return PyErr_Occurred() ? MPQ_INTERRUPTED : status;
}

/* ---- gevent ---------------------------------------------------------------------------------- */

int greenlet_sleeper(struct state *state, uint64_t deadline_ns, PyObject **sleep)
{
    *sleep = nullptr;
    /* Do not switch greenlets if the call does not wait. Do not switch either if a signal handler
     * made this call during another core call, because that call is still in progress (I3). */
    if (deadline_ns == 0 || deadline_ns == MPQ_DEADLINE_UNCOUNTED || innermost)
        return 0;
    PyObject *monkey = PyImport_GetModule(state->gevent_name);
    PyObject *module = monkey ? PyImport_ImportModule("mpqueue._util.greenlets") : nullptr;
    Py_XDECREF(monkey);
    error_ignore(); /* Looking up or importing a module can fail while the interpreter exits. */
    if (LIKELY(!module))
        return 0;
    PyObject *found = PyObject_CallMethod(module, "sleeper", nullptr);
    Py_DECREF(module);
    if (found == Py_None)
        Py_DECREF(found);
    else
        *sleep = found;
    return found ? 0 : -1;
}

int greenlet_sleep(PyObject *sleep, unsigned round, uint64_t deadline_ns)
{
    const uint64_t now = mpq_monotonic_ns();
    if (now >= deadline_ns)
        return 0;
    /* Sleep for 0, 1, 2, 4 and 8 ms, and then for 16 ms in every round. */
    const uint64_t pause = round == 0 ? 0 : UINT64_C(1000000) << (round < 5 ? round - 1 : 4);
    const uint64_t ns = pause < deadline_ns - now ? pause : deadline_ns - now;
    PyObject *result = PyObject_CallFunction(sleep, "d", (double)ns / 1e9);
    Py_XDECREF(result);
    return result && signals_check() == 0 ? 1 : -1;
}
