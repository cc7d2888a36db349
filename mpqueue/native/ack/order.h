/* order.h - The order in which ready items are delivered. The caller holds consumer->mutex. */
#ifndef MPQ_ACK_ORDER_H
#define MPQ_ACK_ORDER_H

#include "include/mpq.h"
#include "ack/inflight.h"

/* The lowest keys of the two kinds of repeated failures in consumer->ready. */
#define MPQ_KEY_CRASHED (1ULL << 62)
#define MPQ_KEY_RETRY (1ULL << 63)

/* Returns the key of an item that previous consumers left unsettled, or 0 if the item keeps its
 * position. */
uint64_t mpq_order_inherit(struct mpq_consumer *consumer, uint64_t seq, uint16_t attempts,
                           bool confirmed);

/* Returns the key of an item whose delay or lease has just ended, or 0 if the item keeps its
 * position. */
uint64_t mpq_order_retry(struct mpq_consumer *consumer, const struct mpq_entry *entry);

/* Records that an attempt to process the item has failed. */
void mpq_order_note_failure(struct mpq_consumer *consumer, const struct mpq_entry *entry);

/* Returns true if the next item of the scan goes before the ready item with the key `key`. */
static inline bool mpq_scan_goes_first(const struct mpq_consumer *consumer, uint64_t key)
{
    return key >= MPQ_KEY_CRASHED && consumer->read_seq < consumer->order.others_end;
}

#endif
