/* extension.h - Write the entries of a frame's extension, which holds the metadata of an item.
 *
 * I1. Every entry is padded with zeros to a multiple of 8 bytes. */
#ifndef MPQ_PYTHON_SUPPORT_EXTENSION_H
#define MPQ_PYTHON_SUPPORT_EXTENSION_H

#include "python/support/cpython.h"

/* The maximum size in bytes of the extension that a put can build. The length field has 16 bits,
 * and the remaining space is reserved for the metadata that requeuing or dead-lettering adds. */
#define EXTENSION_MAX 61440u

/* The size of an extension entry: type, length and value, padded to a multiple of 8 bytes. */
#define ENTRY_BYTES(length) ((4u + (size_t)(length) + 7u) & ~(size_t)7u)

/* Writes an extension entry at `at`, unless its value is empty. Returns the address at which to
 * write the next entry. */
static inline uint8_t *entry_write(uint8_t *at, uint16_t type, const void *value, size_t length)
{
    const uint16_t head[2] = {type, (uint16_t)length};
    if (length == 0)
        return at;
    memset(at, 0, ENTRY_BYTES(length));
    memcpy(at, head, sizeof head);
    memcpy(at + sizeof head, value, length);
    return at + ENTRY_BYTES(length);
}

#endif
