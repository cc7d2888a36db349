/* settle.c - The Consumer methods ack, ack_many, nack, rewind, checkpoint and requeue.
 *
 * To settle an item is to end its delivery.
 *
 * I1. ack_many acks nothing unless every item was delivered by this consumer. */
#include "python/consumer/settle.h"

#include "python/support/arguments.h"
#include "python/support/error.h"
#include "python/support/state.h"
#include "python/handle/handle.h"
#include "python/handle/objects.h"
#include "python/handle/role.h"
#include "python/handle/waiter.h"
#include "python/item/ack.h"
#include "python/item/lease.h"
#include "python/item/nack.h"

PyObject *consumer_ack(PyObject *object, PyObject *const *args, Py_ssize_t nargs, PyObject *kwnames)
{
    struct consumer_object *self = (struct consumer_object *)object;
    PyObject *one;
    bool durable = false;
    if (LIKELY(nargs == 1 && !kwnames)) {
        one = args[0];
    } else {
        PyObject *given[ARGUMENTS_MAX];
        if (arguments_parse(self->state, SIGNATURE_ACK, args, nargs, kwnames, given) < 0 ||
            flag_parse(given[1], &durable) < 0)
            return nullptr;
        one = given[0];
    }
    role_report_closed(self->role);
    struct item_object *item = item_check_owner(self, one);
    if (!item || item_ack(item, durable) < 0)
        return nullptr;
    Py_RETURN_NONE;
}

/* Acks the Items in `items`, which must be a list or tuple and not a subclass. No Python code runs
 * during the loop, so the list cannot change. */
static int many_ack(struct consumer_object *self, PyObject *items, bool durable)
{
    if (!role_of(self)) /* iterating over the argument may have closed the consumer */
        return -1;
    const Py_ssize_t count = Py_SIZE(items);
    PyObject *(*const at)(PyObject *, Py_ssize_t) =
        PyList_CheckExact(items) ? PyList_GetItem : PyTuple_GetItem;
    uint64_t *numbers =
        PyMem_Malloc((size_t)count * (2 * sizeof *numbers + sizeof(void *) + sizeof(bool)));
    if (!numbers)
        return FAIL_NO_MEMORY();
    uint64_t *tokens = numbers + count;
    struct item_object **owners = (void *)(tokens + count);
    bool *stale = (void *)(owners + count);
    /* Leave out the items that are already acked. A repeated ack must succeed, but the core
     * remembers an acked delivery only for a limited time, and afterward rejects its token as
     * stale. */
    uint32_t unacked = 0;
    for (Py_ssize_t i = 0; i < count; i++) {
        PyObject *object = at(items, i);
        struct item_object *item = (struct item_object *)object;
        if (UNLIKELY(Py_TYPE(object) != self->items || item->role != self->role) &&
            !item_check_owner(self, object)) {
            PyMem_Free(numbers);
            return -1;
        }
        if (UNLIKELY(item->ack_refused)) {
            PyMem_Free(numbers);
            return item_refuse_ack(item);
        }
        numbers[unacked] = item->seq;
        tokens[unacked] = item->token;
        owners[unacked] = item;
        unacked += !item->acked;
    }
    struct mpq_error error;
    mpq_status status = mpq_ack_many(self->role->consumer, numbers, tokens, unacked, stale, &error);
    uint64_t lost_seq = 0;
    bool misused = false;
    if (status == MPQ_OK || status == MPQ_STALE)
        for (uint32_t i = 0; i < unacked; i++) {
            if (UNLIKELY(stale[i]) && item_is_lost(owners[i]))
                lost_seq = numbers[i];
            else
                misused |= stale[i];
            owners[i]->settled = 1;
            owners[i]->acked |= !stale[i];
        }
    PyMem_Free(numbers);
    if ((status == MPQ_OK || status == MPQ_STALE) && role_sync(self->role, durable) < 0)
        return -1;
    if (lost_seq != 0)
        item_report(self->role, "report_lost_lease", lost_seq);
    if (status == MPQ_OK || (status == MPQ_STALE && !misused))
        return 0;
    return FAIL_STATUS(self->state, status, &error);
}

PyObject *consumer_ack_many(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                            PyObject *kwnames)
{
    struct consumer_object *self = (struct consumer_object *)object;
    PyObject *given[ARGUMENTS_MAX];
    bool durable = false;
    role_report_closed(self->role);
    if (!role_of(self) ||
        arguments_parse(self->state, SIGNATURE_ACK_MANY, args, nargs, kwnames, given) < 0 ||
        flag_parse(given[1], &durable) < 0)
        return nullptr;
    /* On free-threaded Python, copy a list, because another thread could change it. */
    PyObject *items = !FREE_THREADED && PyList_CheckExact(given[0]) ? Py_NewRef(given[0])
                                                                    : PySequence_Tuple(given[0]);
    if (!items)
        return nullptr;
    int failed = Py_SIZE(items) ? many_ack(self, items, durable) : 0;
    Py_DECREF(items);
    if (failed < 0)
        return nullptr;
    Py_RETURN_NONE;
}

PyObject *consumer_nack(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                        PyObject *kwnames)
{
    struct consumer_object *self = (struct consumer_object *)object;
    PyObject *given[ARGUMENTS_MAX] = {nargs ? args[0] : nullptr};
    const int parsed = arguments_parse(self->state, SIGNATURE_NACK, args, nargs, kwnames, given);
    if (given[0] && PyObject_TypeCheck(given[0], self->state->item_type))
        ((struct item_object *)given[0])->rejected = 1;
    struct item_object *item = parsed < 0 ? nullptr : item_check_owner(self, given[0]);
    return item ? nack_with_reason(item, given[1], given[2]) : nullptr;
}

PyObject *consumer_rewind(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct consumer_object *self = (struct consumer_object *)object;
    struct role *role = role_of(self);
    if (!role)
        return nullptr;
    uint64_t items = 0, bytes = 0;
    struct mpq_error error;
    uint32_t most_attempts;
    mpq_status status = mpq_rewind(role->consumer, &items, &bytes, &most_attempts, &error);
    if (status != MPQ_OK)
        return error_raise(self->state, status, &error);
    /* After MPQ_BUSY_LOOP_ATTEMPTS attempts, the core delays a rewound item by the queue's backoff.
     * The backoff may be zero, so also sleep here to avoid a busy loop. */
    if (most_attempts >= MPQ_BUSY_LOOP_ATTEMPTS)
        pause_busy_loop();
    return Py_BuildValue("(KK)", (unsigned long long)items, (unsigned long long)bytes);
}

PyObject *consumer_checkpoint(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct consumer_object *self = (struct consumer_object *)object;
    struct role *role = role_of(self);
    if (!role)
        return nullptr;
    struct mpq_error error;
    struct waiter waiter;
    waiter_begin(&waiter, role->handle, FOREVER);
    mpq_status status = mpq_checkpoint(role->consumer, &waiter.call, &error);
    status = waiter_end(&waiter, status);
    events_report((struct queue_object *)self->queue);
    return none_or_raise(self->state, status, &error);
}

PyObject *consumer_requeue(PyObject *object, PyObject *one)
{
    struct consumer_object *self = (struct consumer_object *)object;
    struct item_object *item = item_check_owner(self, one);
    if (!item)
        return nullptr;
    struct mpq_error error;
    item->rejected = 1;
    PyThreadState *thread = PyEval_SaveThread();
    const mpq_status status = mpq_requeue(item->role->consumer, item->seq, item->token, &error);
    PyEval_RestoreThread(thread);
    if (status == MPQ_OK || status == MPQ_CORRUPT)
        item->settled = 1;
    if (status != MPQ_OK && item_settle_failed(item, status, &error) < 0)
        return nullptr;
    Py_RETURN_NONE;
}
