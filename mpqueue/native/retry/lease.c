/* lease.c - Redeliver items that are not settled within lease_timeout.
 *
 * I1. Only in-flight items have a lease.
 * I2. A delivery is stale as soon as its lease expires, even before the item is made ready
 *     again. */
#include "retry/lease.h"

#include "shm/handle.h"
#include "ack/ack.h"
#include "ack/failure.h"
#include "ack/inflight.h"
#include "ack/timer.h"

void mpq_lease_begin(struct mpq_consumer *consumer, struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const uint64_t ns = mpq_load(consumer->queue->control->lease_timeout_ns);
    if (ns != 0 && !consumer->supervised)
        mpq_timer_set(consumer, entry, ns);
}

mpq_status mpq_lease_expire(struct mpq_consumer *consumer, struct mpq_entry *entry,
                            struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    static const char reason[] = "the lease expired";
    mpq_failure_add(consumer, entry->seq, reason, sizeof reason - 1);
    const mpq_status status = mpq_entry_release(consumer, entry, error);
    if (status == MPQ_OK)
        mpq_counter_add(consumer->queue->control->expired_leases, 1);
    return status;
}

mpq_status mpq_lease_extend(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                            uint64_t ns, struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    if (!mpq_entry_is_in_flight(consumer, entry, seq, token)) {
        status = mpq_fail_stale(consumer, seq, mpq_entry_is_acked(entry, seq, token), error);
    } else if (entry->timer != 0) {
        mpq_timer_set(consumer, entry, ns);
    }
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}
