/* exit.h - Settle an item at the end of its `with` block. */
#ifndef MPQ_PYTHON_ITEM_EXIT_H
#define MPQ_PYTHON_ITEM_EXIT_H

#include "python/handle/objects.h"

PyObject *item_exit(PyObject *object, PyObject *args);
/* Called when an item's `with` block is entered. Logs a warning, once per consumer, if the item is
 * already acked. */
void item_report_reentry(const struct item_object *item);
/* Called when a `with` block cannot be entered because the delivery of item `seq` has ended. Counts
 * these failures in *refused. Repeated failures suggest that the application retries the block in a
 * loop, which can never succeed. From the second failure on, the function therefore calls
 * throttle_retry() in _checks/blame.py, which logs a warning and slows down the loop. Returns -1 if
 * throttle_retry() raised, for example because of Ctrl-C. */
int block_throttle_retry(const struct role *role, uint64_t seq, bool acked, char *refused);

#endif
