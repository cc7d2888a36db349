/* positions.h - Parses the `positions` argument, which selects items of a reserved batch. */
#ifndef MPQ_PYTHON_ITEM_POSITIONS_H
#define MPQ_PYTHON_ITEM_POSITIONS_H

#include "python/handle/objects.h"

/* Converts `which`, an index, slice or iterable of indexes, to an array of `*count` positions in a
 * batch of `length` items. The caller must free the array with PyMem_Free(). Returns NULL on
 * error. */
Py_ssize_t *positions_of(size_t length, PyObject *which, Py_ssize_t *count);

/* Raises TypeError and returns true if a call has a positional argument. In a call such as
 * batch.nack(5), the caller could mean a count, a sequence number or a delay. Treating the number
 * as a position would then select the wrong item. */
bool positions_lack_keyword(const char *method, PyObject *args);

#endif
