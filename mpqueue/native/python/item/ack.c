/* ack.c - Ack one Item.
 *
 * While Inbox.once() has an open transaction for an item, it sets the item's `ack_refused` flag. An
 * ack at that point would lose the item if the transaction were then rolled back.
 *
 * I1. item_ack() never acks an item whose `ack_refused` is set.
 * I2. Repeating a successful ack does not raise StaleItem. */
#include "python/item/ack.h"

#include "python/support/arguments.h"
#include "python/support/error.h"
#include "python/support/state.h"
#include "python/handle/role.h"
#include "python/item/lease.h"

int item_refuse_ack(const struct item_object *item)
{
    const unsigned long long seq = item->seq;
    Py_XDECREF(function_call("mpqueue._checks.uncommitted", "refuse_ack", "(K)", seq));
    return -1;
}

PyObject *item_get_ack_refused(PyObject *object, void *Py_UNUSED(closure))
{
    return PyBool_FromLong(((struct item_object *)object)->ack_refused);
}

int item_set_ack_refused(PyObject *object, PyObject *value, void *Py_UNUSED(closure))
{
    struct item_object *self = (struct item_object *)object;
    self->ack_refused = value == Py_True;
    return 0;
}

int item_ack(struct item_object *item, bool durable)
{
    if (UNLIKELY(item->ack_refused))
        return item_refuse_ack(item);
    struct mpq_error error;
    mpq_status status = role_check(item->role, &error);
    if (LIKELY(status == MPQ_OK))
        status = mpq_ack(item->role->consumer, item->seq, item->token, &error);
    else if (status == MPQ_STALE &&
             (item->acked || mpq_delivery_is_acked(item->role->consumer, item->seq, item->token)))
        return 0;
    if (UNLIKELY(status == MPQ_STALE && item->acked))
        status = MPQ_OK;
    if (UNLIKELY(status == MPQ_CLOSED && !item->settled))
        role_report_closed(item->role);
    if (UNLIKELY(status != MPQ_OK))
        return item_settle_failed(item, status, &error);
    item->settled = item->acked = 1;
    return role_sync(item->role, durable);
}

PyObject *item_method_ack(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                          PyObject *kwnames)
{
    struct item_object *self = (struct item_object *)object;
    bool durable = false;
    if (UNLIKELY(nargs || kwnames)) {
        PyObject *given[ARGUMENTS_MAX];
        if (arguments_parse(self->role->state, SIGNATURE_ITEM_ACK, args, nargs, kwnames, given) <
                0 ||
            flag_parse(given[0], &durable) < 0)
            return nullptr;
    }
    if (item_ack(self, durable) < 0)
        return nullptr;
    Py_RETURN_NONE;
}
