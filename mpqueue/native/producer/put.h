/* put.h - The internal puts that move existing items. */
#ifndef MPQ_PRODUCER_PUT_H
#define MPQ_PRODUCER_PUT_H

#include "include/mpq.h"

/* Appends copies of queued items, even if the queue is sealed or has reached capacity or max_bytes.
 * If no segment is available, returns MPQ_FULL or MPQ_NO_SPACE instead of waiting. After MPQ_OK the
 * copies are durable, unless the durability policy is none. */
mpq_status mpq_put_copies(struct mpq_queue *queue, const struct mpq_item_in *items, uint32_t count,
                          struct mpq_error *error);

/* Like mpq_put_batch, for items that move to or from the dead-letter queue (MPQ_CLAIM_MOVE). */
mpq_status mpq_put_moved(struct mpq_queue *queue, const struct mpq_item_in *items, uint32_t count,
                         const struct mpq_call *call, uint64_t *first_seq, uint64_t *ticket,
                         struct mpq_error *error);

/* Moves the tail to a new segment if the current one has no room for an item of MPQ_PAGE bytes.
 * Then flushes the queue, whether or not the tail had to move. If the move fails, for example
 * because no segment is available, returns that error without flushing. */
mpq_status mpq_put_roll(struct mpq_queue *queue, struct mpq_error *error);

#endif
