/* timer.h - Deadlines of entries: lease expiry and the end of a delay. Deadlines are times on the
 * monotonic clock, in ns. Unless noted, the caller holds consumer->mutex. */
#ifndef MPQ_ACK_TIMER_H
#define MPQ_ACK_TIMER_H

#include "include/mpq.h"
#include "base/util.h"
#include "ack/inflight.h"

static inline uint64_t mpq_now(const struct mpq_consumer *consumer)
{
    return consumer->queue->io->monotonic_ns(consumer->queue->io);
}

/* Returns the deadline that is `ns` nanoseconds from now. */
uint64_t mpq_deadline_after(const struct mpq_consumer *consumer, uint64_t ns);

/* Returns the earliest deadline, or UINT64_MAX if there is none. */
static inline uint64_t mpq_next_deadline(const struct mpq_consumer *consumer)
{
    return mpq_min64(mpq_heap_min(&consumer->leases), mpq_heap_min(&consumer->delays));
}

/* Returns the nanoseconds until the earliest deadline, 0 if it has passed, or UINT64_MAX if there
 * is none. */
uint64_t mpq_timers_next_timeout(const struct mpq_consumer *consumer);

/* Returns true if a deadline has passed, or if an item is delayed and the wall clock was set
 * forward, which can end its delay. */
bool mpq_deadline_due(const struct mpq_consumer *consumer);

/* Returns the monotonic time at which a stored item's delay ends, or 0 if the item can be delivered
 * now. After mpq_keep_order(), the result is always 0 unless the item was put with a delay or was
 * copied by compaction. */
uint64_t mpq_delay_deadline(struct mpq_consumer *consumer, const struct mpq_segment *segment,
                            uint64_t offset, const struct mpq_frame *header);

/* Returns the due time of a delayed entry, in ns since 1970. */
uint64_t mpq_delay_due(const struct mpq_consumer *consumer, const struct mpq_entry *entry);

/* Delays an item until the monotonic time `deadline`. The caller has removed the item from any
 * other heap or tree, and has made room in consumer->delays with mpq_heap_reserve(). */
void mpq_delay_begin(struct mpq_consumer *consumer, struct mpq_entry *entry, uint64_t deadline);

void mpq_delay_end(struct mpq_consumer *consumer, struct mpq_entry *entry,
                   enum mpq_entry_state state);

/* Returns the sequence number that an item had before it was copied to the end of the queue.
 * Returns its current number if entry->marked is false or its header is unreadable. */
uint64_t mpq_entry_original_seq(struct mpq_consumer *consumer, const struct mpq_entry *entry);

/* Returns the sort key of a ready item, which is normally its sequence number.
 *
 * Compaction gives a delayed item a new sequence number. Such an item is sorted by its original
 * number, so that items with the same due time are delivered in the order of their puts. After
 * mpq_keep_order(), all items are sorted by their current numbers. */
uint64_t mpq_ready_rank(struct mpq_consumer *consumer, const struct mpq_entry *entry);

/* Makes every item whose delay has ended ready for delivery. Returns MPQ_OK or MPQ_MEMORY. */
mpq_status mpq_delays_expire(struct mpq_consumer *consumer, struct mpq_error *error);

#endif
