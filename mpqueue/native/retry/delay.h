/* delay.h - Delayed items. The caller holds consumer->mutex. */
#ifndef MPQ_RETRY_DELAY_H
#define MPQ_RETRY_DELAY_H

#include "shm/handle.h"
#include "ack/inflight.h"
#include "ack/timer.h"

/* Leases or delays may exist: mpq_process_deadlines comes before anything is handed out. */
static inline bool mpq_has_deadlines(const struct mpq_consumer *consumer)
{
    return MPQ_UNLIKELY(consumer->timers != NULL ||
                        mpq_load(consumer->queue->control->lease_timeout_ns) != 0);
}

/* Returns overdue hand-outs, and makes ready what is due. */
mpq_status mpq_process_deadlines(struct mpq_consumer *consumer, struct mpq_error *error);

/* Time until the item of a frame is due, by its extension and the wall clock; 0 = now. */
uint64_t mpq_delay_remaining(const struct mpq_queue *queue, const uint8_t *ext, size_t ext_length,
                             uint64_t enqueued_at);

/* ... since the moments of what waits were reckoned by it. */
bool mpq_wall_clock_jumped(const struct mpq_consumer *consumer);

/* A moment has come, or may have. */
static inline bool mpq_deadline_due(const struct mpq_consumer *consumer)
{
    return mpq_timers_next_timeout(consumer) == 0 ||
           (consumer->delayed != 0 && mpq_wall_clock_jumped(consumer));
}

/* It was walked and is in nobody's hands: ready in `ns`. There are timers. */
void mpq_delay_begin(struct mpq_consumer *consumer, struct mpq_entry *entry, uint64_t ns);

/* Its frame has a due time, which has come: it counts as ready. */
void mpq_delay_mark_due(struct mpq_consumer *consumer, struct mpq_entry *entry);

#endif
