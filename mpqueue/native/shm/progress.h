/* progress.h - Detect that an older copy of the control file has replaced the current one.
 *
 * If an earlier copy of the queue's files, such as one made with cp, is written over an open queue,
 * producers reuse sequence numbers that the consumer has already read. The consumer must then stop,
 * or it would skip or ack the new items.
 *
 * I1. control->consumer_select grows whenever a consumer opens, reads items or commits acks. The
 *     handle remembers the value that it last wrote, so a lower value reveals an older copy.
 * I2. Once control->consumer_select is below the remembered value, the handle no longer increases
 *     it. Otherwise the counter could catch up, and later checks would miss the replacement. */
#ifndef MPQ_SHM_PROGRESS_H
#define MPQ_SHM_PROGRESS_H

#include "shm/handle.h"

static inline bool mpq_progress_undone(struct mpq_queue *queue)
{
    const uint64_t written = atomic_load_explicit(&queue->consumer_select, memory_order_acquire);
    return written != 0 && mpq_load(queue->control->consumer_select) < written;
}

/* Remembers the value of control->consumer_select, which the caller has just increased. */
static inline void mpq_progress_remember(struct mpq_queue *queue)
{
    const uint64_t select = mpq_load(queue->control->consumer_select);
    if (MPQ_LIKELY(select > mpq_load(queue->consumer_select)))
        atomic_store_explicit(&queue->consumer_select, select, memory_order_release);
}

/* Increases control->consumer_select after the consumer has read further (I1), unless an older copy
 * has replaced the control file (I2). The caller holds the consumer's mutex. */
static inline void mpq_progress_note_read(struct mpq_queue *queue)
{
    const uint64_t select = mpq_load(queue->control->consumer_select);
    if (MPQ_UNLIKELY(select < mpq_load(queue->consumer_select)))
        return;
    /* Add 2 to keep the lowest bit, which selects the active copy of the consumer record. */
    atomic_store_explicit(&queue->control->consumer_select, select + 2, memory_order_release);
    atomic_store_explicit(&queue->consumer_select, select + 2, memory_order_release);
}

#endif
