/* lease.c - Redeliver items that are not settled within lease_timeout.
 *
 * I1. Only in-flight items that the application has received have a lease.
 * I2. Expiry makes the item ready or delayed, but the entry keeps its token. The application can
 *     therefore still settle the expired delivery, but only until the item is redelivered, moved or
 *     rewound.
 * I3. If several leases expire together, the application may have been stuck on one of the items
 *     and never started the others. The expiry therefore counts as a shared failure, for which no
 *     single item is blamed (see isolation.c and nack.c).
 * I4. Each time that an item is redelivered because its lease expired, the new lease is twice as
 *     long as the previous one. A slow job therefore gets enough time eventually. A job that hangs
 *     blocks one more application thread with each redelivery, and the doubling makes those
 *     redeliveries less and less frequent. */
#include "retry/lease.h"

#include "shm/handle.h"
#include "ack/ack.h"
#include "ack/failure_history.h"
#include "ack/fairness.h"
#include "ack/inflight.h"
#include "ack/timer.h"
#include "retry/isolation.h"
#include "retry/lease_start.h"
#include "retry/nack.h"

/* Leases whose deadlines are at most this far apart count as expiring together. The value is far
 * larger than the time between reserving two items of one batch. */
#define TOGETHER_NS (50 * MPQ_MS)

static mpq_status expire_leases(struct mpq_consumer *consumer, struct mpq_error *error)
{
    static const char reason[] = "the lease expired";
    const uint64_t now = consumer->leases.count != 0 ? mpq_now(consumer) : 0;
    while (mpq_heap_min(&consumer->leases) <= now) {
        struct mpq_entry *entry = mpq_heap_top(&consumer->leases);
        mpq_failure_add(consumer, entry->seq, reason, sizeof reason - 1);
        const uint64_t deadline = mpq_heap_min(&consumer->leases);
        if (mpq_heap_second(&consumer->leases) - deadline <= TOGETHER_NS)
            consumer->shared_expiry = mpq_heap_second(&consumer->leases);
        const uint32_t token = entry->token;
        /* Apply the backoff if the expired attempt was the second or a later one. If the job hangs,
         * each redelivery blocks another thread, so immediate redeliveries would soon block every
         * thread. */
        const uint64_t delay =
            entry->attempts >= 2 && token != 0 ? mpq_backoff(consumer->queue, entry->attempts) : 0;
        const mpq_status status =
            deadline <= consumer->shared_expiry
                ? mpq_entry_release(consumer, entry, MPQ_CAUSE_UNKNOWN,
                                    mpq_expiry_backoff(consumer->queue, entry->attempts), error)
                : mpq_entry_release(consumer, entry, MPQ_CAUSE_ITEM, delay, error);
        if (status != MPQ_OK)
            return status;
        entry->token = token;
        /* The token is 0 if the application ended the lease itself with extend_lease(0). In that
         * case, neither warn about the expiry nor double the item's next lease. */
        if (token != 0) {
            if (entry->expiries < MPQ_EXPIRIES_MAX)
                entry->expiries++;
            consumer->highest_expired_seq = mpq_max64(consumer->highest_expired_seq, entry->seq);
            consumer->unreported_seq = entry->seq;
        }
        consumer->expired_seq = mpq_max64(consumer->expired_seq, entry->seq);
        mpq_fairness_demote(consumer, entry);
        mpq_counter_add(consumer->queue->control->expired_leases, 1);
    }
    return mpq_heap_reserve(consumer->queue->io, &consumer->leases)
               ? MPQ_OK
               : mpq_fail_memory(consumer, error);
}

mpq_status mpq_process_deadlines(struct mpq_consumer *consumer, struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    if (MPQ_UNLIKELY(consumer->has_pending_nacks) &&
        mpq_finish_pending_nacks(consumer, error) != MPQ_OK)
        return MPQ_MEMORY;
    const mpq_status status = mpq_has_leases(consumer) ? expire_leases(consumer, error) : MPQ_OK;
    mpq_isolation_end_deferral(consumer);
    return status == MPQ_OK && consumer->delays.count != 0 ? mpq_delays_expire(consumer, error)
                                                           : status;
}

mpq_status mpq_deadlines_poll(struct mpq_consumer *consumer, struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    status = mpq_process_deadlines(consumer, error);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

mpq_status mpq_lease_extend(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                            uint64_t ns, struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    if (!mpq_delivery_resume(consumer, entry, seq, token)) {
        status = mpq_fail_stale(consumer, seq, mpq_entry_is_acked(entry, seq, token), error);
    } else if (entry->node_index != 0) {
        mpq_lease_set(consumer, entry, ns);
        /* A lease of 0 returns the item to the queue, so a later ack of this delivery must fail. */
        if (ns == 0)
            entry->token = 0;
    } else if (ns == 0) {
        MPQ_CONSUMER_UNLOCK(consumer, guard);
        return mpq_nack(consumer, seq, token, error);
    }
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

bool mpq_grants_leases(const struct mpq_consumer *consumer)
{
    return mpq_load(consumer->queue->control->lease_timeout_ns) != 0;
}

uint64_t mpq_take_expiry(struct mpq_consumer *consumer)
{
    const bool locked = mpq_consumer_lock_if_local(consumer);
    const uint64_t seq = consumer->unreported_seq;
    consumer->unreported_seq = 0;
    mpq_consumer_unlock_if_local(consumer, locked);
    return seq;
}

bool mpq_lease_is_lost(struct mpq_consumer *consumer, uint64_t seq, uint64_t token)
{
    const bool locked = mpq_consumer_lock_if_local(consumer);
    const struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    const bool lost = locked && seq <= consumer->highest_expired_seq &&
                      (entry->seq != seq || entry->expiries != 0) &&
                      !mpq_token_is_valid(entry, seq, token) &&
                      !mpq_entry_is_acked(entry, seq, token);
    mpq_consumer_unlock_if_local(consumer, locked);
    return lost;
}

bool mpq_set_prefetched(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                        bool prefetched)
{
    const bool locked = mpq_consumer_lock_if_local(consumer);
    struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    const bool in_flight = locked && mpq_delivery_resume(consumer, entry, seq, token);
    if (in_flight && entry->prefetched != prefetched) {
        entry->prefetched = prefetched;
        if (!prefetched)
            mpq_lease_begin(consumer, entry);
        else if (entry->node_index != 0)
            mpq_heap_remove(&consumer->leases, entry);
    }
    mpq_consumer_unlock_if_local(consumer, locked);
    return in_flight;
}
