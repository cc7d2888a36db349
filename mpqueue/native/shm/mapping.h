/* mapping.h - A segment file as mapped by this process. */
#ifndef MPQ_SHM_MAPPING_H
#define MPQ_SHM_MAPPING_H

#include "include/mpq.h"
#include "base/io.h"

#define MPQ_PREFAULT_BYTES (256u * 1024u) /* made ready for stores at a time */
#define MPQ_PREFAULT_MAX_CHUNKS 4096u /* ... and this often: up to the largest segment_size */

struct mpq_segment {
    const struct mpq_io *io;
    uint8_t *base;
    uint64_t generation;
    uint64_t bytes;
    uint64_t inode, device; /* of the file: what the mapping of a reused one is found by */
    _Atomic uint32_t references;
    bool flushed_before; /* false: the first flush re-dirties and covers the head pages */
    uint64_t read_ahead; /* offset up to which pages were faulted in for reading */
    uint64_t epoch; /* of its roll record, once it was looked up */
    uint64_t prefaulted[MPQ_PREFAULT_MAX_CHUNKS /
                        64]; /* a bit for each MPQ_PREFAULT_BYTES that were made ready */
};

static inline _Atomic uint64_t *mpq_frame_state(struct mpq_frame *frame)
{
    return (_Atomic uint64_t *)(void *)&frame->state;
}

#endif
