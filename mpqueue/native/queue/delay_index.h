/* delay_index.h - Count the delayed items, and find when the first undelayed item became ready. */
#ifndef MPQ_QUEUE_DELAY_INDEX_H
#define MPQ_QUEUE_DELAY_INDEX_H

#include "shm/control.h"

struct mpq_delay_summary {
    uint64_t delayed; /* number of items whose due time has not come */
    /* When the first item that is not delayed became ready, in ns since 1970, or 0. */
    uint64_t ready_since;
    /* 0, or an errno that says why the other fields are invalid. EAGAIN means that reading stopped
     * at `max_frames`. */
    int unknown;
};

/* Counts the delayed items, and finds when the first undelayed item became ready. Reads at most
 * `max_frames` frames. `consumer` is a copy of the consumer record. `holder` is the incarnation of
 * the live consumer, or 0. The caller has armed a SIGBUS guard and holds no lock. */
struct mpq_delay_summary mpq_delays_summarize(struct mpq_queue *queue,
                                              const struct mpq_consumer_snapshot *consumer,
                                              uint64_t holder, uint64_t max_frames);
void mpq_delay_index_free(struct mpq_queue *queue);

#endif
