/* checksum.h - An inline implementation of XXH64 for code that runs once per frame. It can copy and
 * hash data in a single pass. */
#ifndef MPQ_BASE_CHECKSUM_H
#define MPQ_BASE_CHECKSUM_H

#include <stdint.h>
#include <string.h>

#define XXH64_P1 0x9E3779B185EBCA87ULL
#define XXH64_P2 0xC2B2AE3D27D4EB4FULL
#define XXH64_P3 0x165667B19E3779F9ULL
#define XXH64_P4 0x85EBCA77C2B2AE63ULL
#define XXH64_P5 0x27D4EB2F165667C5ULL

#define XXH64_INLINE [[gnu::always_inline]] static inline

XXH64_INLINE uint64_t xxh64_rotate(uint64_t value, unsigned bits)
{
    return (value << bits) | (value >> (64 - bits));
}

XXH64_INLINE uint64_t xxh64_load64(const uint8_t *at)
{
    uint64_t value;
    memcpy(&value, at, sizeof value);
    return value;
}

XXH64_INLINE uint64_t xxh64_lane(uint64_t accumulator, uint64_t input)
{
    return xxh64_rotate(accumulator + input * XXH64_P2, 31) * XXH64_P1;
}

XXH64_INLINE uint64_t xxh64_merge(uint64_t hash, uint64_t accumulator)
{
    return (hash ^ xxh64_lane(0, accumulator)) * XXH64_P1 + XXH64_P4;
}

XXH64_INLINE uint64_t xxh64_avalanche(uint64_t hash)
{
    hash = (hash ^ (hash >> 33)) * XXH64_P2;
    hash = (hash ^ (hash >> 29)) * XXH64_P3;
    return hash ^ (hash >> 32);
}

/* Reads `bytes` bytes (at most 8) at from[at] and returns them as an integer. If `copies` is set,
 * also stores them at to[at]. The empty asm statement keeps the compiler from reading the source
 * twice. The hashed bytes thus equal the copied bytes even if another thread changes the source. */
XXH64_INLINE uint64_t xxh64_read(bool copies, uint8_t *to, const uint8_t *from, size_t at,
                                 size_t bytes)
{
    uint64_t value = 0;
    memcpy(&value, from + at, bytes);
    if (copies) {
        __asm__("" : "+r"(value));
        memcpy(to + at, &value, bytes);
    }
    return value;
}

XXH64_INLINE void xxh64_stripe(uint64_t lanes[4], bool copies, uint8_t *to, const uint8_t *from,
                               size_t at)
{
    lanes[0] = xxh64_lane(lanes[0], xxh64_read(copies, to, from, at, 8));
    lanes[1] = xxh64_lane(lanes[1], xxh64_read(copies, to, from, at + 8, 8));
    lanes[2] = xxh64_lane(lanes[2], xxh64_read(copies, to, from, at + 16, 8));
    lanes[3] = xxh64_lane(lanes[3], xxh64_read(copies, to, from, at + 24, 8));
}

/* How far ahead the hash loop prefetches. The loop must prefetch explicitly, because the hardware
 * prefetcher stops at page boundaries. */
#define XXH64_PREFETCH_BYTES 2048u

XXH64_INLINE uint64_t xxh64_of(bool copies, uint8_t *to, const uint8_t *from, size_t bytes,
                               uint64_t seed)
{
    uint64_t hash = seed + XXH64_P5;
    size_t at = 0;
    if (bytes >= 32) {
        uint64_t lanes[4] = {seed + XXH64_P1 + XXH64_P2, seed + XXH64_P2, seed, seed - XXH64_P1};
        for (; __builtin_expect(at + XXH64_PREFETCH_BYTES < bytes, 0); at += 64) {
            __builtin_prefetch((copies ? to : from) + at + XXH64_PREFETCH_BYTES);
            xxh64_stripe(lanes, copies, to, from, at);
            xxh64_stripe(lanes, copies, to, from, at + 32);
        }
        for (; at < (bytes & ~(size_t)31); at += 32)
            xxh64_stripe(lanes, copies, to, from, at);
        hash = xxh64_rotate(lanes[0], 1) + xxh64_rotate(lanes[1], 7) + xxh64_rotate(lanes[2], 12) +
               xxh64_rotate(lanes[3], 18);
        hash = xxh64_merge(xxh64_merge(hash, lanes[0]), lanes[1]);
        hash = xxh64_merge(xxh64_merge(hash, lanes[2]), lanes[3]);
    }
    hash += bytes;
    for (; at + 8 <= bytes; at += 8) {
        hash ^= xxh64_lane(0, xxh64_read(copies, to, from, at, 8));
        hash = xxh64_rotate(hash, 27) * XXH64_P1 + XXH64_P4;
    }
    if (at + 4 <= bytes) {
        hash ^= xxh64_read(copies, to, from, at, 4) * XXH64_P1;
        hash = xxh64_rotate(hash, 23) * XXH64_P2 + XXH64_P3;
        at += 4;
    }
    for (; at < bytes; at++)
        hash = xxh64_rotate(hash ^ (xxh64_read(copies, to, from, at, 1) * XXH64_P5), 11) * XXH64_P1;
    return xxh64_avalanche(hash);
}

/* Equivalent to mpq_xxh64(data, 24, seed). */
XXH64_INLINE uint64_t mpq_xxh64_24(const void *data, uint64_t seed)
{
    const uint8_t *at = data;
    uint64_t hash = seed + XXH64_P5 + 24;
#pragma GCC unroll 3
    for (int i = 0; i < 3; i++)
        hash =
            xxh64_rotate(hash ^ xxh64_lane(0, xxh64_load64(at + 8 * i)), 27) * XXH64_P1 + XXH64_P4;
    return xxh64_avalanche(hash);
}

#endif
