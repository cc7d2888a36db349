/* array.c - Growable arrays of 64-bit integers.
 *
 * I1. A failed allocation leaves the array unchanged. */
#include "base/array.h"

#include <string.h>

#include "base/io.h"

#define INITIAL_CAPACITY 64u

bool mpq_array_grow(mpq_io *io, uint64_t **array, uint32_t count, uint32_t *capacity)
{
    const uint32_t new_capacity = *capacity == 0 ? INITIAL_CAPACITY : *capacity * 2;
    uint64_t *grown = io->alloc(io, new_capacity * sizeof *grown);
    if (grown == NULL)
        return false;
    if (count != 0)
        memcpy(grown, *array, count * sizeof *grown);
    io->free(io, *array);
    *array = grown;
    *capacity = new_capacity;
    return true;
}
