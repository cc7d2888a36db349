/* recount.h - Recompute the resolved totals. The caller holds consumer->mutex. */
#ifndef MPQ_ACK_RECOUNT_H
#define MPQ_ACK_RECOUNT_H

#include "include/mpq.h"

/* Recomputes the totals of resolved items and bytes. It counts the held items and the unresolved
 * frames between the window start and the tail, subtracts them from the totals that producers have
 * claimed, and commits the result. */
void mpq_recount(struct mpq_consumer *consumer);

/* Recomputes only the total of resolved bytes. The total of resolved items is left alone, so
 * corrupt items that the scan has not reached count as unresolved until it reports their loss. */
void mpq_recount_bytes(struct mpq_consumer *consumer);

#endif
