/* nack.h - Return a delivered item to the queue. The caller holds consumer->mutex. */
#ifndef MPQ_RETRY_NACK_H
#define MPQ_RETRY_NACK_H

#include "include/mpq.h"
#include "ack/inflight.h"

/* Ends a delivery, and makes the item ready after `delay_ns`. With MPQ_CAUSE_NONE, the delivery
 * does not count as an attempt. With any other cause, the delay is ignored if the item has reached
 * max_attempts. Returns MPQ_OK or MPQ_MEMORY. */
mpq_status mpq_entry_release(struct mpq_consumer *consumer, struct mpq_entry *entry,
                             enum mpq_nack_cause cause, uint64_t delay_ns, struct mpq_error *error);

/* Finishes the nacks that ran out of memory earlier, which puts their items back in the queue. The
 * queue's backoff applies if the delivery counted as an attempt. Returns MPQ_OK or MPQ_MEMORY. */
mpq_status mpq_finish_pending_nacks(struct mpq_consumer *consumer, struct mpq_error *error);

/* Returns the retry delay, in ns, of an item whose lease expired together with other leases. The
 * delay is 0 if the item has had at most two attempts. Otherwise it is the queue's backoff or
 * lease_timeout, whichever is shorter. It is then shortened at random by up to half, so that the
 * items are not delivered together again. */
uint64_t mpq_expiry_backoff(struct mpq_queue *queue, uint32_t attempts);

/* Delays a ready item by a random backoff if it meets the conditions below, and returns whether it
 * was delayed. This spreads out the items that were in flight together when a consumer crashed, so
 * that the one that causes the crashes cannot keep the others from finishing.
 *
 * The item is delayed only if all of these conditions hold:
 * - It was in flight during a crash, and has had at least three attempts.
 * - Other items are in flight now.
 * - The consumer is not peeking.
 * - max_attempts is not set, and the backoff is not 0. */
bool mpq_separate(struct mpq_consumer *consumer, struct mpq_entry *entry);

#endif
