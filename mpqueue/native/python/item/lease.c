/* lease.c - Item.extend_lease(). A lease limits how long an item can stay in flight.
 *
 * I1. If extend_lease() raises because the reservation has ended, it flags the Item as settled, so
 *     an enclosing `with item:` block does not try to ack it.
 * I2. A delivery ends if its lease expires and the item is then redelivered or moved. Settling such
 *     a delivery only logs a warning. It does not raise, because even correct code can be too slow
 *     for a lease. */
#include "python/item/lease.h"

#include "python/support/arguments.h"
#include "python/support/error.h"
#include "python/support/free_threading.h"
#include "python/handle/objects.h"
#include "python/handle/role.h"

void pause_busy_loop(void)
{
    PyThreadState *thread = PyEval_SaveThread();
    (void)nanosleep(&(struct timespec){.tv_nsec = BUSY_LOOP_PAUSE_NS}, nullptr);
    PyEval_RestoreThread(thread);
}

PyObject *item_extend_lease(PyObject *object, PyObject *seconds)
{
    struct item_object *item = (struct item_object *)object;
    uint64_t ns;
    if (seconds == Py_None)
        return PyErr_Format(PyExc_TypeError, "extend_lease() takes a number of seconds, not None");
    if (timeout_parse(seconds, &ns) < 0) {
        if (PyErr_ExceptionMatches(PyExc_ValueError))
            PyErr_Format(PyExc_ValueError, "extend_lease() takes a number of seconds >= 0, not %R",
                         seconds);
        return nullptr;
    }
    struct mpq_error error;
    mpq_status status = role_check(item->role, &error);
    if (status == MPQ_OK)
        status = mpq_lease_extend(item->role->consumer, item->seq, item->token, ns, &error);
    if (status == MPQ_STALE) {
        (void)item_is_lost(item);
        item->settled = 1;
    }
    /* extend_lease(0) ends the delivery, so an enclosing `with` block must not try to ack it. */
    item->rejected |= status == MPQ_OK && ns == 0;
    if (status != MPQ_OK)
        return error_raise_item(item->role->state, status, &error);
    if (ns < BUSY_LOOP_PAUSE_NS && item->attempts >= MPQ_BUSY_LOOP_ATTEMPTS)
        pause_busy_loop();
    Py_RETURN_NONE;
}

void item_report(struct role *role, const char *name, uint64_t seq)
{
    if (role_check(role, nullptr) == MPQ_CLOSED)
        return;
    PyObject *path = PyUnicode_DecodeFSDefault(mpq_path(role->handle->queue));
    PyObject *module = path ? PyImport_ImportModule("mpqueue._checks.blame") : nullptr;
    if (module)
        Py_XDECREF(UNLOCKED(PyObject_CallMethod(module, name, "OK", path,
                                                (unsigned long long)seq)));
    error_ignore();
    Py_XDECREF(module);
    Py_XDECREF(path);
}

void redelivery_report(struct role *role)
{
    const uint64_t suspect =
        role_check(role, nullptr) == MPQ_OK ? mpq_take_suspect(role->consumer) : 0;
    if (suspect != 0)
        item_report(role, "report_suspect", suspect);
    if (role_check(role, nullptr) != MPQ_OK || !mpq_grants_leases(role->consumer))
        return;
    const uint64_t seq = mpq_take_expiry(role->consumer);
    if (seq != 0)
        item_report(role, "report_expiry", seq);
}

bool item_is_lost(struct item_object *item)
{
    if (!item->settled && !item->lost && role_check(item->role, nullptr) != MPQ_CLOSED)
        item->lost = mpq_lease_is_lost(item->role->consumer, item->seq, item->token);
    return item->lost;
}

PyObject *item_get_lost(PyObject *object, void *Py_UNUSED(closure))
{
    return PyBool_FromLong(item_is_lost((struct item_object *)object));
}

int item_settle_failed(struct item_object *item, mpq_status status, const struct mpq_error *error)
{
    const bool lost = status == MPQ_STALE && item_is_lost(item);
    struct mpq_error explained;
    if (status == MPQ_STALE && item->settled && item->started && !item->acked) {
        explained = *error;
        const size_t length = strlen(explained.message);
        (void)snprintf(explained.message + length, sizeof explained.message - length,
                       ". If a `with item:` block has nacked the item because of an exception, "
                       "catch the exception and settle the item inside that block");
        error = &explained;
    }
    item->settled |= status == MPQ_STALE;
    if (lost)
        item_report(item->role, "report_lost_lease", item->seq);
    else
        error_raise_item(item->role->state, status, error);
    return lost ? 0 : -1;
}
