/* lease_start.c - Start or restart the lease of a delivery.
 *
 * lease.c lists the invariants of leases and handles their expiry. */
#include "retry/lease_start.h"

#include "shm/handle.h"
#include "ack/ack.h"
#include "ack/cursor.h"
#include "ack/deliveries.h"
#include "ack/timer.h"

void mpq_lease_set(struct mpq_consumer *consumer, struct mpq_entry *entry, uint64_t ns)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    mpq_heap_set(&consumer->leases, entry, mpq_deadline_after(consumer, ns));
    mpq_cursor_writer_notify(consumer);
}

void mpq_lease_begin(struct mpq_consumer *consumer, struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const uint64_t ns = mpq_load(consumer->queue->control->lease_timeout_ns);
    /* If memory runs out here, the item gets no lease. That is rare, because
     * mpq_process_deadlines() normally makes room in the heap first, and reports an error if it
     * cannot. */
    if (ns != 0 && !consumer->supervised && !consumer->ordered &&
        mpq_heap_reserve(consumer->queue->io, &consumer->leases))
        mpq_lease_set(consumer, entry,
                      mpq_min64(ns, UINT64_MAX >> entry->expiries) << entry->expiries);
}

bool mpq_delivery_resume(struct mpq_consumer *consumer, struct mpq_entry *entry, uint64_t seq,
                         uint64_t token)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const bool valid = mpq_token_is_valid(entry, seq, token);
    if (!valid || entry->state == MPQ_ENTRY_IN_FLIGHT)
        return valid;
    if (entry->state == MPQ_ENTRY_DELAYED)
        mpq_delay_end(consumer, entry, MPQ_ENTRY_IN_FLIGHT);
    else
        mpq_tree_remove(&consumer->ready, entry);
    entry->state = MPQ_ENTRY_IN_FLIGHT;
    /* The expiry did not lead to a redelivery, so do not count it. Otherwise the new lease would be
     * twice as long. */
    entry->expiries--;
    mpq_deliveries_add(consumer, entry->seq, 1, entry->extent);
    mpq_lease_begin(consumer, entry);
    return true;
}
