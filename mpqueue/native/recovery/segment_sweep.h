/* segment_sweep.h - Remove the segment files that the queue no longer needs. */
#ifndef MPQ_RECOVERY_SEGMENT_SWEEP_H
#define MPQ_RECOVERY_SEGMENT_SWEEP_H

#include "log/generations.h"

/* Removes the segment files below `oldest`, except for those in `held` and for up to `keep`
 * that are kept for reuse. */
void mpq_sweep_segments(struct mpq_queue *queue, const struct mpq_generations *found,
                        const struct mpq_generations *held, uint64_t oldest, uint32_t keep);

/* Computes how many segments' worth of space the segments in `held` below `oldest` occupy, and
 * stores the result in control->held_segments, which counts toward max_segments. For a trimmed
 * segment, only the size after trimming is counted. */
void mpq_count_detached(struct mpq_queue *queue, const struct mpq_generations *held,
                        uint64_t oldest);

#endif
