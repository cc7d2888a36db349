/* reclaim.h - Free segments whose items are all durably settled. */
#ifndef MPQ_ACK_RECLAIM_H
#define MPQ_ACK_RECLAIM_H

#include "include/mpq.h"

/* Nothing held; frees what both cursor slots have passed. */
void mpq_reclaim(struct mpq_consumer *consumer, bool pressed);

#endif
