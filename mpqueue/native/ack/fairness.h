/* fairness.h - The order in which ready items are delivered. The caller holds consumer->mutex. */
#ifndef MPQ_ACK_FAIRNESS_H
#define MPQ_ACK_FAIRNESS_H

#include "include/mpq.h"
#include "ack/inflight.h"
#include "ack/reread.h"

/* The heap consumer->ready delivers the item with the lowest key first. An item that has failed at
 * least twice gets a key in one of three ranges, which start at these values. */
#define MPQ_KEY_OVERDUE (1ULL << 62) /* a retry that was already due when the consumer found it */
#define MPQ_KEY_CRASHED (2ULL << 62) /* an item that was in flight when a consumer crashed */
#define MPQ_KEY_RETRY (3ULL << 62) /* any other retry */

/* Returns the heap key for a ready item that failed repeatedly under previous consumers. Returns 0
 * if the item should be delivered in its normal order. */
uint64_t mpq_fairness_inherit(struct mpq_consumer *consumer, const struct mpq_scan_result *item);

/* Returns the heap key for an item whose delay or lease has just ended. Returns 0 if the item
 * should be delivered in its normal order. */
uint64_t mpq_fairness_retry(struct mpq_consumer *consumer, const struct mpq_entry *entry);

/* Records that an attempt to process the item has failed. */
void mpq_fairness_note_failure(struct mpq_consumer *consumer, const struct mpq_entry *entry);

/* Returns true if the next unread item should be delivered before the ready item whose heap key is
 * `key`. */
static inline bool mpq_scan_goes_first(const struct mpq_consumer *consumer, uint64_t key)
{
    return key >= MPQ_KEY_OVERDUE && consumer->read_seq < consumer->fairness.others_end;
}

#endif
