/* recount.h - Recompute how many items and bytes have left the queue. The caller holds
 * consumer->mutex. */
#ifndef MPQ_ACK_RECOUNT_H
#define MPQ_ACK_RECOUNT_H

#include "include/mpq.h"

/* Recomputes and stores how many items and bytes have left the queue, by subtracting those still in
 * the segments from the totals ever put. */
void mpq_recount(struct mpq_consumer *consumer);

/* Like mpq_recount(), but corrects only the byte total. Corrupt items that the consumer has not
 * reached thus count as queued until it reports their loss. */
void mpq_recount_bytes(struct mpq_consumer *consumer);

/* Returns the number of unresolved items that are not held and have no readable frame, or
 * UINT64_MAX if the tail is corrupt. */
uint64_t mpq_count_missing(struct mpq_consumer *consumer);

#endif
