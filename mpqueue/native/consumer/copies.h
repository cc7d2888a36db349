/* copies.h - Keep the delivery order of the delayed items that compaction copied to the tail. The
 * caller holds consumer->mutex and has armed a SIGBUS guard. */
#ifndef MPQ_CONSUMER_COPIES_H
#define MPQ_CONSUMER_COPIES_H

#include "include/mpq.h"
#include "ack/reread.h"

/* Finds the copies that previous consumers made. If a crash left an original ready although its
 * copy is delayed, delays the original too. Call this after mpq_held_load(). */
mpq_status mpq_copies_load(struct mpq_consumer *consumer, struct mpq_error *error);

static inline bool mpq_copies_unread(const struct mpq_consumer *consumer)
{
    return MPQ_UNLIKELY(consumer->read_position < consumer->copies.end);
}

/* Returns true if an unread copy may have the same due time as `item`. */
bool mpq_copies_may_tie(const struct mpq_consumer *consumer, const struct mpq_scan_result *item);

/* Returns true if an unread copy may be due, according to the bounds in consumer->copies. */
bool mpq_copies_due(const struct mpq_consumer *consumer);

/* Advances the scan past the copies, or as far as it can go without waiting. The items that it
 * passes join the ready heap or the delay heap. */
mpq_status mpq_copies_scan(struct mpq_consumer *consumer, struct mpq_error *error);

#endif
