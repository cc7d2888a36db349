/* segment_sweep.h - Remove the segment files that the queue no longer needs. */
#ifndef MPQ_RECOVERY_SEGMENT_SWEEP_H
#define MPQ_RECOVERY_SEGMENT_SWEEP_H

#include "log/generations.h"

/* Removes the segment files below `oldest`, except for those in `held` and for up to `keep`
 * that are kept for reuse. */
void mpq_sweep_segments(struct mpq_queue *queue, const struct mpq_generations *found,
                        const struct mpq_generations *held, uint64_t oldest, uint32_t keep);

/* Sets control->held_segments to the share of max_segments that the segments in `held` below
 * `oldest` use. A trimmed segment counts only with its trimmed size. */
void mpq_count_detached(struct mpq_queue *queue, const struct mpq_generations *held,
                        uint64_t oldest);

#endif
