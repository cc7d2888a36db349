/* mapping.h - A segment file as mapped by this process. */
#ifndef MPQ_SHM_MAPPING_H
#define MPQ_SHM_MAPPING_H

#include "include/mpq.h"
#include "base/io.h"

#define MPQ_PREFAULT_BYTES (256u * 1024u) /* size of the chunks that are prefaulted for writing */
#define MPQ_PREFAULT_MAX_CHUNKS 4096u /* number of chunks in the largest segment_size */

struct mpq_segment {
    const struct mpq_io *io;
    uint8_t *base;
    uint64_t generation;
    uint64_t bytes;
    uint64_t inode, device; /* identify the file, so that a reused file can keep its mapping */
    _Atomic uint32_t references;
    /* Set once a flush through this mapping has succeeded. Until then, each flush first marks the
     * unflushed pages as dirty, which forces the kernel to write them.
     *
     * This guards against a disk write that failed before the mapping existed. After such a
     * failure, the kernel treats the pages as clean, so a plain flush would skip them and report
     * success. */
    bool flushed_before;
    /* True if the file appeared to be newly created when it was mapped: its last page had never
     * been written, and producers had not moved on to a later segment. */
    bool is_new_file;
    uint64_t mapped_at_ns; /* monotonic time at which the mapping got its current generation */
    /* If the file was recently reused from an earlier segment, its pages are assumed to be in the
     * page cache until this monotonic time. For any other file, the value is 0. */
    uint64_t cached_until_ns;
    /* An upper bound on the end offset of the frames that existed when this handle mapped the file.
     * The first flush through the mapping rewrites any of those frames that are not yet durable
     * (see `flushed_before`). */
    uint64_t inherited_end;
    uint64_t prefetch_end; /* The consumer has asked the kernel to read ahead up to this offset. */
    /* When the consumer reaches this offset, it asks the kernel to read further ahead. */
    uint64_t read_ahead;
    /* The value of queue->map_clock when this mapping was last looked up, or 0 if its pages have
     * since been removed from the process's resident set. */
    uint64_t used_at;
    /* The epoch in which the segment was written, or 0 until mpq_segment_load_epoch() has set
     * it. */
    uint64_t epoch;
    uint64_t prefaulted[MPQ_PREFAULT_MAX_CHUNKS / 64]; /* one bit per prefaulted chunk */
};

static inline _Atomic uint64_t *mpq_frame_state(struct mpq_frame *frame)
{
    return (_Atomic uint64_t *)(void *)&frame->state;
}

#endif
