/* ack.h - Ack one Item. */
#ifndef MPQ_PYTHON_ITEM_ACK_H
#define MPQ_PYTHON_ITEM_ACK_H

#include "python/handle/objects.h"

/* Raises the UnsettledItem error for an ack that comes while the item's Inbox.once() transaction is
 * still open (`ack_refused`). Always returns -1. */
int item_refuse_ack(const struct item_object *item);

PyObject *item_get_ack_refused(PyObject *object, void *closure);
int item_set_ack_refused(PyObject *object, PyObject *value, void *closure);
/* Acks the item, and waits for the disk if `durable` or the durability policy requires it. Raises
 * UnsettledItem if `ack_refused` is set. If the delivery has ended because its lease expired, does
 * not ack, logs a warning and returns 0. */
int item_ack(struct item_object *item, bool durable);

PyObject *item_method_ack(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                          PyObject *kwnames);

#endif
