/* peek.c - 5 what lies ahead, without taking it: looking at several items, and dropping them.
 *
 * The walk goes on as for a reserve, but what it meets joins the ready ones instead of a hand. */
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

/* The lowest `count` of the ready ones; the caller frees them. */
static uint64_t *lowest_ready(const struct mpq_consumer *consumer, struct mpq_error *error)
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

static mpq_status look(struct mpq_consumer *consumer, struct mpq_item *items, uint32_t count,
                       uint32_t *found, struct mpq_error *error)
{
    const uint32_t most = mpq_load(consumer->queue->control->max_attempts);
    uint64_t *seqs = lowest_ready(consumer, error);
    if (seqs == NULL)
        return MPQ_MEMORY;
    for (uint32_t i = 0; i < consumer->ready_count && *found < count; i++) {
        struct mpq_item *item = &items[*found];
        /* Damage is left to the reserve that meets it, and what was tried too often to dead/. */
        if (mpq_entry_read_item(consumer, mpq_entry_of(consumer, seqs[i]), item, error) != MPQ_OK)
            continue;
        if (most == 0 || item->attempts < most)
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
        status = look(consumer, items, count, found, error);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

/* Those that are walked, up to seq, and in nobody's hands. */
static uint64_t drop_walked(struct mpq_consumer *consumer, uint64_t seq)
{
    uint64_t dropped = 0;
    while (consumer->ready_count != 0 && consumer->ready[0] < seq) {
        const uint64_t one = mpq_ready_pop(consumer);
        mpq_settle(consumer, one, mpq_entry_of(consumer, one)->extent, MPQ_SETTLE_SKIP);
        dropped++;
    }
    uint64_t at = consumer->record.floor;
    while (consumer->delayed != 0 && at < seq && at < consumer->read_seq) {
        const struct mpq_entry *entry = mpq_entry_of(consumer, at);
        const uint64_t behind = entry->next;
        if (entry->state == MPQ_ENTRY_DELAYED) {
            mpq_settle(consumer, at, entry->extent, MPQ_SETTLE_SKIP);
            dropped++;
        }
        if (behind == 0)
            break;
        at = behind;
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
        const uint64_t now = drop_walked(consumer, seq);
        *dropped += now;
        if (now == 0 || consumer->read_seq >= seq)
            break;
        if (status == MPQ_EMPTY) /* the window has moved, or it was the end */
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
    if (status == MPQ_CORRUPT || status == MPQ_AGAIN) /* there is something for a reserve to do */
        return MPQ_OK;
    if (status != MPQ_EMPTY)
        return status;
    const bool ours = mpq_consumer_lock_if_local(consumer);
    *ns = mpq_timers_next_timeout(consumer);
    mpq_consumer_unlock_if_local(consumer, ours);
    return MPQ_OK;
}
