/* reserve.c - The Consumer methods that reserve, peek at or wait for the next item.
 *
 * A reserve that finds an item immediately keeps the GIL and does not read the clock. Otherwise
 * it sleeps in the core for short intervals and runs Python's signal handlers between them.
 *
 * I1. A Corrupt error that an earlier call saved is raised before another item is reserved. */
#include "python/consumer/reserve.h"

#include "python/support/arguments.h"
#include "python/support/error.h"
#include "python/support/state.h"
#include "python/handle/handle.h"
#include "python/handle/role.h"
#include "python/handle/waiter.h"
#include "python/item/ack.h"
#include "python/item/item.h"
#include "python/item/lease.h"
#include "python/consumer/loss.h"

/* Bodies up to this size are verified and copied in one pass. Larger ones are copied in a separate
 * step with the GIL released. */
#define ONE_PASS_BYTES (16u << 20)

/* ---- waiting --------------------------------------------------------------------------------- */

/* Under gevent, wait_for_items() polls for items and makes short gevent sleeps between the polls.
 * One call makes at most this many sleeps. Without gevent, the function sleeps once in the core
 * instead, for about the same total time. */
#define GREENLET_ROUNDS 10

#define STALL_CHECK_NS 500000000u

/* Calls Queue._reserve_blocked() periodically while items are in flight. That method warns or
 * raises if no new item can arrive because the consumer's own unacked items fill the queue. Returns
 * -1 if it raised. */
static int report_blocked(struct consumer_object *self)
{
    const uint64_t now = mpq_monotonic_ns();
    if (now < self->stall_check_ns || role_check(self->role, nullptr) != MPQ_OK)
        return 0;
    self->stall_check_ns = now + STALL_CHECK_NS;
    if (!mpq_any_in_flight(self->role->consumer))
        return 0;
    PyObject *result = PyObject_CallMethod(self->queue, "_reserve_blocked", nullptr);
    Py_XDECREF(result);
    return result ? 0 : -1;
}

int wait_for_items(struct consumer_object *self, uint64_t deadline)
{
    PyObject *sleep;
    if (greenlet_sleeper(self->state, deadline, &sleep) < 0)
        return -1;
    /* Under gevent, a sleep in the core would block every greenlet, so pass a deadline of 0. With
     * 0, the core does not sleep but still does pending work, such as dead-lettering and
     * compaction. If the caller's deadline has already passed, pass that deadline instead, which
     * tells the core to stop the pending work too. */
    struct mpq_call call = {.deadline_ns = sleep && mpq_monotonic_ns() < deadline ? 0 : deadline};
    struct mpq_error error;
    mpq_status status;
    int more = 0;
    for (unsigned round = 0;; round++) {
        PyThreadState *thread = PyEval_SaveThread();
        status = mpq_reserve_wait(self->role->consumer, &call, &error);
        PyEval_RestoreThread(thread);
        if (status == MPQ_TIMEOUT && round == GREENLET_ROUNDS)
            status = MPQ_OK;
        if (!sleep || status != MPQ_TIMEOUT || (more = greenlet_sleep(sleep, round, deadline)) <= 0)
            break;
        call.deadline_ns = MPQ_DEADLINE_REPEAT;
    }
    Py_XDECREF(sleep);
    if (more < 0 || PyErr_CheckSignals() < 0)
        return -1;
    events_report((struct queue_object *)self->queue);
    if (signals_check() < 0)
        return -1;
    if (status == MPQ_OK)
        return deadline == FOREVER && report_blocked(self) < 0 ? -1 : 1;
    if (status == MPQ_TIMEOUT)
        return 0;
    return FAIL_STATUS(self->state, status, &error);
}

enum operation { OP_RESERVE, OP_PEEK, OP_WAIT };

static mpq_status operation_try(struct role *role, enum operation operation,
                                struct mpq_range *range, struct mpq_buffer *buffer,
                                struct mpq_item *item, struct mpq_error *error)
{
    if (UNLIKELY(role_check(role, error) != MPQ_OK))
        return MPQ_CLOSED;
    switch (operation) {
    case OP_PEEK:
    case OP_WAIT: return mpq_consumer_peek(role->consumer, item, error);
    default: return mpq_reserve_into(role->consumer, range, buffer, item, error);
    }
}

/* Retries an operation until it succeeds or `timeout` nanoseconds have passed. Returns 1 on
 * success, 2 if the buffer is too small, 0 on timeout, or -1 with an exception set. */
static int operation_wait(struct consumer_object *self, enum operation operation, uint64_t timeout,
                          struct mpq_range *range, struct mpq_buffer *buffer, struct mpq_item *item)
{
    struct role *role = self->role ? self->role : role_of(self);
    if (UNLIKELY(!role || loss_raise(self) < 0))
        return -1;
    struct mpq_error error;
    mpq_status status = operation_try(role, operation, range, buffer, item, &error);
    if (LIKELY(status == MPQ_OK))
        return 1;
    uint64_t deadline = deadline_after(timeout);
    bool last = false; /* the deadline has passed, so the next try is the last */
    for (;; status = operation_try(role, operation, range, buffer, item, &error)) {
        switch (status) {
        case MPQ_OK: return 1;
        case MPQ_TOO_LARGE: return 2;
        case MPQ_CORRUPT:
            /* wait() and peek() leave the corrupt data in place. wait() returns true, so that its
             * caller goes on to reserve, and peek() raises Corrupt. A reserve has already skipped
             * the corrupt data, so it reports the loss. */
            if (operation == OP_WAIT)
                return 1;
            if (operation == OP_PEEK)
                return FAIL_STATUS(self->state, status, &error);
            if (loss_report(self, &error, false) < 0)
                return -1;
            continue;
        case MPQ_EMPTY:
            if (timeout != 0)
                break;
            events_report((struct queue_object *)self->queue);
            return 0;
        case MPQ_AGAIN: break;
        default: return FAIL_STATUS(self->state, status, &error);
        }
        if (last)
            return 0;
        int more = wait_for_items(self, deadline);
        if (more < 0)
            return -1;
        last = more == 0;
    }
}

/* ---- reserving ------------------------------------------------------------------------------- */

inline PyObject *item_next(struct consumer_object *self, uint64_t timeout, struct mpq_range *range)
{
    for (;;) {
        struct mpq_item item;
        uint8_t small[SMALL_BYTES];
        struct mpq_buffer buffer = {.data = small};
        if (!self->views) {
            buffer.bytes = sizeof small;
            buffer.max_bytes = ONE_PASS_BYTES;
        }
        PyObject *body = nullptr, *wrapped = nullptr;
        int found = operation_wait(self, OP_RESERVE, timeout, range, &buffer, &item);
        if (found == 0)
            Py_RETURN_NONE;
        if (found == 2) {
            if (!(body = PyBytes_FromStringAndSize(nullptr, buffer.needed_bytes)))
                return nullptr;
            buffer = (struct mpq_buffer){.data = (uint8_t *)PyBytes_AsString(body),
                                         .bytes = buffer.needed_bytes};
            found = operation_wait(self, OP_RESERVE, 0, range, &buffer, &item);
        }
        /* If the item did not fit in the stack buffer, `body` was allocated for it and the reserve
         * was repeated. The second reserve can return a different item, for example if the first
         * item was corrupt, so use `body` only if the returned item has exactly that size. */
        if (LIKELY(found > 0)) {
            const bool filled = body && !item.segment && item.length == Py_SIZE(body);
            wrapped = item_wrap(self, &item, filled ? body : nullptr, false);
            if (LIKELY(wrapped))
                ((struct item_object *)wrapped)->single = 1;
            if (UNLIKELY(item.attempts > 1) && wrapped)
                redelivery_report(self->role);
        }
        Py_XDECREF(body);
        if (LIKELY(wrapped || PyErr_Occurred()))
            return wrapped;
    }
}

PyObject *consumer_reserve(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                           PyObject *kwnames)
{
    struct consumer_object *self = (struct consumer_object *)object;
    uint64_t timeout = FOREVER;
    if (nargs || kwnames) {
        PyObject *given[ARGUMENTS_MAX];
        if (arguments_parse(self->state, SIGNATURE_RESERVE, args, nargs, kwnames, given) < 0 ||
            timeout_parse(given[0], &timeout) < 0)
            return nullptr;
    }
    return item_next(self, timeout, nullptr);
}

/* One call of consumer_redrive_next() skips at most this many dead letters before it returns to
 * Python, so that signal handlers and other threads can run. */
#define SKIP_MAX 256

PyObject *consumer_redrive_next(PyObject *object, PyObject *argument)
{
    struct consumer_object *self = (struct consumer_object *)object;
    const uint64_t seq = PyLong_AsUnsignedLongLong(argument);
    for (uint32_t skipped = 0; !PyErr_Occurred(); skipped++) {
        struct mpq_item item;
        const int found = operation_wait(self, OP_RESERVE, 0, nullptr, nullptr, &item);
        if (found <= 0)
            return found == 0 ? Py_NewRef(Py_None) : nullptr;
        if (item.seq < seq && skipped < SKIP_MAX) {
            (void)!mpq_refund_attempt(self->role->consumer, item.seq, item.token, nullptr);
            mpq_segment_release(item.segment);
            continue;
        }
        PyObject *wrapped = item_wrap(self, &item, nullptr, false);
        if (wrapped) {
            ((struct item_object *)wrapped)->single = 1;
            return wrapped;
        }
    }
    return nullptr;
}

PyObject *consumer_reserve_range(PyObject *object, PyObject *args)
{
    unsigned long long first, end;
    if (!PyArg_ParseTuple(args, "KK:_reserve_range", &first, &end))
        return nullptr;
    struct mpq_range range = {.first = first, .end = end};
    PyObject *item = item_next((struct consumer_object *)object, 0, &range);
    if (!item)
        return nullptr;
    first = item != Py_None ? range.next : first;
    return Py_BuildValue("(NKOO)", item, first, range.incomplete ? Py_True : Py_False,
                         range.isolating ? Py_True : Py_False);
}

PyObject *consumer_take(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                        PyObject *kwnames)
{
    struct consumer_object *self = (struct consumer_object *)object;
    PyObject *given[ARGUMENTS_MAX];
    uint64_t timeout;
    if (arguments_parse(self->state, SIGNATURE_TAKE, args, nargs, kwnames, given) < 0 ||
        timeout_parse(given[0], &timeout) < 0)
        return nullptr;
    PyObject *item = item_next(self, timeout, nullptr);
    if (item == Py_None)
        return item;
    if (item && self->typed && typed_decode((struct typed_object *)item) < 0)
        Py_CLEAR(item); /* an undecodable item must not be acked */
    struct item_object *taken = (struct item_object *)item;
    if (!item || (item_ack(taken, false) == 0 && !taken->lost && PyErr_CheckSignals() == 0))
        return item;
    /* If no exception is set, the lease expired before the ack and the item was redelivered. take()
     * delivers at most once, so it must not return the item as well. */
    if (!PyErr_Occurred())
        error_format(self->state, MPQ_STALE,
                     "the lease of item %llu expired during decoding; increase lease_timeout",
                     (unsigned long long)taken->seq);
    /* The ack or its sync failed, or a signal handler raised. The item may be acked, so attach it
     * to the exception, where the caller can still retrieve it. */
    PyObject *raised = PyErr_GetRaisedException();
    if (PyObject_SetAttrString(raised, "item", item) < 0)
        error_ignore();
    PyErr_SetRaisedException(raised);
    Py_DECREF(item);
    return nullptr;
}

PyObject *consumer_peek(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct consumer_object *self = (struct consumer_object *)object;
    struct mpq_item item;
    int found;
    while ((found = operation_wait(self, OP_PEEK, 0, nullptr, nullptr, &item)) > 0) {
        PyObject *wrapped = item_wrap(self, &item, nullptr, true);
        if (wrapped || PyErr_Occurred())
            return wrapped;
    }
    if (found < 0)
        return nullptr;
    Py_RETURN_NONE;
}

PyObject *consumer_wait(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                        PyObject *kwnames)
{
    struct consumer_object *self = (struct consumer_object *)object;
    PyObject *given[ARGUMENTS_MAX];
    uint64_t timeout;
    if (arguments_parse(self->state, SIGNATURE_WAIT, args, nargs, kwnames, given) < 0 ||
        timeout_parse(given[0], &timeout) < 0)
        return nullptr;
    struct mpq_item item = {.segment = nullptr};
    int found = operation_wait(self, OP_WAIT, timeout, nullptr, nullptr, &item);
    if (found < 0)
        return nullptr;
    if (found > 0)
        mpq_segment_release(item.segment);
    return PyBool_FromLong(found > 0);
}
