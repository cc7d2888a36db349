/* lease_start.h - Start or restart the lease of a delivery. The caller holds consumer->mutex. */
#ifndef MPQ_RETRY_LEASE_START_H
#define MPQ_RETRY_LEASE_START_H

#include "ack/inflight.h"

/* Makes the entry's lease expire `ns` nanoseconds from now. consumer->leases must have room for the
 * entry. */
void mpq_lease_set(struct mpq_consumer *consumer, struct mpq_entry *entry, uint64_t ns);

/* Starts the lease of a delivery if lease_timeout is set. The lease lasts for lease_timeout,
 * doubled for each expiry that entry->expiries counts. Does nothing if the consumer has called
 * mpq_supervise() or mpq_keep_order(). */
void mpq_lease_begin(struct mpq_consumer *consumer, struct mpq_entry *entry);

/* Returns true if the delivery that `token` identifies can still be acked or nacked. If its lease
 * has expired but the item was not redelivered, the delivery continues with a new lease. */
bool mpq_delivery_resume(struct mpq_consumer *consumer, struct mpq_entry *entry, uint64_t seq,
                         uint64_t token);

#endif
