/* peek.c - Inspect or discard upcoming items without delivering them.
 *
 * These operations advance the scan as a reserve does, but add the items to the ready heap.
 *
 * I1. Peeking does not count as a delivery attempt. */
#include <stdlib.h>
#include <string.h>

#include "base/error.h"
#include "shm/handle.h"
#include "ack/ack.h"
#include "ack/corruption.h"
#include "ack/inflight.h"
#include "ack/reread.h"
#include "ack/timer.h"
#include "retry/delay.h"
#include "consumer/reserve.h"

static int ascending(const void *left, const void *right)
{
    const uint64_t a = *(const uint64_t *)left, b = *(const uint64_t *)right;
    return a < b ? -1 : a > b;
}

/* Returns the ready seqs in ascending order. The caller frees the array. */
static uint64_t *sorted_ready(const struct mpq_consumer *consumer, struct mpq_error *error)
{
    mpq_io *io = consumer->queue->io;
    const size_t bytes = consumer->ready_count * sizeof(uint64_t);
    uint64_t *seqs = io->alloc(io, bytes + 1);
    if (seqs == NULL) {
        mpq_fail(error, MPQ_MEMORY, "%s: out of memory", consumer->queue->path);
        return NULL;
    }
    if (bytes != 0)
        memcpy(seqs, consumer->ready, bytes);
    qsort(seqs, consumer->ready_count, sizeof *seqs, ascending);
    return seqs;
}

static mpq_status read_ready(struct mpq_consumer *consumer, struct mpq_item *items, uint32_t count,
                             uint32_t *found, struct mpq_error *error)
{
    const uint32_t limit = mpq_load(consumer->queue->control->max_attempts);
    uint64_t *seqs = sorted_ready(consumer, error);
    if (seqs == NULL)
        return MPQ_MEMORY;
    for (uint32_t i = 0; i < consumer->ready_count && *found < count; i++) {
        struct mpq_item *item = &items[*found];
        /* Omit items that are corrupt or have reached max_attempts. A later reserve records them as
         * lost or moves them to the dead-letter queue. */
        if (mpq_entry_read_item(consumer, mpq_entry_of(consumer, seqs[i]), item, error) != MPQ_OK)
            continue;
        if (limit == 0 || item->attempts < limit)
            ++*found;
        else
            mpq_segment_release(item->segment);
    }
    consumer->queue->io->free(consumer->queue->io, seqs);
    return MPQ_OK;
}

mpq_status mpq_peek_many(struct mpq_consumer *consumer, struct mpq_item *items, uint32_t count,
                         uint32_t *found, struct mpq_error *error)
{
    *found = 0;
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    if (mpq_has_deadlines(consumer))
        status = mpq_process_deadlines(consumer, error);
    consumer->peeking = true;
    while (status == MPQ_OK && consumer->ready_count < count)
        status = mpq_scan_ahead(consumer, error);
    consumer->peeking = false;
    if (status == MPQ_OK || status == MPQ_EMPTY || status == MPQ_CORRUPT)
        status = read_ready(consumer, items, count, found, error);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

/* Discards the already scanned items below `seq` that are ready or delayed. Returns the number of
 * items discarded. */
static uint64_t discard_scanned(struct mpq_consumer *consumer, uint64_t seq)
{
    uint64_t dropped = 0;
    while (consumer->ready_count != 0 && consumer->ready[0] < seq) {
        const uint64_t ready_seq = mpq_ready_pop(consumer);
        mpq_settle(consumer, ready_seq, mpq_entry_of(consumer, ready_seq)->extent, MPQ_SETTLE_SKIP);
        dropped++;
    }
    uint64_t at = consumer->record.floor;
    while (consumer->delayed != 0 && at < seq && at < consumer->read_seq) {
        const struct mpq_entry *entry = mpq_entry_of(consumer, at);
        const uint64_t next_seq = entry->next;
        if (entry->state == MPQ_ENTRY_DELAYED) {
            mpq_settle(consumer, at, entry->extent, MPQ_SETTLE_SKIP);
            dropped++;
        }
        if (next_seq == 0)
            break;
        at = next_seq;
    }
    mpq_settle_commit(consumer);
    return dropped;
}

mpq_status mpq_discard_until(struct mpq_consumer *consumer, uint64_t seq, uint64_t *dropped,
                             struct mpq_error *error)
{
    *dropped = 0;
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    if (mpq_has_deadlines(consumer))
        status = mpq_process_deadlines(consumer, error);
    while (status == MPQ_OK) {
        while (consumer->read_seq < seq && status == MPQ_OK) {
            status = mpq_scan_ahead(consumer, error);
            if (status != MPQ_CORRUPT)
                continue;
            mpq_defer_error_locked(consumer, error);
            status = MPQ_OK;
        }
        const uint64_t discarded = discard_scanned(consumer, seq);
        *dropped += discarded;
        if (discarded == 0 || consumer->read_seq >= seq)
            break;
        if (status == MPQ_EMPTY) /* Discarding may have advanced the ack window, so scan again. */
            status = MPQ_OK;
    }
    if (status == MPQ_EMPTY)
        status = MPQ_OK;
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

mpq_status mpq_next_delay(struct mpq_consumer *consumer, uint64_t *ns, struct mpq_error *error)
{
    struct mpq_item item;
    const mpq_status status = mpq_consumer_peek(consumer, &item, error);
    *ns = 0;
    if (status == MPQ_OK)
        mpq_segment_release(item.segment);
    /* Report a delay of 0, because the caller must reserve now so that the consumer can skip
     * corruption, move items, or get past the put of a dead producer. */
    if (status == MPQ_CORRUPT || status == MPQ_AGAIN)
        return MPQ_OK;
    if (status != MPQ_EMPTY)
        return status;
    const bool locked = mpq_consumer_lock_if_local(consumer);
    *ns = mpq_timers_next_timeout(consumer);
    mpq_consumer_unlock_if_local(consumer, locked);
    return MPQ_OK;
}
