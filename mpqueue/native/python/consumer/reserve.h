/* reserve.h - The Consumer methods that reserve, peek at or wait for the next item. */
#ifndef MPQ_PYTHON_CONSUMER_RESERVE_H
#define MPQ_PYTHON_CONSUMER_RESERVE_H

#include "python/handle/objects.h"

#define SMALL_BYTES 512 /* items up to this size are copied through a buffer on the stack */

/* Waits for items for a short time with the GIL released, then runs signal handlers. If the core
 * has pending work, such as dead-lettering or compaction, does one step of that work instead of
 * waiting. Returns 1 if the caller should try to reserve again, 0 if the deadline has passed, or -1
 * on error. */
int wait_for_items(struct consumer_object *self, uint64_t deadline);
/* Reserves and returns the next Item, or None after `timeout` nanoseconds. Unless `range` is NULL,
 * only the items in that range are considered. */
PyObject *item_next(struct consumer_object *self, uint64_t timeout, struct mpq_range *range);

PyObject *consumer_reserve(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                           PyObject *kwnames);
PyObject *consumer_redrive_next(PyObject *object, PyObject *argument);
PyObject *consumer_reserve_range(PyObject *object, PyObject *args);
PyObject *consumer_take(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                        PyObject *kwnames);
PyObject *consumer_peek(PyObject *object, PyObject *ignored);
PyObject *consumer_wait(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                        PyObject *kwnames);

#endif
