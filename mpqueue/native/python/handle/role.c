/* role.c - The role: the core consumer that a Consumer shares with its items.
 *
 * A role has two counts. `references` keeps the role in memory, and `users` keeps the consumer
 * open. These count as users:
 * - The Consumer object.
 * - Each running call that can settle an item or batch.
 * - Once the Consumer is deallocated, each item or batch that is still in flight.
 *
 * For example, after `item = q.consumer().reserve()`, the consumer stays open until the item is
 * settled. It then closes, even if a variable still refers to the item.
 *
 * I1. A role holds a reference to its handle, so the core queue outlives the core consumer.
 * I2. If `auto_closed` is set, all acks are durable, so a repeated ack has nothing to do. */
#include "python/handle/role.h"

#include "python/support/error.h"
#include "python/support/free_threading.h"
#include "python/handle/handle.h"

void role_destroy(struct role *role)
{
    /* Closing persists acks. An error cannot be raised here, but the core records it in the
     * queue. */
    PyThreadState *thread = PyEval_SaveThread();
    (void)mpq_consumer_close(role->consumer, nullptr);
    mpq_consumer_free(role->consumer);
    PyEval_RestoreThread(thread);
    handle_release(role->handle);
    PyMem_Free(role);
}

void role_auto_close(struct role *role)
{
    if (role_check(role, nullptr) != MPQ_OK || !mpq_consumer_is_local(role->consumer))
        return;
    role->users++;
    PyThreadState *thread = PyEval_SaveThread();
    const mpq_status status = mpq_consumer_sync(role->consumer, nullptr);
    PyEval_RestoreThread(thread);
    /* Leave the consumer open in two cases:
     * - Another thread started to use the consumer during the sync. That thread closes it when its
     *   own call ends.
     * - The sync failed. If the application repeats its ack, that ack can then report the error. */
    if (--role->users != 0 || status != MPQ_OK)
        return;
    role->closing = role->auto_closed = true;
    thread = PyEval_SaveThread();
    (void)mpq_consumer_close(role->consumer, nullptr);
    PyEval_RestoreThread(thread);
}

mpq_status role_check(const struct role *role, struct mpq_error *error)
{
    if (LIKELY(!role->closing && !role->handle->closing))
        return MPQ_OK;
    const mpq_status status = role->auto_closed ? MPQ_STALE : MPQ_CLOSED;
    if (error) {
        const char *text =
            role->auto_closed
                ? "all items of this consumer are already settled; settle each item only once"
                : "this consumer was closed and its unacked items will be delivered again; call "
                  "consumer() to open a new one";
        *error = (struct mpq_error){.status = status, .pid = -1};
        (void)snprintf(error->message, sizeof error->message, "%s: %s",
                       mpq_path(role->handle->queue), text);
    }
    return status;
}

void role_report_closed(struct role *role)
{
    if (LIKELY(!role || role_check(role, nullptr) != MPQ_CLOSED) || role->reported_closed)
        return;
    role->reported_closed = true;
    PyObject *path = PyUnicode_DecodeFSDefault(mpq_path(role->handle->queue));
    Py_XDECREF(UNLOCKED(function_call("mpqueue._checks.blame", "report_closed", "(N)", path)));
    error_ignore();
}

struct role *role_of(struct consumer_object *consumer)
{
    struct role *role = consumer->role;
    if (LIKELY(role && !role->closing && !role->handle->closing))
        return role;
    struct mpq_error error = {.message = "this consumer was never opened; use Queue.consumer()",
                              .pid = -1};
    if (role)
        (void)role_check(role, &error);
    error_raise(consumer->state, MPQ_CLOSED, &error);
    return nullptr;
}

int role_sync(struct role *role, bool durable)
{
    /* role_check() is not needed here. The caller checked that the consumer was open before its ack
     * and has held the GIL since then, and a close can start only under the GIL. */
    if (LIKELY(!durable && !mpq_ack_needs_sync(role->consumer)))
        return 0;
    struct mpq_error error;
    PyThreadState *thread = PyEval_SaveThread();
    mpq_status status = mpq_consumer_sync(role->consumer, &error);
    PyEval_RestoreThread(thread);
    if (status == MPQ_OK)
        return 0;
    return FAIL_STATUS(role->state, status, &error);
}

struct item_object *item_check_owner(struct consumer_object *self, PyObject *object)
{
    if (!PyObject_TypeCheck(object, self->state->item_type)) {
        PyErr_Format(PyExc_TypeError, "only an Item can be acked or nacked, not %R",
                     (PyObject *)Py_TYPE(object));
        return nullptr;
    }
    struct item_object *item = (struct item_object *)object;
    if (!role_of(self))
        return nullptr;
    if (LIKELY(item->role == self->role))
        return item;
    error_format(self->state, MPQ_STALE,
                 "item %llu was delivered by another consumer; settle it through that consumer",
                 (unsigned long long)item->seq);
    return nullptr;
}
