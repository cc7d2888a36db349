/* requeue.h - The steps of moving an item: stop counting it as in flight, copy it, and ack the
 * original. The caller must not hold consumer->mutex. */
#ifndef MPQ_RETRY_REQUEUE_H
#define MPQ_RETRY_REQUEUE_H

#include "include/mpq.h"
#include "retry/item_copy.h"

/* Keeps the consumer open until mpq_move_end(). Returns false if it is already closing. */
bool mpq_move_begin(struct mpq_consumer *consumer);
void mpq_move_end(struct mpq_consumer *consumer);

/* Combines mpq_consumer_enter() and mpq_move_begin(). mpq_move_exit() undoes both. */
mpq_status mpq_move_enter(struct mpq_consumer *consumer, struct mpq_error *error);
void mpq_move_exit(struct mpq_consumer *consumer);

/* Prepares an in-flight item for being requeued or dead-lettered, and stops its lease. Returns
 * MPQ_STALE if the delivery has already ended. */
mpq_status mpq_move_detach(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                           struct mpq_error *error);

/* Undoes mpq_move_detach(). The item is in flight again, with a new lease if leases apply. Does
 * nothing if the consumer is closed. */
void mpq_move_abort(struct mpq_consumer *consumer, uint64_t seq);

/* Builds an in-memory copy of an item that the caller is moving, and adds its failure history if
 * `with_history` is true. If the frame is corrupt, records the loss and returns MPQ_CORRUPT. */
mpq_status mpq_move_copy(struct mpq_consumer *consumer, uint64_t seq, struct mpq_copy_args args,
                         bool with_history, struct mpq_item_copy **copy, struct mpq_error *error);

/* Completes the move of the items `seqs` by acking them. Their copies must already be at the
 * tail. */
mpq_status mpq_move_commit(struct mpq_consumer *consumer, const uint64_t *seqs, uint32_t count,
                           struct mpq_error *error);

#endif
