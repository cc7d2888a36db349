/* lease.h - Start and expire leases. The caller holds consumer->mutex. */
#ifndef MPQ_RETRY_LEASE_H
#define MPQ_RETRY_LEASE_H

#include "include/mpq.h"
#include "ack/inflight.h"

/* Starts the lease of a delivery if lease_timeout is set and the consumer is not supervised.
 * Requires mpq_timers_init(). */
void mpq_lease_begin(struct mpq_consumer *consumer, struct mpq_entry *entry);

/* Records the expiry as a failure and makes the item ready for redelivery. */
mpq_status mpq_lease_expire(struct mpq_consumer *consumer, struct mpq_entry *entry,
                            struct mpq_error *error);

#endif
