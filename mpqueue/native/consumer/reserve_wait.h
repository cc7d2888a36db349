/* reserve_wait.h - Wait for items. */
#ifndef MPQ_CONSUMER_RESERVE_WAIT_H
#define MPQ_CONSUMER_RESERVE_WAIT_H

#include "include/mpq.h"

/* Nobody alive will settle or flush the frame above the watermark where the walk stands.
 * Without `map`, also true when that cannot be told from what is mapped. */
bool mpq_head_orphaned(struct mpq_consumer *consumer, bool map);

#endif
