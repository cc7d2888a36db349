/* segment_epoch.h - Determine the epoch in which a segment was written. */
#ifndef MPQ_LOG_SEGMENT_EPOCH_H
#define MPQ_LOG_SEGMENT_EPOCH_H

#include "log/segment.h"

/* Finds the epoch to use for a segment whose roll record, which stores the epoch, is corrupt. The
 * result is the epoch of the next segment with a valid record, or `newest` if there is none. The
 * result must not exceed the epoch of any later segment. The forwarder orders items by epoch, so
 * this segment's items would otherwise appear newer than the ones that follow them. A failure
 * leaves *epoch unchanged. */
mpq_status mpq_segment_infer_epoch(struct mpq_queue *queue, uint64_t generation, uint64_t newest,
                                   uint64_t *epoch, struct mpq_error *error);

/* Sets segment->epoch to the epoch in which the segment was written, or to an upper bound if the
 * roll record is corrupt. */
mpq_status mpq_segment_load_epoch(struct mpq_queue *queue, struct mpq_segment *segment,
                                  struct mpq_error *error);

#endif
