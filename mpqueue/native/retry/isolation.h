/* isolation.h - After several items have failed together, retry each alone to find the cause. The
 * caller holds consumer->mutex. */
#ifndef MPQ_RETRY_ISOLATION_H
#define MPQ_RETRY_ISOLATION_H

#include "include/mpq.h"
#include "ack/inflight.h"
#include "ack/reread.h"

/* Decides when to deliver a ready item that may have caused a failure of several items. The item is
 * either a suspect, which must be retried alone, or an item that must wait for a suspect (see
 * mpq_isolation_excludes()). The result is one of these:
 * - MPQ_OK: Deliver the item now. Other items can still be in flight if a time limit has passed (I5
 *   and I6 in isolation.c).
 * - MPQ_EMPTY: Deliver nothing until the items in flight have finished or the wait times out.
 * - MPQ_AGAIN: The item was delayed or deferred (ranked behind all other ready items), so look for
 *   another item.
 * - MPQ_MEMORY: Memory ran out. */
mpq_status mpq_isolate(struct mpq_consumer *consumer, struct mpq_entry *entry,
                       struct mpq_error *error);

/* Returns true if `item` must wait because another item is being retried alone. This applies, for a
 * limited time, if `item` may itself have caused an earlier crash or batch failure. The caller then
 * passes `item` to mpq_isolate(), which defers it. */
bool mpq_isolation_excludes(struct mpq_consumer *consumer, const struct mpq_scan_result *item);

/* Returns true if mpq_isolate() deferred this ready item, and the item must keep waiting because
 * another item is still being retried alone. */
bool mpq_isolation_withholds(struct mpq_consumer *consumer, const struct mpq_entry *entry);

/* Returns true if there is a ready item that does not have to wait for an item that is being
 * retried alone. */
static inline bool mpq_has_deliverable(struct mpq_consumer *consumer)
{
    return consumer->ready.count != 0 &&
           !mpq_isolation_withholds(consumer, mpq_tree_first(&consumer->ready));
}

/* If the items that mpq_isolate() deferred no longer have to wait, moves them forward in the
 * delivery order, to the front of the demoted items (see ack/fairness.c). */
void mpq_isolation_end_deferral(struct mpq_consumer *consumer);

/* Returns true if delivery is paused so that one item can be retried alone. The pause covers both
 * the wait for the items already in flight to finish and the retry itself. The result is false once
 * the pause has reached its time limit. */
bool mpq_isolation_blocks(struct mpq_consumer *consumer);

/* Records whether delivery is paused so that one item can be retried alone. Also sets
 * control->isolated_until_ns, for other processes to see:
 * - During a pause, it is the time at which the pause ends.
 * - Otherwise, if deferred items are waiting for a suspect in flight, it is the time at which they
 *   stop waiting.
 * - Otherwise, it is 0. */
void mpq_isolation_set_blocking(struct mpq_consumer *consumer, bool blocking);

#endif
