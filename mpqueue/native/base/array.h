/* array.h - Growable arrays of 64-bit integers. */
#ifndef MPQ_BASE_ARRAY_H
#define MPQ_BASE_ARRAY_H

#include "base/io.h"

/* Doubles the capacity of *array, or allocates it if the capacity is 0, and keeps the first `count`
 * elements. Returns false and changes nothing if memory runs out. Free the array with io->free. */
bool mpq_array_grow(mpq_io *io, uint64_t **array, uint32_t count, uint32_t *capacity);

#endif
