/* reclaim.h - Free segments whose items are all durably resolved. */
#ifndef MPQ_ACK_RECLAIM_H
#define MPQ_ACK_RECLAIM_H

#include "include/mpq.h"

/* Frees the segments that both cursor slots show to be resolved, unless the `retain` option keeps
 * them. Also detaches segments that still have held items, and trims them if necessary. Does
 * nothing if the queue is poisoned or its control file is invalid. The caller holds no lock. */
void mpq_reclaim(struct mpq_consumer *consumer);

#endif
