/* later.h - items that are put off, and those that move to the tail of their queue. */
#ifndef MPQ_LATER_H
#define MPQ_LATER_H

#include "dead.h"

/* ---- later.c: consumer->mutex held */

/* Leases or delays may exist: mpq_moments_pass comes before anything is handed out. */
static inline bool mpq_has_moments(const struct mpq_consumer *consumer)
{
    return MPQ_UNLIKELY(consumer->timers != NULL ||
                        mpq_load(consumer->queue->control->lease_timeout_ns) != 0);
}
/* Returns overdue hand-outs, and makes ready what is due. */
mpq_status mpq_moments_pass(struct mpq_consumer *consumer, struct mpq_error *error);
/* Time until the item of a frame is due, by its extension and the wall clock; 0 = now. */
uint64_t mpq_later_left(const struct mpq_queue *queue, const uint8_t *ext, size_t ext_length,
                        uint64_t enqueued_at);
/* ... since the moments of what waits were reckoned by it. */
bool mpq_clock_was_set(const struct mpq_consumer *consumer);
/* A moment has come, or may have. */
static inline bool mpq_moment_due(const struct mpq_consumer *consumer)
{
    return mpq_timers_left(consumer) == 0 || (consumer->later != 0 && mpq_clock_was_set(consumer));
}
/* It was walked and is in nobody's hands: ready in `ns`. There are timers. */
void mpq_later_begin(struct mpq_consumer *consumer, struct mpq_entry *entry, uint64_t ns);
/* It is in that state, and the caller sets another one. */
void mpq_later_end(struct mpq_consumer *consumer, struct mpq_entry *entry);
/* Its frame has a due time, which has come: it counts as ready. */
void mpq_later_came(struct mpq_consumer *consumer, struct mpq_entry *entry);

/* ---- reserve.c: consumer->mutex held. The walk meets one more item, which joins the ready ones.
 * MPQ_EMPTY: there is none. */
mpq_status mpq_walk_ahead(struct mpq_consumer *consumer, struct mpq_error *error);

/* ---- move.c: nothing held */

/* Around a move: no close comes between its copy and its ack. False: it is being closed. */
bool mpq_move_begin(struct mpq_consumer *consumer);
void mpq_move_end(struct mpq_consumer *consumer);
/* ... and around the call of who asked for it. */
mpq_status mpq_move_enter(struct mpq_consumer *consumer, struct mpq_error *error);
void mpq_move_exit(struct mpq_consumer *consumer);
/* Out of the hand that has it, into nobody's. MPQ_STALE. */
mpq_status mpq_take_away(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                         struct mpq_error *error);
/* ... and back, as if nothing had been. */
void mpq_hand_back(struct mpq_consumer *consumer, uint64_t seq);
/* The item of an entry that moves, for its copy, and what is known of why it failed. Nobody but its
 * mover touches it. MPQ_CORRUPT: damaged, booked. */
mpq_status mpq_moving_show(struct mpq_consumer *consumer, uint64_t seq, struct mpq_item *item,
                           struct mpq_failure *failure, bool *failed, struct mpq_error *error);
/* Their copies are safe: acked. */
mpq_status mpq_moved(struct mpq_consumer *consumer, const uint64_t *seqs, uint32_t count,
                     struct mpq_error *error);

/* ---- unpin.c */

/* consumer->mutex held. What waits for its time at the floor stands in the way of others. */
bool mpq_pins(const struct mpq_consumer *consumer);
static inline bool mpq_unpin_due(const struct mpq_consumer *consumer)
{
    return MPQ_UNLIKELY(consumer->later != 0) && mpq_pins(consumer);
}
/* Nothing held. True: something was moved. */
bool mpq_unpin_run(struct mpq_consumer *consumer);

#endif
