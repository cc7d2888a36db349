/* checksum.c - The XXH64 hash function, implemented from the public xxHash specification. The tests
 * compare its results with those of the xxhash package from PyPI.
 *
 * I1. The hash values are stored on disk, so they must never change. */
#include "base/checksum.h"

#include "include/mpq.h"

uint64_t mpq_xxh64(const void *data, size_t bytes, uint64_t seed)
{
    return xxh64_of(false, nullptr, data, bytes, seed);
}

uint64_t mpq_xxh64_copy(void *to, const void *from, size_t bytes, uint64_t seed)
{
    return xxh64_of(true, to, from, bytes, seed);
}
