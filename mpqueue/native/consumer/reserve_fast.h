/* reserve_fast.h - The fast path of reserve. It handles only the first delivery of items that have
 * no extension. If it reserves nothing, the caller falls back to the general scan. The caller holds
 * consumer->mutex and has armed a SIGBUS guard. */
#ifndef MPQ_CONSUMER_RESERVE_FAST_H
#define MPQ_CONSUMER_RESERVE_FAST_H

#include "include/mpq.h"

bool mpq_reserve_fast_one(struct mpq_consumer *consumer, struct mpq_buffer *buffer,
                          struct mpq_item *item);

/* Reserves up to `count` items whose bodies total less than `below_bytes`. Returns the number of
 * items reserved, which is 0 if the fast path cannot handle the next item. */
uint32_t mpq_reserve_fast_many(struct mpq_consumer *consumer, struct mpq_buffer *buffer,
                               struct mpq_item *items, uint32_t count, uint64_t below_bytes);

/* Extends `run`, a series of adjacent items of equal size, by reserving the items of that size that
 * directly follow it. Stops when the run has run->wanted items or the fast path cannot continue.
 * The run must already contain at least one item. */
void mpq_reserve_fast_run(struct mpq_consumer *consumer, struct mpq_run *run);

#endif
