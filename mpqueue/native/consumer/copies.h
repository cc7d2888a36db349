/* copies.h - Keep the delivery order of the delayed items that compaction copied to the tail. The
 * caller holds consumer->mutex and has armed a SIGBUS guard. */
#ifndef MPQ_CONSUMER_COPIES_H
#define MPQ_CONSUMER_COPIES_H

#include "include/mpq.h"
#include "ack/reread.h"

/* Finds the delayed items that compaction copied to the tail under earlier consumers. A crash
 * during compaction can leave the original in the queue too, with its due time erased. This
 * function restores that due time from the copy. Call this after mpq_held_load(). */
mpq_status mpq_copies_load(struct mpq_consumer *consumer, struct mpq_error *error);

static inline bool mpq_copies_unread(const struct mpq_consumer *consumer)
{
    return MPQ_UNLIKELY(consumer->read_position < consumer->copies.end);
}

/* Returns true if the scan has yet to reach an item that compaction copied to the tail, and that
 * copy may have the same due time as `item`. The copy might then have to be delivered before
 * `item`. */
bool mpq_copies_may_tie(const struct mpq_consumer *consumer, const struct mpq_scan_result *item);

/* Returns true if the scan has yet to reach an item that compaction copied to the tail, and that
 * copy may be due now. */
bool mpq_copies_due(const struct mpq_consumer *consumer);

/* Advances the scan until it has read all the items that compaction copied to the tail, or until it
 * would have to wait. The ready items that it reads on the way are added to the ready tree. */
mpq_status mpq_copies_scan(struct mpq_consumer *consumer, struct mpq_error *error);

#endif
