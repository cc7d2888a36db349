/* segment_epoch.h - Determine the epoch in which a segment was written. */
#ifndef MPQ_LOG_SEGMENT_EPOCH_H
#define MPQ_LOG_SEGMENT_EPOCH_H

#include "log/segment.h"

/* Returns the epoch to use for a segment whose roll record is corrupt: that of the next segment
 * with a valid record, or `newest` if there is none. Sinks order items by epoch, so the result must
 * not exceed the epoch of any later segment. */
uint64_t mpq_segment_infer_epoch(struct mpq_queue *queue, uint64_t generation, uint64_t newest);

/* Returns the epoch in which the segment was written, or an upper bound if that is unknown. */
static inline uint64_t mpq_segment_epoch(struct mpq_queue *queue, struct mpq_segment *segment)
{
    struct mpq_roll roll;
    if (MPQ_UNLIKELY(segment->epoch == 0))
        segment->epoch =
            mpq_roll_read(queue, segment, &roll)
                ? roll.epoch
                : mpq_segment_infer_epoch(queue, segment->generation, queue->control->epoch);
    return segment->epoch;
}

#endif
