/* lease.h - Start and expire leases. The caller holds consumer->mutex. */
#ifndef MPQ_RETRY_LEASE_H
#define MPQ_RETRY_LEASE_H

#include "include/mpq.h"
#include "ack/inflight.h"

/* Starts the lease of a delivery if lease_timeout is set. A supervised or ordered consumer grants
 * no leases. */
void mpq_lease_begin(struct mpq_consumer *consumer, struct mpq_entry *entry);

/* Returns true if any item has a lease or the option lease_timeout is set. */
static inline bool mpq_has_leases(const struct mpq_consumer *consumer)
{
    return MPQ_UNLIKELY((consumer->leases.count |
                         mpq_load(consumer->queue->control->lease_timeout_ns)) != 0);
}

/* Ends the deliveries whose lease has expired, and makes the items whose delay has ended ready. An
 * item whose lease expired also becomes ready, unless mpq_expiry_backoff() delays it. Call this
 * before looking for an item to deliver. Returns MPQ_OK or MPQ_MEMORY. */
mpq_status mpq_process_deadlines(struct mpq_consumer *consumer, struct mpq_error *error);

/* Like mpq_process_deadlines(), but the caller holds no lock. */
mpq_status mpq_deadlines_poll(struct mpq_consumer *consumer, struct mpq_error *error);

#endif
