/* fairness.h - The order in which ready items are delivered. The caller holds consumer->mutex. */
#ifndef MPQ_ACK_FAIRNESS_H
#define MPQ_ACK_FAIRNESS_H

#include "include/mpq.h"
#include "ack/inflight.h"
#include "ack/reread.h"

/* The lowest keys of the three kinds of repeated failures in consumer->ready. */
#define MPQ_KEY_OVERDUE (1ULL << 62) /* a retry that was already due when the consumer found it */
#define MPQ_KEY_CRASHED (2ULL << 62) /* an item that was in flight when a consumer crashed */
#define MPQ_KEY_RETRY (3ULL << 62) /* any other retry */

/* Returns the key of a ready item that previous consumers left, or 0 if it keeps its position. */
uint64_t mpq_fairness_inherit(struct mpq_consumer *consumer, const struct mpq_scan_result *item);

/* Returns the key of an item whose delay or lease has just ended, or 0 if the item keeps its
 * position. */
uint64_t mpq_fairness_retry(struct mpq_consumer *consumer, const struct mpq_entry *entry);

/* Records that an attempt to process the item has failed. */
void mpq_fairness_note_failure(struct mpq_consumer *consumer, const struct mpq_entry *entry);

/* Returns true if the next item of the scan goes before the ready item with the key `key`. */
static inline bool mpq_scan_goes_first(const struct mpq_consumer *consumer, uint64_t key)
{
    return key >= MPQ_KEY_OVERDUE && consumer->read_seq < consumer->fairness.others_end;
}

#endif
