/* relocate.h - Relocate delayed items that keep the ack floor from advancing. */
#ifndef MPQ_RETRY_RELOCATE_H
#define MPQ_RETRY_RELOCATE_H

#include "include/mpq.h"
#include "base/util.h"
#include "ack/inflight.h"

/* Returns true if a delayed item at the ack floor should be relocated now. */
bool mpq_delayed_blocks_floor(const struct mpq_consumer *consumer);

static inline bool mpq_relocate_due(const struct mpq_consumer *consumer)
{
    return MPQ_UNLIKELY(consumer->delayed != 0) && mpq_delayed_blocks_floor(consumer);
}

/* Moves one batch of delayed items to the tail if they keep the ack floor from advancing. Returns
 * true if a move was attempted, even if it failed. The caller holds no lock. */
bool mpq_relocate_run(struct mpq_consumer *consumer);

#endif
