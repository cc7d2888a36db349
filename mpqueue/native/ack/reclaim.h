/* reclaim.h - Free segment files once the acks of all their items are on disk. */
#ifndef MPQ_ACK_RECLAIM_H
#define MPQ_ACK_RECLAIM_H

#include "include/mpq.h"

/* Frees the segment files whose items are all durably resolved, unless the `retain` option keeps
 * them. An old segment with unresolved items stays, but may lose the disk blocks of its resolved
 * items. Does nothing after a failed flush or if the control file is invalid. The caller holds no
 * lock. */
void mpq_reclaim(struct mpq_consumer *consumer);

#endif
