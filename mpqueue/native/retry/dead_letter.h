/* dead_letter.h - Move items to the dead-letter queue. */
#ifndef MPQ_RETRY_DEAD_LETTER_H
#define MPQ_RETRY_DEAD_LETTER_H

#include "include/mpq.h"
#include "base/util.h"
#include "ack/inflight.h"

#define MPQ_DEAD_LETTER_DIR "dead" /* relative to the queue directory */

/* Schedules the move of a scanned item that is not in flight. Returns false if out of memory. */
bool mpq_dead_letter_schedule(struct mpq_consumer *consumer, uint64_t seq);
bool mpq_dead_letter_has_work(const struct mpq_consumer *consumer);

/* Returns true if a move is scheduled and any retry delay has passed. */
static inline bool mpq_dead_letter_due(const struct mpq_consumer *consumer)
{
    return MPQ_UNLIKELY(consumer->dead_letters != NULL) && mpq_dead_letter_has_work(consumer);
}

/* Performs the moves that are due. Returns true if any item was settled. The caller holds no
 * lock. */
bool mpq_dead_letter_run(struct mpq_consumer *consumer);
void mpq_dead_letter_close(struct mpq_consumer *consumer);
void mpq_dead_letter_free(struct mpq_consumer *consumer);

#endif
