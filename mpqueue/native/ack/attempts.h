/* attempts.h - Count the deliveries of each item. */
#ifndef MPQ_ACK_ATTEMPTS_H
#define MPQ_ACK_ATTEMPTS_H

#include "include/mpq.h"

/* Hand-outs so far, as control counts them. */
uint32_t mpq_attempts_of(const struct mpq_queue *queue, uint64_t seq);

/* Its consumer, where that lives, lets it wait for a time that is in no frame. */
bool mpq_is_delayed_in_place(const struct mpq_queue *queue, uint64_t seq);
void mpq_set_delayed_in_place(struct mpq_queue *queue, uint64_t seq, bool waits);

/* ... and as what it is a copy of. */
uint32_t mpq_attempts_total(const struct mpq_consumer *consumer, const struct mpq_segment *segment,
                            uint64_t offset, const struct mpq_frame *header);

/* One more; the new count. */
uint32_t mpq_attempts_increment(struct mpq_consumer *consumer, uint64_t seq);

/* It was counted for the second time. False: out of memory. */
bool mpq_retried_add(struct mpq_consumer *consumer, uint64_t seq);

/* The newest hand-out of seq does not count: nobody has seen it. */
void mpq_attempts_decrement(struct mpq_consumer *consumer, uint64_t seq);

/* A new consumer's list of what was handed out more than once before it. False: out of memory. */
bool mpq_retried_load(struct mpq_consumer *consumer);

#endif
