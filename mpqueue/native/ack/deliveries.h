/* deliveries.h - Find the open deliveries without visiting every delayed item.
 *
 * A delivery is open if it can still be acked: its item is in flight, or its lease has expired and
 * the item has not been redelivered. The caller of these functions holds consumer->mutex.
 *
 * I1. The seq of every open delivery is in [consumer->open_first, consumer->open_end). */
#ifndef MPQ_ACK_DELIVERIES_H
#define MPQ_ACK_DELIVERIES_H

#include "base/util.h"
#include "ack/inflight.h"

/* Records that `count` consecutive items, starting at `seq`, are now in flight. `bytes` is their
 * total size. */
static inline void mpq_deliveries_add(struct mpq_consumer *consumer, uint64_t seq, uint32_t count,
                                      uint64_t bytes)
{
    const bool others = (consumer->in_flight | consumer->expired_seq) != 0;
    consumer->open_first = others ? mpq_min64(consumer->open_first, seq) : seq;
    consumer->open_end = others ? mpq_max64(consumer->open_end, seq + count) : seq + count;
    mpq_count_in_flight(consumer, count, (int64_t)bytes);
}

/* Returns the entry of the first open delivery whose seq is at least `seq`, or NULL. */
static inline struct mpq_entry *mpq_delivery_next(struct mpq_consumer *consumer, uint64_t seq)
{
    if ((consumer->in_flight | consumer->expired_seq) == 0)
        return nullptr;
    /* A delayed item can have an open delivery only if its lease has expired. */
    const bool skip_delayed = consumer->expired_seq == 0;
    const uint64_t end = consumer->open_end;
    for (seq = mpq_max64(seq, consumer->open_first); seq < end;) {
        struct mpq_entry *entry = mpq_entry_next(consumer, seq, skip_delayed);
        if (entry == nullptr || entry->seq >= end)
            break;
        if (mpq_token_is_valid(entry, entry->seq, entry->token))
            return entry;
        seq = entry->seq + 1;
    }
    return nullptr;
}

#endif
