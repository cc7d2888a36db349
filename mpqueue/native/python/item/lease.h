/* lease.h - Item.extend_lease(). */
#ifndef MPQ_PYTHON_ITEM_LEASE_H
#define MPQ_PYTHON_ITEM_LEASE_H

#include "python/support/cpython.h"

PyObject *item_extend_lease(PyObject *object, PyObject *seconds);

#endif
