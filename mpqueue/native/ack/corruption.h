/* corruption.h - Record and report items that were lost to corruption. */
#ifndef MPQ_ACK_CORRUPTION_H
#define MPQ_ACK_CORRUPTION_H

#include "include/mpq.h"

/* Moves the read position from a corrupt frame header to the next valid frame, and records the
 * skipped items as lost. `segment` is NULL if the whole file is missing or unusable. */
mpq_status mpq_skip_corruption(struct mpq_consumer *consumer, struct mpq_segment *segment,
                               struct mpq_error *error);

/* Returns true if the segment file was truncated and the missing part contained items. */
bool mpq_segment_is_truncated(struct mpq_consumer *consumer, const struct mpq_segment *segment);

/* Records a loss in the statistics and in the handle's pending events, describes it in `error`, and
 * returns MPQ_CORRUPT. */
mpq_status mpq_report_corruption(struct mpq_consumer *consumer, uint64_t generation,
                                 uint64_t offset, uint64_t items, uint64_t bytes,
                                 struct mpq_error *error);

/* Reports corruption that a peek found. The next reserve records the loss. */
mpq_status mpq_fail_peek_corrupt(struct mpq_queue *queue, struct mpq_error *error);

/* Marks a segment as corrupt, so that reclamation deletes its file instead of reusing it. */
void mpq_segment_set_corrupt(struct mpq_queue *queue, uint64_t generation);

/* Saves a loss for the next reserve to report. The _locked variant requires consumer->mutex. */
void mpq_defer_error(struct mpq_consumer *consumer, const struct mpq_error *error);
void mpq_defer_error_locked(struct mpq_consumer *consumer, const struct mpq_error *error);

#endif
