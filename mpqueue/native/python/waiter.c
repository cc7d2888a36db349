/* waiter.c - Blocking core calls, which release the GIL and run Python's signal handlers.
 *
 * I1. The waiters of a thread form a stack, because a signal handler can start another call.
 * I2. If a signal handler closes the queue or consumer that an interrupted call is using, the close
 *     runs only after this thread's interrupted calls on that handle have ended. */
#include "python/module.h"

static _Thread_local struct waiter *innermost;

static bool close_is_deferred(const struct waiter *waiter)
{
    return (waiter->handle && waiter->handle->close_deferred) ||
           (waiter->role && waiter->role->close_deferred);
}

static int check_signals(void *arg)
{
    struct waiter *waiter = arg;
    PyEval_RestoreThread(waiter->thread);
    int interrupted = PyErr_CheckSignals();
    if (!interrupted && waiter->producer && !waiter->handle->closing &&
        mpq_producer_blocked(waiter->handle->queue)) {
        PyObject *result = PyObject_CallMethod(waiter->producer, "_put_blocked", NULL);
        interrupted = result ? 0 : -1;
        Py_XDECREF(result);
    }
    if (!interrupted && close_is_deferred(waiter)) {
        error_format(waiter->handle->state, MPQ_CLOSED,
                     "the queue or consumer was closed by a signal handler during this call");
        interrupted = -1;
    }
    waiter->thread = PyEval_SaveThread();
    return interrupted;
}

void waiter_begin(struct waiter *waiter, struct handle *handle, struct role *role,
                  uint64_t deadline_ns)
{
    waiter->call.deadline_ns = deadline_ns;
    waiter->call.check = check_signals;
    waiter->call.arg = waiter;
    waiter->handle = handle;
    waiter->role = role;
    waiter->producer = NULL;
    waiter->outer = innermost;
    innermost = waiter;
    waiter->thread = PyEval_SaveThread();
}

void waiter_begin_put(struct waiter *waiter, struct queue_object *queue, uint64_t deadline_ns)
{
    waiter_begin(waiter, queue->handle, NULL, deadline_ns);
    if (deadline_ns == FOREVER)
        waiter->producer = (PyObject *)queue;
}

bool waiter_is_active(const struct handle *handle, const struct role *role)
{
    for (const struct waiter *at = innermost; at; at = at->outer)
        if (at->handle == handle && (!role || at->role == role))
            return true;
    return false;
}

/* Performs a close that a signal handler requested. The handler has already returned, so a
 * failure is reported as an unraisable exception. */
static void close_now(struct handle *handle, struct role *role)
{
    PyObject *type, *value, *traceback;
    PyErr_Fetch(&type, &value, &traceback);
    struct mpq_error error;
    mpq_status status = MPQ_OK;
    PyThreadState *thread = PyEval_SaveThread();
    if (role && role->close_deferred)
        status = mpq_consumer_close(role->consumer, &error);
    if (status == MPQ_OK && handle->close_deferred) {
        const struct mpq_call call = {.deadline_ns = FOREVER};
        status = mpq_close(handle->queue, &call, &error);
    }
    PyEval_RestoreThread(thread);
    handle->close_deferred = false;
    if (role)
        role->close_deferred = false;
    if (status != MPQ_OK) {
        error_raise(handle->state, status, &error);
        PyErr_WriteUnraisable(NULL);
    }
    PyErr_Restore(type, value, traceback);
}

mpq_status waiter_end(struct waiter *waiter, mpq_status status)
{
    PyEval_RestoreThread(waiter->thread);
    innermost = waiter->outer;
    if (close_is_deferred(waiter) && !waiter_is_active(waiter->handle, NULL))
        close_now(waiter->handle, waiter->role);
    return PyErr_Occurred() ? MPQ_INTERRUPTED : status;
}

mpq_status flush_wait(struct queue_object *self, uint64_t ticket, struct mpq_error *error)
{
    struct waiter waiter;
    /* If a signal handler made this put while another call on the handle was in progress, use a
     * deadline of 0. Otherwise the flush could wait for another thread's close(), which itself
     * waits for the interrupted call, and the two threads would deadlock. */
    const bool nested = waiter_is_active(self->handle, NULL);
    waiter_begin(&waiter, self->handle, NULL, nested ? 0 : FOREVER);
    const mpq_status status = mpq_put_flush(self->handle->queue, ticket, &waiter.call, error);
    return waiter_end(&waiter, status);
}
