/* recount.h - Recompute the settled totals. The caller holds consumer->mutex. */
#ifndef MPQ_ACK_RECOUNT_H
#define MPQ_ACK_RECOUNT_H

#include "include/mpq.h"

/* Recomputes the totals of settled items and bytes. It counts the unsettled frames between the ack
 * window start and the tail, and subtracts them from the totals that producers have claimed. */
void mpq_recount(struct mpq_consumer *consumer);

#endif
