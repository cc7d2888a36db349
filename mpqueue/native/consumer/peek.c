/* peek.c - Inspect or discard upcoming items without delivering them.
 *
 * These operations advance the scan as a reserve does, but add the items to the ready tree.
 *
 * I1. Peeking does not count as a delivery attempt.
 * I2. A peek omits the items that have no attempts left, and schedules them to be dead-lettered.
 * I3. A peek must not change what the next reserve returns. It therefore stops advancing the scan
 *     in two cases, and reads the remaining items without changing their state:
 *     - A demoted item is next to be delivered (see ack/fairness.c). Any further item that the
 *       scan added to the ready tree would overtake the demoted one.
 *     - The scan has reached corruption. Reporting the loss is left to a reserve. */
#include "base/error.h"
#include "shm/handle.h"
#include "log/frame.h"
#include "log/mark.h"
#include "ack/ack.h"
#include "ack/attempts.h"
#include "ack/corruption.h"
#include "ack/inflight.h"
#include "ack/fairness.h"
#include "ack/reread.h"
#include "ack/timer.h"
#include "retry/dead_letter.h"
#include "retry/lease.h"
#include "retry/requeue.h"
#include "consumer/copies.h"
#include "consumer/ordered_scan.h"

#define DISCARD_BATCH 1024u /* the number of items to scan and then discard together */
#define ISOLATION_POLL_NS (100 * MPQ_MS)

/* Returns the ready item after `entry` in the order of delivery, or the first ready item if `entry`
 * is NULL. */
static struct mpq_entry *ready_after(struct mpq_consumer *consumer, const struct mpq_entry *entry)
{
    const uint64_t rank = entry != nullptr ? mpq_tree_rank(&consumer->ready, entry) + 1 : 0;
    return mpq_tree_search(&consumer->ready, rank);
}

static bool awaits_dead_letter(const struct mpq_consumer *consumer, const struct mpq_entry *entry)
{
    return entry->attributed && mpq_attempts_exhausted(consumer, entry->attempts);
}

/* Returns the rank of the first ready item that was moved back in the delivery order, or UINT64_MAX
 * if there is none. Such an item was demoted (ack/fairness.c) or deferred (retry/isolation.c). */
static uint64_t first_retry_rank(struct mpq_consumer *consumer)
{
    const struct mpq_entry *retry = mpq_tree_search(&consumer->ready, MPQ_RANK_INHERITED);
    return retry != nullptr ? mpq_tree_rank(&consumer->ready, retry) : UINT64_MAX;
}

/* Advances the scan until the next `count` items to be delivered are in the ready tree. Returns
 * MPQ_EMPTY if the scan runs out of items first, and MPQ_AGAIN if a demoted item must be delivered
 * before the next unread item. Scanning further would then change the delivery order (I3). */
static mpq_status scan_until_known(struct mpq_consumer *consumer, uint32_t count,
                                   struct mpq_error *error)
{
    mpq_status status = mpq_copies_due(consumer) ? mpq_copies_scan(consumer, error) : MPQ_OK;
    uint32_t known = 0;
    for (const struct mpq_entry *entry = ready_after(consumer, nullptr);
         entry != nullptr && known < count &&
         !mpq_scan_goes_first(consumer, mpq_tree_rank(&consumer->ready, entry));
         entry = ready_after(consumer, entry))
        known += !awaits_dead_letter(consumer, entry);
    while (status == MPQ_OK && known < count) {
        if (!mpq_scan_goes_first(consumer, first_retry_rank(consumer)))
            return MPQ_AGAIN;
        if ((status = mpq_scan_ahead(consumer, error)) == MPQ_OK)
            known += !awaits_dead_letter(consumer, mpq_entry_of(consumer, consumer->read_seq - 1));
    }
    return status;
}

static mpq_status read_ready(struct mpq_consumer *consumer, struct mpq_item *items, uint32_t count,
                             uint32_t *found, struct mpq_error *error)
{
    for (struct mpq_entry *entry = ready_after(consumer, nullptr), *next;
         entry != nullptr && *found < count; entry = next) {
        next = ready_after(consumer, entry);
        if (!awaits_dead_letter(consumer, entry))
            *found += mpq_entry_read_item(consumer, entry, &items[*found], error) == MPQ_OK;
        else if (!mpq_dead_letter_schedule(consumer, entry))
            return mpq_fail_memory(consumer, error);
    }
    return MPQ_OK;
}

/* Returns true if the scan would deliver this published frame now. Fills in its attempt count. */
static bool is_deliverable(struct mpq_consumer *consumer, struct mpq_scan_result *out)
{
    struct mpq_queue *queue = consumer->queue;
    const struct mpq_frame *header = &out->frame.header;
    if (mpq_is_acked(queue, header->seq) ||
        !mpq_body_is_valid(queue, out->segment, out->offset, header))
        return false;
    out->marked = mpq_mark_code(header->state) != 0;
    mpq_attempts_read(queue, out);
    return !(out->attributed && mpq_attempts_exhausted(consumer, out->attempts)) &&
           mpq_delay_deadline(consumer, out->segment, out->offset, header) == 0;
}

/* Reads the ready items that the scan has not reached, without advancing the scan (I3), and appends
 * them to `items`. Stops at the first unfinished put, or when *found reaches `count`. */
static mpq_status read_unscanned(struct mpq_consumer *consumer, struct mpq_item *items,
                                 uint32_t count, uint32_t *found, struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    const uint64_t start = mpq_max64(consumer->read_position,
                                     MPQ_POSITION(mpq_load(queue->control->oldest_generation), 0));
    const uint64_t end = mpq_min64(mpq_visible_limit(queue), start + MPQ_POSITION(MPQ_RING, 0));
    for (uint64_t at = start; at < end && *found < count;
         at = MPQ_POSITION(MPQ_POSITION_GEN(at) + 1, 0)) {
        struct mpq_segment *segment = mpq_consumer_segment(consumer, MPQ_POSITION_GEN(at), error);
        if (segment == nullptr && error->status != MPQ_CORRUPT)
            return error->status;
        if (segment == nullptr)
            continue;
        struct mpq_frame_iter iter = mpq_frames_below(segment, end);
        iter.next = MPQ_POSITION_OFF(at);
        while (*found < count && mpq_frame_next(queue, &iter)) {
            struct mpq_scan_result out = {
                .segment = segment, .offset = iter.offset, .frame = iter.frame};
            if (iter.frame.code == MPQ_CLAIMED)
                return MPQ_OK;
            if (iter.frame.code == MPQ_READY && is_deliverable(consumer, &out)) {
                items[*found] = (struct mpq_item){};
                mpq_item_from_frame(&out, nullptr, &items[(*found)++]);
            }
        }
    }
    return MPQ_OK;
}

static mpq_status peek_many_guarded(struct mpq_consumer *consumer, struct mpq_item *items,
                                    uint32_t count, uint32_t *found, struct mpq_error *error)
{
    *found = 0;
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    status = mpq_process_deadlines(consumer, error);
    consumer->peeking = true;
    if (status == MPQ_OK)
        status = scan_until_known(consumer, count, error);
    consumer->peeking = false;
    const bool stopped = status == MPQ_AGAIN || status == MPQ_CORRUPT;
    if (status == MPQ_OK || status == MPQ_EMPTY || stopped)
        status = read_ready(consumer, items, count, found, error);
    if (status == MPQ_OK && stopped)
        status = read_unscanned(consumer, items, count, found, error);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

mpq_status mpq_peek_many(struct mpq_consumer *consumer, struct mpq_item *items, uint32_t count,
                         uint32_t *found, struct mpq_error *error)
{
    const mpq_status status = peek_many_guarded(consumer, items, count, found, error);
    if (status == MPQ_OK && mpq_move_enter(consumer, error) == MPQ_OK) {
        (void)mpq_dead_letter_run(consumer);
        mpq_move_exit(consumer);
    }
    return status;
}

/* Discards the ready and delayed items that the scan has found with seqs in [first, end). Also
 * discards the items below `end` that are waiting to be dead-lettered. Items in flight are kept.
 * Returns the number of discarded items. */
static uint64_t discard_scanned(struct mpq_consumer *consumer, uint64_t first, uint64_t end)
{
    uint64_t dropped = mpq_dead_letter_discard(consumer, end);
    for (const struct mpq_entry *entry = mpq_entry_next(consumer, first, false);
         entry != nullptr && entry->seq < end;
         entry = mpq_entry_next(consumer, entry->seq + 1, false))
        if (entry->state == MPQ_ENTRY_READY || entry->state == MPQ_ENTRY_DELAYED) {
            mpq_entry_discard(consumer, entry);
            dropped++;
        }
    mpq_resolve_commit(consumer);
    return dropped;
}

mpq_status mpq_discard_until(struct mpq_consumer *consumer, uint64_t seq, uint64_t *dropped,
                             struct mpq_error *error)
{
    *dropped = 0;
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    status = mpq_process_deadlines(consumer, error);
    for (uint64_t first = 0; status == MPQ_OK && first < seq; first = consumer->read_seq) {
        for (uint32_t i = 0; i < DISCARD_BATCH && consumer->read_seq < seq && status == MPQ_OK;
             i++) {
            status = mpq_scan_ahead(consumer, error);
            if (status != MPQ_CORRUPT)
                continue;
            mpq_defer_error_locked(consumer, error);
            status = MPQ_OK;
        }
        *dropped += discard_scanned(consumer, first, seq);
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
    /* MPQ_CORRUPT and MPQ_AGAIN mean that the next reserve has work to do: it must skip corruption,
     * move items, or get past the put of a dead producer. Leave *ns at 0, so that the caller
     * reserves right away instead of sleeping. */
    if (status == MPQ_CORRUPT || status == MPQ_AGAIN)
        return MPQ_OK;
    if (status != MPQ_EMPTY)
        return status;
    const bool locked = mpq_consumer_lock_if_local(consumer);
    *ns = mpq_timers_next_timeout(consumer);
    if (consumer->isolation.blocking || consumer->isolation.deferred)
        *ns = mpq_min64(*ns, ISOLATION_POLL_NS);
    else if (consumer->ready.count != 0) /* Another thread has made an item ready since the peek. */
        *ns = 0;
    mpq_consumer_unlock_if_local(consumer, locked);
    return MPQ_OK;
}
