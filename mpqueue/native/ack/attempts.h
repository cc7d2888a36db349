/* attempts.h - Count the deliveries of each item. */
#ifndef MPQ_ACK_ATTEMPTS_H
#define MPQ_ACK_ATTEMPTS_H

#include "include/mpq.h"

/* Returns the number of deliveries of `seq` that the control file records. */
uint32_t mpq_attempts_of(const struct mpq_queue *queue, uint64_t seq);

/* Read and write an item's "delayed in place" flag in the control file. The flag means that the
 * item's due time exists only in the consumer's memory and not in its frame, so the flag is
 * meaningful only while that consumer is alive. */
bool mpq_is_delayed_in_place(const struct mpq_queue *queue, uint64_t seq);
void mpq_set_delayed_in_place(struct mpq_queue *queue, uint64_t seq, bool delayed);

/* Returns the total number of deliveries of an item. If the frame is a copy made by a move, such as
 * a requeue, this includes the deliveries before the move. */
uint32_t mpq_attempts_total(const struct mpq_consumer *consumer, const struct mpq_segment *segment,
                            uint64_t offset, const struct mpq_frame *header);

/* Counts one delivery as an attempt. */
void mpq_attempts_increment(struct mpq_consumer *consumer, uint64_t seq);

/* Records that `seq` was delivered a second time. Returns false if out of memory. */
bool mpq_retried_add(struct mpq_consumer *consumer, uint64_t seq);

/* Undoes the last mpq_attempts_increment() for `seq`. */
void mpq_attempts_decrement(struct mpq_consumer *consumer, uint64_t seq);

/* Fills a new consumer's `retried` list from the control file. Returns false if out of memory. */
bool mpq_retried_load(struct mpq_consumer *consumer);

#endif
