/* dead_letter.h - Move items to the dead-letter queue. */
#ifndef MPQ_RETRY_DEAD_LETTER_H
#define MPQ_RETRY_DEAD_LETTER_H

#include "include/mpq.h"
#include "base/util.h"
#include "ack/inflight.h"

/* The directory of the dead-letter queue, relative to the main queue's directory. */
#define MPQ_DEAD_LETTER_DIR "dead"

/* Queues a ready item to be moved to the dead-letter queue by
 * mpq_dead_letter_run(). Returns false if out of memory. */
bool mpq_dead_letter_schedule(struct mpq_consumer *consumer, struct mpq_entry *entry);
bool mpq_dead_letter_has_work(const struct mpq_consumer *consumer);

/* Discards the items below seq `end` that are waiting to be moved to the dead-letter queue. They
 * count as skipped and get no dead letter. Returns their number. The caller must call
 * mpq_resolve_commit() afterward. */
uint64_t mpq_dead_letter_discard(struct mpq_consumer *consumer, uint64_t end);

/* Returns true if an item is waiting to be moved to the dead-letter queue, unless a move failed too
 * recently to try again. */
static inline bool mpq_dead_letter_due(const struct mpq_consumer *consumer)
{
    return MPQ_UNLIKELY(consumer->dead_letters != nullptr) && mpq_dead_letter_has_work(consumer);
}

/* Dead-letters the item that has waited longest among those that mpq_dead_letter_schedule() queued.
 * Each call moves only one item, so that the caller can check for signals between moves. Returns
 * true if the item was moved, was recorded as lost, or was made ready again after a failed move
 * (see mpq_keep_order()). The caller holds no lock. */
bool mpq_dead_letter_run(struct mpq_consumer *consumer);

/* After a move to the dead-letter queue fails, further moves normally wait for a second. This
 * function ends that pause and moves the waiting items, until none is left or a failure starts a
 * new pause. The caller holds no lock. Fails only if the call is interrupted. */
mpq_status mpq_dead_letter_retry_now(struct mpq_consumer *consumer, const struct mpq_call *call,
                                     struct mpq_error *error);
void mpq_dead_letter_close(struct mpq_consumer *consumer);
void mpq_dead_letter_free(struct mpq_consumer *consumer);

#endif
