/* refund.h - Refund the delivery attempts that an item did not use. */
#ifndef MPQ_PYTHON_ITEM_REFUND_H
#define MPQ_PYTHON_ITEM_REFUND_H

#include "python/handle/objects.h"

/* Call this just before closing the consumer or queue. It releases these Items without counting an
 * attempt:
 * - During an orderly shutdown, every Item in flight.
 * - Otherwise, those whose processing never started or was canceled by a signal.
 *
 * If this thread is handling an exception, any other Item in flight may have caused it. The next
 * consumer then treats those items as if this one had crashed (see mpq_consumer_set_failed()).
 * This function also calls reserved_refund(), which handles batches. */
void items_refund(struct handle *handle);

PyObject *item_count_attempt(PyObject *object, PyObject *ignored);
PyObject *item_refund_attempt(PyObject *object, PyObject *ignored);
/* Implements Item._note_waiting(). If the application has not used the item yet, a crash does not
 * count as an attempt until item_end_waiting() is called. */
PyObject *item_note_waiting(PyObject *object, PyObject *ignored);
void item_end_waiting(struct item_object *item);

#endif
