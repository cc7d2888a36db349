/* exit.h - Settle an item at the end of its `with` block. */
#ifndef MPQ_PYTHON_ITEM_EXIT_H
#define MPQ_PYTHON_ITEM_EXIT_H

#include "python/handle/objects.h"

PyObject *item_exit(PyObject *object, PyObject *args);
/* Logs a warning, once per consumer, if an item whose `with` block is being entered is acked. */
void item_report_reentry(const struct item_object *item);
/* Counts in `refused` how often a `with` block could not be entered, and calls throttle_retry()
 * from the second time on. Returns -1 if that raised, for example because of Ctrl-C. */
int block_throttle_retry(const struct role *role, uint64_t seq, bool acked, char *refused);

#endif
