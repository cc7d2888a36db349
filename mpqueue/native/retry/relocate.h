/* relocate.h - Relocate delayed items that block the ack floor. */
#ifndef MPQ_RETRY_RELOCATE_H
#define MPQ_RETRY_RELOCATE_H

#include "include/mpq.h"
#include "base/util.h"
#include "ack/inflight.h"

/* consumer->mutex held. What waits for its time at the floor stands in the way of others. */
bool mpq_delayed_blocks_floor(const struct mpq_consumer *consumer);

static inline bool mpq_relocate_due(const struct mpq_consumer *consumer)
{
    return MPQ_UNLIKELY(consumer->delayed != 0) && mpq_delayed_blocks_floor(consumer);
}

/* Nothing held. True: something was moved. */
bool mpq_relocate_run(struct mpq_consumer *consumer);

#endif
