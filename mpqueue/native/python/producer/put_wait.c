/* put_wait.c - The blocking steps of a put: waiting for space and waiting for a flush.
 *
 * A ticket identifies the flush that a published item needs.
 *
 * I1. A put switches greenlets only between core calls. See I3 in python/handle/waiter.c. */
#include "python/producer/put_wait.h"

#include "python/support/arguments.h"
#include "python/handle/handle.h"
#include "python/handle/waiter.h"

/* Returns true if a put gave up waiting for space, the header lock or a file lock. */
static bool timed_out(mpq_status status)
{
    return status == MPQ_FULL || status == MPQ_LOCK_TIMEOUT || status == MPQ_TIMEOUT;
}

mpq_status put_wait(struct queue_object *self, const struct mpq_item_in *in, uint32_t count,
                    struct mpq_dedup_batch *keyed, uint64_t deadline_ns, uint64_t *first,
                    uint64_t *ticket, struct mpq_error *error)
{
    struct handle *handle = self->handle;
    PyObject *sleep, *producer = deadline_ns == FOREVER ? (PyObject *)self : nullptr;
    if (greenlet_sleeper(self->state, deadline_ns, &sleep) < 0)
        return MPQ_INTERRUPTED;
    mpq_status status;
    uint64_t call_deadline_ns = sleep ? 0 : deadline_ns;
    for (unsigned round = 0;; round++) {
        struct waiter waiter;
        waiter_begin(&waiter, handle, call_deadline_ns);
        waiter.producer = producer;
        status = keyed
                     ? mpq_put_dedup(handle->queue, keyed, &waiter.call, ticket, error)
                     : mpq_put_batch(handle->queue, in, count, &waiter.call, first, ticket, error);
        status = waiter_end(&waiter, status);
        if (!sleep || !timed_out(status))
            break;
        const int more = round && waiter_report_blocked(producer, handle) < 0
                             ? -1
                             : greenlet_sleep(sleep, round, deadline_ns);
        if (more == 0 && status == MPQ_FULL && call_deadline_ns == MPQ_DEADLINE_REPEAT) {
            /* The timeout has expired, so try once more as a non-blocking put. The earlier attempts
             * may have failed only because a waiting put must leave free space to a larger waiting
             * put. A non-blocking put is allowed to use that space. */
            call_deadline_ns = MPQ_DEADLINE_UNCOUNTED;
            continue;
        }
        call_deadline_ns = MPQ_DEADLINE_REPEAT;
        if (more < 0)
            status = MPQ_INTERRUPTED;
        if (more <= 0 || (!handle->closing &&
                          ((status = mpq_check_files_exist(handle->queue, error)) != MPQ_OK ||
                           (status = mpq_check_path(handle->queue, error)) != MPQ_OK)))
            break;
    }
    Py_XDECREF(sleep);
    events_report(self);
    return status;
}

struct put_part put_next_part(struct queue_object *self, const struct mpq_item_in *in,
                              uint32_t count, uint64_t deadline_ns, mpq_status previous,
                              bool needs_flush)
{
    const uint32_t fit = previous == MPQ_OK ? mpq_batch_fit(self->handle->queue, in, count) : 1;
    return (struct put_part){fit, fit > 1 || needs_flush ? MPQ_DEADLINE_UNCOUNTED : deadline_ns};
}

bool put_prepare_to_wait(struct queue_object *self, struct put_part part, bool *needs_flush,
                         uint64_t ticket, mpq_status *status, struct mpq_error *error)
{
    if (part.deadline_ns != MPQ_DEADLINE_UNCOUNTED || !timed_out(*status))
        return false;
    const mpq_status flushed = *needs_flush ? flush_wait(self, ticket, error) : MPQ_OK;
    *needs_flush = false;
    if (flushed != MPQ_OK)
        *status = flushed;
    return flushed == MPQ_OK;
}

mpq_status flush_wait(struct queue_object *self, uint64_t ticket, struct mpq_error *error)
{
    struct waiter waiter;
    /* If a signal handler made this put while another call on the handle was in progress, use a
     * deadline of 0. Otherwise the flush could wait for another thread's close(), which itself
     * waits for the interrupted call, and the two threads would deadlock. */
    const bool nested = waiter_is_active(self->handle);
    waiter_begin(&waiter, self->handle, nested ? 0 : FOREVER);
    mpq_status status = mpq_put_flush(self->handle->queue, ticket, &waiter.call, error);
    if (status == MPQ_OK)
        status = mpq_check_path(self->handle->queue, error);
    return waiter_end(&waiter, status);
}
