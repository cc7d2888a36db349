/* lease.h - Expire leases. The caller holds consumer->mutex, except when it calls
 * mpq_deadlines_poll(). */
#ifndef MPQ_RETRY_LEASE_H
#define MPQ_RETRY_LEASE_H

#include "include/mpq.h"
#include "ack/inflight.h"

/* Returns true if any item has a lease or the option lease_timeout is set. */
static inline bool mpq_has_leases(const struct mpq_consumer *consumer)
{
    return MPQ_UNLIKELY((consumer->leases.count |
                         mpq_load(consumer->queue->control->lease_timeout_ns)) != 0);
}

/* Handles the deadlines that have passed. An item whose delay has ended becomes ready. An item
 * whose lease has expired is no longer in flight, and becomes ready unless a backoff delays it.
 * Also finishes any nacks that ran out of memory (see retry/nack.c), and calls
 * mpq_isolation_end_deferral(). Call this before looking for an item to deliver. Returns MPQ_OK or
 * MPQ_MEMORY. */
mpq_status mpq_process_deadlines(struct mpq_consumer *consumer, struct mpq_error *error);

/* Locks consumer->mutex and calls mpq_process_deadlines(). The caller holds no lock. */
mpq_status mpq_deadlines_poll(struct mpq_consumer *consumer, struct mpq_error *error);

#endif
