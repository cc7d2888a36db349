/* dead_letter.h - Move items to the dead-letter queue. */
#ifndef MPQ_RETRY_DEAD_LETTER_H
#define MPQ_RETRY_DEAD_LETTER_H

#include "include/mpq.h"
#include "base/util.h"
#include "ack/inflight.h"

#define MPQ_DEAD_LETTER_DIR "dead" /* the directory inside that of the queue */

/* consumer->mutex held. An entry that was walked and is not out. False: out of memory. */
bool mpq_dead_letter_schedule(struct mpq_consumer *consumer, uint64_t seq);
bool mpq_dead_letter_has_work(const struct mpq_consumer *consumer);

/* Something is to be moved, and now is the time. */
static inline bool mpq_dead_letter_due(const struct mpq_consumer *consumer)
{
    return MPQ_UNLIKELY(consumer->dead_letters != NULL) && mpq_dead_letter_has_work(consumer);
}

/* Nothing held. True: something was moved. */
bool mpq_dead_letter_run(struct mpq_consumer *consumer);
void mpq_dead_letter_close(struct mpq_consumer *consumer);
void mpq_dead_letter_free(struct mpq_consumer *consumer);

#endif
