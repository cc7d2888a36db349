/* recount.h - Recompute the settled totals. The caller holds consumer->mutex. */
#ifndef MPQ_ACK_RECOUNT_H
#define MPQ_ACK_RECOUNT_H

#include "include/mpq.h"

/* Recomputes settled totals from the frames between floor and tail. */
void mpq_recount(struct mpq_consumer *consumer);

#endif
