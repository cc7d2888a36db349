/* order.h - The check of the delivery order that the crash programs share. */
#ifndef ORDER_H
#define ORDER_H

#include "include/mpq.h"
#include "../../support/core_calls.h"

/* Returns whether `item` may follow the earlier deliveries, whose state is in *last (at first 0).
 * Items are delivered in seq order, but a compacted item may take the place of its original. An
 * item that has failed twice may be overtaken (see ack/fairness.c). */
static inline bool is_in_order(const struct mpq_item *item, uint64_t *last)
{
    if (item->attempts > 2)
        return true;
    const bool copy = item->origin_seq != 0 && item->origin_seq < item->seq;
    /* If the original's turn has passed, a copy is delivered as soon as the consumer has read ahead
     * to it. */
    if (copy && item->origin_seq < *last)
        return item->seq >= *last;
    const uint64_t place = copy ? item->origin_seq : item->seq;
    if (place < *last)
        return false;
    *last = place;
    return true;
}

#endif
