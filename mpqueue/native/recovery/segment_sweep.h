/* segment_sweep.h - Remove the segment files that the queue no longer needs. */
#ifndef MPQ_RECOVERY_SEGMENT_SWEEP_H
#define MPQ_RECOVERY_SEGMENT_SWEEP_H

#include "log/generations.h"

/* Removes the segment files in `found` whose generation is below `oldest`, except for those listed
 * in `held`, which are still needed. Up to `keep` of the unneeded files are kept for reuse instead
 * of being removed. A file qualifies for reuse if its size is segment_size and its generation is at
 * most MPQ_KEPT_RANGE below `oldest`. A file that cannot be unlinked is quarantined. */
void mpq_sweep_segments(struct mpq_queue *queue, const struct mpq_generations *found,
                        const struct mpq_generations *held, uint64_t oldest, uint32_t keep);

/* Returns the size, in bytes, that is charged for a detached segment against the space that
 * max_segments allows. */
uint64_t mpq_detached_file_bytes(struct mpq_queue *queue, uint64_t generation);

/* Stores in the control file how much of max_segments the detached segments take up. These are the
 * segments in `held` with a generation below `oldest`. Space that trimming has freed inside them
 * does not count. */
void mpq_count_detached(struct mpq_queue *queue, const struct mpq_generations *held,
                        uint64_t oldest);

#endif
