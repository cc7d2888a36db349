/* refund.c - Keep an orderly shutdown from using up delivery attempts.
 *
 * The core counts an attempt as soon as it delivers an item, because the item may crash the
 * process. This file refunds (undoes) that attempt if the item cannot have caused a failure: either
 * the application never started to process it, or the process was asked to stop.
 *
 * I1. If the application has read an item and then fails, the attempt is not refunded, even if the
 *     exception was caught. An item that always fails therefore becomes a dead letter. */
#include "python/item/refund.h"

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
