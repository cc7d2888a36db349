/* delay.h - Delayed items. The caller holds consumer->mutex. */
#ifndef MPQ_RETRY_DELAY_H
#define MPQ_RETRY_DELAY_H

#include "shm/handle.h"
#include "ack/inflight.h"
#include "ack/timer.h"

/* Returns true if any item may have a lease or a delay. In that case the caller must call
 * mpq_process_deadlines() before delivering an item. */
static inline bool mpq_has_deadlines(const struct mpq_consumer *consumer)
{
    return MPQ_UNLIKELY(consumer->timers != NULL ||
                        mpq_load(consumer->queue->control->lease_timeout_ns) != 0);
}

/* Makes every item whose lease has expired or whose delay has ended ready for delivery. */
mpq_status mpq_process_deadlines(struct mpq_consumer *consumer, struct mpq_error *error);

/* Returns the due time in a frame's extension, in ns since 1970, or 0 if there is none. */
uint64_t mpq_due_time(const uint8_t *ext, size_t ext_length);

/* Returns the nanoseconds until the due time in a frame's extension, or 0 if the item is due. */
uint64_t mpq_delay_remaining(const struct mpq_queue *queue, const uint8_t *ext, size_t ext_length,
                             uint64_t enqueued_at);

/* Returns true if the wall clock was changed after the deadlines were computed. */
bool mpq_wall_clock_jumped(const struct mpq_consumer *consumer);

/* Returns true if mpq_process_deadlines() may have work to do. */
static inline bool mpq_deadline_due(const struct mpq_consumer *consumer)
{
    return mpq_timers_next_timeout(consumer) == 0 ||
           (consumer->delayed != 0 && mpq_wall_clock_jumped(consumer));
}

/* Delays a scanned item that is not in flight by `ns` nanoseconds. Requires mpq_timers_init(). */
void mpq_delay_begin(struct mpq_consumer *consumer, struct mpq_entry *entry, uint64_t ns);

/* Changes the totals to count an item as ready instead of delayed. Call this function when the due
 * time in the item's frame has passed. */
void mpq_delay_mark_due(struct mpq_consumer *consumer, struct mpq_entry *entry);

#endif
