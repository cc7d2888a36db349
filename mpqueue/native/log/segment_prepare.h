/* segment_prepare.h - Create or reuse a segment file before producers append to it. */
#ifndef MPQ_LOG_SEGMENT_PREPARE_H
#define MPQ_LOG_SEGMENT_PREPARE_H

#include "shm/handle.h"

/* Ensures that the segment is ready for use, preparing a file of `bytes` bytes if necessary. A
 * segment that was already prepared keeps its size, which may be smaller. The result is also MPQ_OK
 * if other members have meanwhile filled and reclaimed the segment. This function can block, so the
 * caller must hold no locks. Returns MPQ_FULL with reason MPQ_FULL_RING if max_segments allows no
 * further segment. */
mpq_status mpq_segment_prepare(struct mpq_queue *queue, uint64_t generation, uint64_t bytes,
                               const struct mpq_call *call, struct mpq_error *error);

/* Like mpq_segment_prepare(), but may exceed the producers' limit by two segments, so that the
 * consumer can copy items within a full queue. */
mpq_status mpq_segment_prepare_spare(struct mpq_queue *queue, uint64_t generation, uint64_t bytes,
                                     const struct mpq_call *call, struct mpq_error *error);

#endif
