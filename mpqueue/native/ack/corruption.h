/* corruption.h - Record and report items that were lost to corruption. */
#ifndef MPQ_ACK_CORRUPTION_H
#define MPQ_ACK_CORRUPTION_H

#include "include/mpq.h"

/* Moves the read position from a corrupt frame header to the next valid frame, and records the
 * skipped items as lost. If the segment has no further valid frame, the position moves to the next
 * segment or the tail. `segment` is NULL if the whole file is missing or unusable. Returns
 * MPQ_CORRUPT if items were lost, and MPQ_OK if none were. During a peek, if items would be lost,
 * returns MPQ_CORRUPT without moving the read position or recording the loss. Any other status
 * means that the skip failed, for example because a later segment could not be mapped. */
mpq_status mpq_skip_corruption(struct mpq_consumer *consumer, struct mpq_segment *segment,
                               struct mpq_error *error);

/* Returns true if the end of the segment's file may have been cut off. For the segment that
 * contains the tail, this means that the file ends before the tail. For an earlier segment, both of
 * these conditions must hold:
 * - The segment's header is invalid, or does not match the file.
 * - The segment may have contained item `seq` or later items. */
bool mpq_segment_is_truncated(struct mpq_queue *queue, const struct mpq_segment *segment,
                              uint64_t seq);

/* Recomputes and commits the totals of resolved items and bytes, as the items ever put minus the
 * unresolved items that are found. If some unresolved items cannot be counted, as when a segment
 * cannot be mapped, that difference is too high. In that case, the total of resolved items is never
 * raised. The caller holds consumer->mutex. */
void mpq_recount(struct mpq_consumer *consumer);

/* Reports a loss: increments the loss_events statistic, posts MPQ_EVENT_LOSS, describes the loss in
 * `error` and returns MPQ_CORRUPT. The caller holds consumer->mutex, and has already resolved the
 * items as lost.
 *
 * `offset` is the byte offset of the corrupt data in segment `generation`, or 0 if the whole file
 * is missing or unusable. `generation` is also 0 if it is not known which file is missing. */
mpq_status mpq_report_corruption(struct mpq_consumer *consumer, uint64_t generation,
                                 uint64_t offset, uint64_t items, uint64_t bytes,
                                 struct mpq_error *error);

/* Sets `error` to say that a peek found a corrupt item, and returns MPQ_CORRUPT. The loss is
 * recorded only when a reserve reaches the item. */
mpq_status mpq_fail_peek_corrupt(struct mpq_queue *queue, struct mpq_error *error);

/* Records in shared memory that a segment file is corrupt, so that it is deleted instead of reused
 * once its items are resolved. Does nothing if the segment no longer has an entry in the ring
 * table. */
void mpq_segment_set_corrupt(struct mpq_queue *queue, uint64_t generation);

/* Saves an error for the next reserve to report. Only one error is kept, so if one is already
 * saved:
 * - If both errors report lost items, their counts are added together.
 * - If only the new error reports lost items, it replaces the saved error.
 * - Otherwise, the new error is discarded.
 *
 * The _locked variant requires consumer->mutex, and the other variant acquires it. */
void mpq_defer_error(struct mpq_consumer *consumer, const struct mpq_error *error);
void mpq_defer_error_locked(struct mpq_consumer *consumer, const struct mpq_error *error);

/* Called when a new consumer cannot find all the held items that the previous consumer recorded.
 * Saves an MPQ_CORRUPT error, which the next reserve returns, and posts MPQ_EVENT_LOSS. `items` is
 * the number of missing items. `position` is the log position of the corrupt data, or 0 if a file
 * is missing. The caller holds consumer->mutex.
 *
 * The missing items count as unresolved until mpq_commit_held_loss() is called. If this consumer
 * dies before that call, the next consumer therefore reports them. */
void mpq_defer_held_loss(struct mpq_consumer *consumer, uint64_t position, uint64_t items);
/* Counts the items that were passed to mpq_defer_held_loss() as lost, and commits the totals. Does
 * nothing if there are no such items. Call this when the saved error is returned to the
 * application, or when the consumer closes. The caller holds consumer->mutex. */
void mpq_commit_held_loss(struct mpq_consumer *consumer);

#endif
