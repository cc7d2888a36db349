/* array.c - Growable arrays.
 *
 * I1. A failed allocation leaves the array unchanged. */
#include "base/array.h"

#include <string.h>

#include "base/io.h"

#define INITIAL_CAPACITY 64u

void *mpq_array_reserve(mpq_io *io, void *array, size_t size, uint32_t count, uint32_t *capacity)
{
    if (count < *capacity)
        return array;
    const uint32_t new_capacity = *capacity == 0 ? INITIAL_CAPACITY : *capacity * 2;
    void *grown = new_capacity > count ? io->alloc(io, new_capacity * size) : nullptr;
    if (grown == nullptr)
        return nullptr;
    if (count != 0)
        memcpy(grown, array, count * size);
    io->free(io, array);
    *capacity = new_capacity;
    return grown;
}
