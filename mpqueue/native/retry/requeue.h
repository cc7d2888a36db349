/* requeue.h - The steps of moving an item: detach, copy, then ack the original. The caller holds no
 * lock. */
#ifndef MPQ_RETRY_REQUEUE_H
#define MPQ_RETRY_REQUEUE_H

#include "include/mpq.h"
#include "ack/failure.h"

/* Around a move: no close comes between its copy and its ack. False: it is being closed. */
bool mpq_move_begin(struct mpq_consumer *consumer);
void mpq_move_end(struct mpq_consumer *consumer);

/* ... and around the call of who asked for it. */
mpq_status mpq_move_enter(struct mpq_consumer *consumer, struct mpq_error *error);
void mpq_move_exit(struct mpq_consumer *consumer);

/* Out of the hand that has it, into nobody's. MPQ_STALE. */
mpq_status mpq_move_detach(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                           struct mpq_error *error);

/* ... and back, as if nothing had been. */
void mpq_move_abort(struct mpq_consumer *consumer, uint64_t seq);

/* The item of an entry that moves, for its copy, and what is known of why it failed. Nobody but its
 * mover touches it. MPQ_CORRUPT: damaged, booked. */
mpq_status mpq_move_read_item(struct mpq_consumer *consumer, uint64_t seq, struct mpq_item *item,
                              struct mpq_failure *failure, bool *failed, struct mpq_error *error);

/* Their copies are safe: acked. */
mpq_status mpq_move_commit(struct mpq_consumer *consumer, const uint64_t *seqs, uint32_t count,
                           struct mpq_error *error);

#endif
