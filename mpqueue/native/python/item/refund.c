/* refund.c - Refund the delivery attempts that an item did not use.
 *
 * The core counts an attempt as soon as it delivers an item, because the item may crash the
 * process. This file refunds (undoes) that attempt if the item cannot have caused a failure: either
 * the application never started to process it, or the process was asked to stop.
 *
 * I1. If the application has read an item and then fails, the attempt is not refunded, even if the
 *     exception was caught. An item that always fails therefore becomes a dead letter.
 * I2. A crashed process cannot refund anything. If a loop passes an item to an executor, the stored
 *     attempt is therefore refunded at once, and stored again before the item can be read. */
#include "python/item/refund.h"

#include "python/support/error.h"
#include "python/handle/role.h"
#include "python/checks/interrupts.h"
#include "python/checks/shutdown.h"
#include "python/item/reserved.h"

void items_refund(struct handle *handle)
{
    PyObject *error = PyErr_GetHandledException();
    const bool all = is_shutdown(error);
    const bool failed = error && error != Py_None;
    reserved_refund(handle, all, failed);
    /* Leave each Item's `settled` flag unset, so that a later ack raises ConsumerGone. The loop
     * must not run Python code, which could free `item`. */
    for (struct item_object *item = handle->items; item; item = item->next) {
        if (item->settled || role_check(item->role, nullptr) != MPQ_OK)
            continue;
        if (all || !item->started || (failed && is_canceled_by_signal(error, item->signals)))
            (void)!mpq_unreserve(item->role->consumer, item->seq, item->token, nullptr);
        else if (failed)
            mpq_consumer_set_failed(item->role->consumer);
    }
    Py_XDECREF(error);
}

PyObject *item_count_attempt(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct item_object *self = (struct item_object *)object;
    struct mpq_error error;
    mpq_status status = role_check(self->role, &error);
    if (status == MPQ_OK)
        status = mpq_count_attempt(self->role->consumer, self->seq, self->token, &error);
    return none_or_raise(self->role->state, status, &error);
}

PyObject *item_refund_attempt(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct item_object *self = (struct item_object *)object;
    struct mpq_error error;
    mpq_status status = role_check(self->role, &error);
    if (status == MPQ_OK)
        status = mpq_refund_attempt(self->role->consumer, self->seq, self->token, &error);
    return none_or_raise(self->role->state, status, &error);
}

static void set_started(const struct item_object *item, bool started)
{
    if (!item->settled && role_check(item->role, nullptr) == MPQ_OK)
        (void)!mpq_set_started(item->role->consumer, item->seq, item->token, started, nullptr);
}

PyObject *item_note_waiting(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct item_object *self = (struct item_object *)object;
    if (!self->used) {
        self->waiting = 1;
        set_started(self, false);
    }
    Py_RETURN_NONE;
}

void item_end_waiting(struct item_object *item)
{
    item->waiting = 0;
    set_started(item, true);
}
