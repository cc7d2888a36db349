/* nack.h - Nack or dead-letter one Item. */
#ifndef MPQ_PYTHON_ITEM_NACK_H
#define MPQ_PYTHON_ITEM_NACK_H

#include "python/handle/objects.h"

#define DELAY_FROM_BACKOFF UINT64_MAX /* tells item_nack to use the backoff option */

PyObject *item_method_nack(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                           PyObject *kwnames);
PyObject *item_method_dead_letter(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                                  PyObject *kwnames);
/* Records the exception that ended a `with item:` block, for a later dead letter. Never raises. */
void item_record_failure(struct item_object *item, PyObject *type, PyObject *value);
/* Formats an exception as the bytes to store in an item's failure history. If the queue is
 * encrypted but this handle has no encryption key, the text has only the exception's type. Returns
 * NULL without raising if the queue does not record failures or the text cannot be built. */
PyObject *failure_text(const struct role *role, PyObject *type, PyObject *value);
/* Nacks the item and sets its `rejected` flag, which keeps a `with` block from acking it. If the
 * nack succeeds, calls item_dead_letter_if_exhausted(). `delay_ns` may be DELAY_FROM_BACKOFF. */
int item_nack(struct item_object *item, uint64_t delay_ns);
/* Dead-letters a nacked item if it has no attempts left. If another item may have caused the last
 * failure, the item stays in the queue to be retried alone. Never raises. */
void item_dead_letter_if_exhausted(struct item_object *item);
/* Implements nack(delay, reason). Each of these two arguments may be NULL or None. */
PyObject *nack_with_reason(struct item_object *item, PyObject *delay, PyObject *reason);
/* Returns an item to the queue because the application did not settle it. Unless `cause` is
 * MPQ_CAUSE_NONE, the attempt is counted and the backoff applies. The result is true on success. */
bool item_abandon(struct item_object *item, enum mpq_nack_cause cause);

#endif
