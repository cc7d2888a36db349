/* reserve_wait.h - Wait for items. */
#ifndef MPQ_CONSUMER_RESERVE_WAIT_H
#define MPQ_CONSUMER_RESERVE_WAIT_H

#include "include/mpq.h"

/* Returns true if the consumer must run a flush itself before it can read on. That is so if the
 * frame at the read position is not durable, and no producer can be expected to flush it because it
 * is one of these:
 * - A gap, or the frame of a dead producer.
 * - Padding with no item after it.
 * - A frame whose header is unreadable.
 *
 * Always returns false under the policies `none` and `interval`, and if the queue is poisoned.
 *
 * If `map` is false, the function does not map another segment. A header outside consumer->segment
 * is then treated as unreadable. */
bool mpq_head_orphaned(struct mpq_consumer *consumer, bool map);

/* Returns true if a reserve could return an item or an error, or if items are waiting to be
 * dead-lettered or compacted. If the last scan stopped at an unfinished put, the unread items count
 * as work only if `rescan` is true. The caller holds consumer->mutex. */
bool mpq_reserve_has_work(struct mpq_consumer *consumer, bool rescan);

/* Called when the queue's directory has been replaced by a new queue. Returns MPQ_OK if the
 * consumer is closing, or if the old queue still has work, such as items that are unread, ready or
 * in flight. Otherwise fails with MPQ_REMOVED, which tells the application to open the new queue.
 * Delayed items do not count as work. If they did, the application would stay with the old queue,
 * and ignore the new one, until those items were due. The caller holds consumer->mutex. */
mpq_status mpq_check_replaced(struct mpq_consumer *consumer, struct mpq_error *error);

/* Wakes one thread that is waiting for items, if there is one. A put wakes only one thread, so a
 * thread that sees an item but does not take it must call this. */
void mpq_reserve_wake_another(struct mpq_consumer *consumer);

/* Returns true if this thread's call of mpq_reserve_wait() timed out while it was dead-lettering or
 * compacting items. Each timeout is reported only once. After a true result, the reserve looks for
 * a ready item one last time, without first finishing the dead-lettering or compaction. */
bool mpq_reserve_take_overdue(const struct mpq_consumer *consumer);

#endif
