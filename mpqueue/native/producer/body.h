/* body.h - Write a large body with a system call instead of through the mapping. */
#ifndef MPQ_PRODUCER_BODY_H
#define MPQ_PRODUCER_BODY_H

#include "include/mpq.h"
#include "shm/handle.h"

/* Bodies of at least this size are usually written with pwrite(), because the system calls then
 * cost less than the page faults that they avoid. */
#define MPQ_LARGE_BODY_BYTES (64u << 10)

/* If a put will wait for a flush, a large body is written in pieces of this size, so that the disk
 * can write one piece while the next is copied. The crash tests define a smaller size, so that they
 * can test this with small bodies. */
#ifndef MPQ_BODY_PIECE_BYTES
#define MPQ_BODY_PIECE_BYTES (1u << 20)
#endif

/* Stores an item's extension (its metadata) and body at `offset` in a segment, and returns the
 * checksum of the stored bytes. The caller has claimed that range, has armed a SIGBUS guard and
 * does not hold the header lock. */
uint64_t mpq_body_store(struct mpq_queue *queue, struct mpq_segment *segment, uint64_t offset,
                        const struct mpq_item_in *item, uint64_t seed);

#endif
