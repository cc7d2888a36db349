/* reserve_wait.h - Wait for items. */
#ifndef MPQ_CONSUMER_RESERVE_WAIT_H
#define MPQ_CONSUMER_RESERVE_WAIT_H

#include "include/mpq.h"

/* Returns true if the consumer itself has to finish the frame at the read position. That is so if
 * the frame is not durable yet, and it is a gap, its producer is dead or its header cannot be read.
 * Always returns false under the policies `none` and `interval`, and if the queue is poisoned.
 *
 * If `map` is false, the function does not map another segment. A header outside consumer->segment
 * is then treated as unreadable. */
bool mpq_head_orphaned(struct mpq_consumer *consumer, bool map);

/* Returns true if a reserve could return an item or an error, or if items are waiting to be
 * dead-lettered or compacted. If `rescan` is true, an unpublished frame at which the scan stopped
 * counts as work. The caller holds consumer->mutex. */
bool mpq_reserve_has_work(struct mpq_consumer *consumer, bool rescan);

/* Wakes one waiting thread, if there is one. Call this after finding work and leaving it undone. */
void mpq_reserve_wake_another(struct mpq_consumer *consumer);

#endif
