/* array.h - Growable arrays. */
#ifndef MPQ_BASE_ARRAY_H
#define MPQ_BASE_ARRAY_H

#include "base/io.h"

/* Makes room for one more element in an array that has `count` elements of `size` bytes. Returns
 * the array, which may have moved, or NULL if memory runs out. Free the array with io->free. */
void *mpq_array_reserve(mpq_io *io, void *array, size_t size, uint32_t count, uint32_t *capacity);

#endif
