/* lease.h - Start and expire leases. The caller holds consumer->mutex. */
#ifndef MPQ_RETRY_LEASE_H
#define MPQ_RETRY_LEASE_H

#include "include/mpq.h"
#include "ack/inflight.h"

/* Of a hand-out, while the queue has a lease_timeout. There are timers. */
void mpq_lease_begin(struct mpq_consumer *consumer, struct mpq_entry *entry);

/* Its time has run out: ready again. */
mpq_status mpq_lease_expire(struct mpq_consumer *consumer, struct mpq_entry *entry,
                            struct mpq_error *error);

#endif
