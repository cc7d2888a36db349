/* copies.h - Keep the delivery order of delayed items that were copied to the end of the queue to
 * free their old files. The caller holds consumer->mutex and has armed a SIGBUS guard. */
#ifndef MPQ_CONSUMER_COPIES_H
#define MPQ_CONSUMER_COPIES_H

#include "include/mpq.h"
#include "ack/reread.h"

/* Finds the delayed items that previous consumers copied to the end of the queue. If a crash left
 * an original in the queue without its delay, restores the delay from the copy. Call this after
 * mpq_held_load(). */
mpq_status mpq_copies_load(struct mpq_consumer *consumer, struct mpq_error *error);

static inline bool mpq_copies_unread(const struct mpq_consumer *consumer)
{
    return MPQ_UNLIKELY(consumer->read_position < consumer->copies.end);
}

/* Returns true if a delayed item that was copied to the end of the queue, and has not been read
 * there yet, may be due at the same time as `item`. The copy might then have to be delivered
 * first. */
bool mpq_copies_may_tie(const struct mpq_consumer *consumer, const struct mpq_scan_result *item);

/* Returns true if a delayed item that was copied to the end of the queue, and has not been read
 * there yet, may be due now. */
bool mpq_copies_due(const struct mpq_consumer *consumer);

/* Reads ahead, without waiting, until the consumer has seen all delayed items that were copied to
 * the end of the queue. The items read on the way are remembered for later delivery. */
mpq_status mpq_copies_scan(struct mpq_consumer *consumer, struct mpq_error *error);

#endif
