/* nack.h - End a delivery without settling the item. The caller holds consumer->mutex. */
#ifndef MPQ_RETRY_NACK_H
#define MPQ_RETRY_NACK_H

#include "include/mpq.h"
#include "ack/inflight.h"

/* Ends a delivery, and makes the item ready after `delay_ns`. Returns MPQ_OK or MPQ_MEMORY. */
mpq_status mpq_entry_release(struct mpq_consumer *consumer, struct mpq_entry *entry,
                             enum mpq_nack_cause cause, uint64_t delay_ns, struct mpq_error *error);

/* Returns the delay of an item whose lease expired together with others. It is 0 after the first
 * two attempts. After later attempts, it is a random time of at most lease_timeout, so that the
 * items are not delivered together again. */
uint64_t mpq_expiry_backoff(struct mpq_queue *queue, uint32_t attempts);

/* Delays a ready item if it has been in flight during several crashes and other items are in flight
 * now. Applies only if attempts are unlimited. Returns true if the item was delayed. */
bool mpq_separate(struct mpq_consumer *consumer, struct mpq_entry *entry);

#endif
