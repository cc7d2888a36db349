/* lease.h - Item.extend_lease(). */
#ifndef MPQ_PYTHON_ITEM_LEASE_H
#define MPQ_PYTHON_ITEM_LEASE_H

#include "python/support/cpython.h"

PyObject *item_extend_lease(PyObject *object, PyObject *seconds);

struct role;

/* Returns the result of an __exit__() whose ack has set an exception. If the queue has leases,
 * StaleItem is logged instead of raised. */
PyObject *exit_after_failed_ack(struct role *role);

#endif
