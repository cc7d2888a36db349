/* handle.c - The handle: the core queue that a Queue shares with its consumer and items.
 *
 * I1. The core queue is freed only with the last reference to its handle. */
#include "python/handle/handle.h"

#include <string.h>

#include "python/support/arguments.h"
#include "python/support/error.h"
#include "python/handle/waiter.h"

void handle_release(struct handle *handle)
{
    if (!handle || --handle->references)
        return;
    /* Closing flushes the queue. If the flush fails, the error cannot be raised here, but the core
     * records it for all processes. */
    struct mpq_call call = {.deadline_ns = FOREVER};
    PyThreadState *thread = PyEval_SaveThread();
    (void)mpq_close(handle->queue, &call, nullptr);
    mpq_free(handle->queue);
    PyEval_RestoreThread(thread);
    Py_XDECREF(handle->cipher);
    PyMem_Free(handle->reads);
    PyMem_Free(handle);
}

struct handle *handle_of(struct queue_object *queue)
{
    if (LIKELY(queue->handle != nullptr))
        return queue->handle;
    error_format(queue->state, MPQ_CLOSED,
                 "this queue was never opened, because Queue.__init__() failed or was not called");
    return nullptr;
}

struct handle *handle_if_open(struct queue_object *queue)
{
    struct handle *handle = handle_of(queue);
    if (LIKELY(handle && !handle->closing))
        return handle;
    if (handle)
        error_format(queue->state, MPQ_CLOSED, "%s: this handle was closed; open the queue again",
                     mpq_path(handle->queue));
    return nullptr;
}

void events_report(struct queue_object *queue)
{
    struct mpq_event_info info;
    if (queue->handle->closing || PyErr_Occurred())
        return;
    uint32_t events = mpq_events_take(queue->handle->queue, &info);
    if (LIKELY(!events))
        return;
    const char *dead_cause = info.dead_status == MPQ_SYSTEM ? strerror(info.dead_errno)
                                                            : mpq_status_name(info.dead_status);
    PyObject *done = PyObject_CallMethod((PyObject *)queue, "_report_events", "IKKKKKKs",
                                         (unsigned)events, (unsigned long long)info.lost_items,
                                         (unsigned long long)info.lost_bytes,
                                         (unsigned long long)info.lock_holder_pid,
                                         (unsigned long long)info.producer_pid,
                                         (unsigned long long)info.torn_items,
                                         (unsigned long long)info.recovered_at_most, dead_cause);
    if (!done)
        error_report((PyObject *)queue);
    Py_XDECREF(done);
}

bool control_is_valid(struct handle *handle)
{
    struct mpq_error error;
    if (handle->closing)
        return true;
    mpq_status status = mpq_check_control(handle->queue, &error);
    if (status != MPQ_OK)
        (void)error_raise(handle->state, status, &error);
    return status == MPQ_OK;
}

int handle_join(struct handle *handle)
{
    if (LIKELY(handle->closing || mpq_is_joined(handle->queue)))
        return 0;
    struct waiter waiter;
    waiter_begin(&waiter, handle, FOREVER);
    const mpq_status status = mpq_ensure_joined(handle->queue, &waiter.call, nullptr);
    /* Fail only if a signal handler raised. If joining failed for another reason, the caller's next
     * core call reports the error. */
    return waiter_end(&waiter, status) == MPQ_INTERRUPTED ? -1 : 0;
}

struct mpq_options handle_options(const struct handle *handle)
{
    struct mpq_options options;
    if (handle->closing)
        options = handle->last_options;
    else
        mpq_options_get(handle->queue, &options);
    return options;
}

bool handle_is_encrypted(const struct handle *handle)
{
    static const char suffix[] = "+aes";
    const size_t tail = sizeof suffix - 1;
    const struct mpq_options options = handle_options(handle);
    const size_t length = strnlen(options.codec, sizeof options.codec);
    return length >= tail && memcmp(options.codec + length - tail, suffix, tail) == 0;
}
