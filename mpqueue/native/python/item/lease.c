/* lease.c - Item.extend_lease(). A lease limits how long an item can stay in flight.
 *
 * I1. If extend_lease() raises because the reservation has ended, it marks the Item as settled, so
 *     an enclosing `with item:` block does not try to ack it. */
#include "python/item/lease.h"

#include "python/support/arguments.h"
#include "python/support/error.h"
#include "python/support/free_threading.h"
#include "python/handle/objects.h"
#include "python/handle/role.h"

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
        return NULL;
    }
    struct mpq_error error;
    mpq_status status = role_check(item->role, &error);
    if (status == MPQ_OK)
        status = mpq_lease_extend(item->role->consumer, item->seq, item->token, ns, &error);
    if (status == MPQ_STALE)
        item->settled = 1;
    if (status == MPQ_OK)
        Py_RETURN_NONE;
    return error_raise_item(item->role->state, status, &error);
}

PyObject *exit_after_failed_ack(struct role *role)
{
    if (role_check(role, NULL) != MPQ_OK || !mpq_grants_leases(role->consumer))
        return NULL;
    PyObject *type, *value, *traceback;
    PyErr_Fetch(&type, &value, &traceback);
    PyErr_NormalizeException(&type, &value, &traceback);
    PyObject *module = PyImport_ImportModule("mpqueue._util.blame");
    PyObject *result =
        module ? UNLOCKED(PyObject_CallMethod(module, "report_lost_lease", "O", value)) : NULL;
    Py_XDECREF(module);
    Py_XDECREF(type);
    Py_XDECREF(value);
    Py_XDECREF(traceback);
    return result;
}
