/* reserve_fast.h - The fast path of reserve. It delivers ordinary items, possibly none, and leaves
 * the rest to the scan. The caller holds consumer->mutex and has armed a SIGBUS guard. */
#ifndef MPQ_CONSUMER_RESERVE_FAST_H
#define MPQ_CONSUMER_RESERVE_FAST_H

#include "include/mpq.h"

bool mpq_reserve_fast_one(struct mpq_consumer *consumer, struct mpq_buffer *buffer,
                          struct mpq_item *item);

/* Returns the number of items reserved. Their total body length is less than below_bytes. */
uint32_t mpq_reserve_fast_many(struct mpq_consumer *consumer, struct mpq_buffer *buffer,
                               struct mpq_item *items, uint32_t count, uint64_t below_bytes);

/* Extends a run that already contains at least one item. */
void mpq_reserve_fast_run(struct mpq_consumer *consumer, struct mpq_run *run);

#endif
