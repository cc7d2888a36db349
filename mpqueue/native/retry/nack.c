/* nack.c - End a delivery without resolving the item, with or without a delay.
 *
 * The item stays in its frame and keeps its seq. A delay is stored in the frame's mark.
 *
 * Items that fail together would also be retried together, so one bad item could keep the others
 * from ever finishing. Once they have had MPQ_SEPARATE_ATTEMPTS attempts, such items get different
 * random delays.
 *
 * I1. A nack needs no space in the queue or on the disk.
 * I2. A failed attempt that reaches max_attempts is not followed by a delay, because the item will
 *     be dead-lettered or retried in isolation.
 * I3. If a nack runs out of memory, the item stays in flight and the caller may try again. Some
 *     callers, such as the exit of a `with` block, cannot try again, so the nack is also recorded
 *     as pending, and the next reserve finishes it. */
#include "retry/nack.h"

#include "base/error.h"
#include "shm/wait.h"
#include "ack/ack.h"
#include "ack/attempts.h"
#include "ack/cursor.h"
#include "ack/deliveries.h"
#include "ack/fairness.h"
#include "ack/timer.h"
#include "retry/lease_start.h"

/* Passing this value as a delay means that the queue's backoff determines the delay. */
#define BACKOFF UINT64_MAX

/* Shortens a delay by a random fraction of at most `millionths` / 1,000,000. */
static uint64_t with_jitter(struct mpq_queue *queue, uint64_t ns, uint64_t millionths)
{
    uint32_t random = 0;
    if (millionths != 0 && ns != 0)
        (void)queue->io->random(queue->io, &random, sizeof random);
    /* Delays are below 2^62, so this cannot overflow. */
    return ns -
           (uint64_t)((double)ns * ((double)millionths / MPQ_MILLION) * (random / 4294967296.0));
}

static uint64_t separate_backoff(struct mpq_queue *queue, uint32_t attempts)
{
    return with_jitter(queue, mpq_backoff(queue, attempts),
                       attempts >= MPQ_SEPARATE_ATTEMPTS ? MPQ_MILLION / 2 : 0);
}

uint64_t mpq_expiry_backoff(struct mpq_queue *queue, uint32_t attempts)
{
    const uint64_t limit =
        mpq_min64(mpq_backoff(queue, attempts), mpq_load(queue->control->lease_timeout_ns));
    return attempts >= MPQ_SEPARATE_ATTEMPTS ? with_jitter(queue, limit, MPQ_MILLION / 2) : 0;
}

mpq_status mpq_entry_release(struct mpq_consumer *consumer, struct mpq_entry *entry,
                             enum mpq_nack_cause cause, uint64_t delay_ns, struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const bool count_attempt = cause != MPQ_CAUSE_NONE;
    const bool exhausted = count_attempt && mpq_attempts_exhausted(consumer, entry->attempts);
    if (exhausted)
        delay_ns = 0;
    if (!mpq_make_room(consumer, delay_ns != 0))
        return mpq_fail_memory(consumer, error);
    /* Compute the rank before changing the item's state, because mpq_ready_rank() reads the item's
     * frame and can raise SIGBUS. */
    const uint64_t rank = mpq_ready_rank(consumer, entry);
    if (!count_attempt)
        mpq_attempts_refund(entry);
    /* Decide whether to blame this item for the failure, by setting `attributed` (see
     * ack/attempts.c). The flag matters for an item that has reached max_attempts: with the flag,
     * the item is dead-lettered, and without it, the item is a "suspect" and is retried alone. The
     * flag is set except in two cases:
     * - The last allowed attempt has failed, and another item may have been the cause. The flag
     *   keeps its value, which is true only if this item was alone in flight.
     * - The item is already a suspect, and this delivery does not count as an attempt. The flag is
     *   cleared, so that the item remains a suspect. */
    if (!exhausted || cause != MPQ_CAUSE_UNKNOWN)
        entry->attributed = !entry->uncounted || !mpq_attempts_exhausted(consumer, entry->attempts);
    else if (!entry->attributed)
        /* The item is now a suspect, so restart the isolation period (I6 in isolation.c). */
        consumer->isolation.period_began_ns = 0;
    mpq_fairness_note_return(consumer, entry, count_attempt, delay_ns != 0);
    /* Clear the token so that a late ack of this delivery fails as stale, even if the item has been
     * skipped by then. */
    entry->token = 0;
    entry->nack_pending = false;
    mpq_count_in_flight(consumer, -1, -(int64_t)entry->extent);
    if (MPQ_UNLIKELY(entry->node_index != 0))
        mpq_heap_remove(&consumer->leases, entry);
    if (delay_ns != 0) {
        mpq_delay_begin(consumer, entry, mpq_deadline_after(consumer, delay_ns));
    } else {
        entry->state = MPQ_ENTRY_READY;
        mpq_tree_set(&consumer->ready, entry, rank);
    }
    mpq_entry_store(consumer, entry);
    return MPQ_OK;
}

static mpq_status nack_entry(struct mpq_consumer *consumer, struct mpq_entry *entry,
                             enum mpq_nack_cause cause, uint64_t delay_ns, struct mpq_error *error)
{
    const bool counted = !entry->uncounted;
    if (delay_ns == BACKOFF)
        delay_ns = (cause == MPQ_CAUSE_UNKNOWN
                        ? separate_backoff
                        : mpq_backoff)(consumer->queue, entry->attempts + (uint32_t)!counted);
    const mpq_status status = mpq_entry_release(consumer, entry, cause, delay_ns, error);
    if (status == MPQ_OK && counted)
        mpq_counter_add(consumer->queue->control->nacked_items, 1);
    return status;
}

/* Commits the result of a nack, and wakes a thread that is waiting for items. */
static void finish(struct mpq_consumer *consumer)
{
    struct mpq_control *control = consumer->queue->control;
    mpq_resolve_commit(consumer);
    mpq_cursor_writer_notify(consumer);
    mpq_wake_some(consumer->queue, &control->items_event, &control->items_waiting);
}

bool mpq_separate(struct mpq_consumer *consumer, struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const uint64_t rank = mpq_tree_rank(&consumer->ready, entry);
    if (entry->attributed || rank < MPQ_RANK_INHERITED || rank >= MPQ_RANK_RETRY ||
        entry->attempts < MPQ_SEPARATE_ATTEMPTS || consumer->in_flight == 0 || consumer->peeking ||
        mpq_attempts_limit(consumer) != 0 ||
        !mpq_heap_reserve(consumer->queue->io, &consumer->delays))
        return false;
    const uint64_t delay_ns = separate_backoff(consumer->queue, entry->attempts);
    if (delay_ns == 0)
        return false;
    mpq_tree_remove(&consumer->ready, entry);
    /* Set `attributed`, which blames this item for its last failure, only so that the delay can be
     * saved. The mark in an item's frame header can store a due time only if that flag is set (see
     * mpq_mark_held()). */
    entry->attributed = true;
    mpq_delay_begin(consumer, entry, mpq_deadline_after(consumer, delay_ns));
    mpq_entry_store(consumer, entry);
    finish(consumer);
    return true;
}

static mpq_status leave_pending(struct mpq_consumer *consumer, struct mpq_entry *entry,
                                enum mpq_nack_cause cause, struct mpq_error *error)
{
    entry->nack_pending = true;
    consumer->has_pending_nacks = true;
    if (cause == MPQ_CAUSE_NONE) {
        mpq_attempts_refund(entry);
        mpq_entry_store(consumer, entry);
    }
    return mpq_fail(error, MPQ_MEMORY,
                    "%s: out of memory while returning item %llu to the queue; free memory and "
                    "try again, or the next reserve will return it without the requested delay",
                    consumer->queue->path, (unsigned long long)entry->seq);
}

mpq_status mpq_finish_pending_nacks(struct mpq_consumer *consumer, struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const uint64_t in_flight = consumer->in_flight;
    mpq_status status = MPQ_OK;
    for (struct mpq_entry *entry = mpq_entry_next(consumer, 0, true);
         entry != nullptr && status == MPQ_OK;
         entry = mpq_entry_next(consumer, entry->seq + 1, true))
        if (entry->state == MPQ_ENTRY_IN_FLIGHT && entry->nack_pending)
            status = entry->uncounted
                         ? nack_entry(consumer, entry, MPQ_CAUSE_NONE, 0, error)
                         : nack_entry(consumer, entry, MPQ_CAUSE_UNKNOWN, BACKOFF, error);
    consumer->has_pending_nacks = status != MPQ_OK;
    if (consumer->in_flight != in_flight)
        finish(consumer);
    return status;
}

static mpq_status nack(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                       enum mpq_nack_cause cause, uint64_t delay_ns, uint64_t *loop_seq,
                       struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    /* Read the durability policy while holding the mutex, which keeps a concurrent close from
     * unmapping the shared memory. */
    const bool sync = delay_ns != 0 && delay_ns != BACKOFF && mpq_ack_needs_sync(consumer);
    struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    if (mpq_delivery_resume(consumer, entry, seq, token)) {
        status = nack_entry(consumer, entry, cause, delay_ns, error);
        if (status == MPQ_MEMORY)
            status = leave_pending(consumer, entry, cause, error);
        /* Demote an item that keeps failing, unless the caller (such as a worker pool) schedules
         * its own retries. */
        if (cause == MPQ_CAUSE_ITEM && !consumer->supervised)
            mpq_fairness_demote(consumer, entry);
        if (loop_seq != nullptr && status == MPQ_OK)
            *loop_seq = mpq_fairness_note_release(consumer, entry);
        finish(consumer);
    } else {
        status = mpq_fail_stale(consumer, seq, mpq_entry_is_acked(entry, seq, token), error);
    }
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    /* The nack has succeeded even if the sync fails. At worst, the item is delivered early after a
     * power cut. The next ack reports the sync error. */
    if (status == MPQ_OK && sync)
        (void)!mpq_consumer_sync(consumer, nullptr);
    return status;
}

mpq_status mpq_nack(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                    struct mpq_error *error)
{
    return nack(consumer, seq, token, MPQ_CAUSE_ITEM, 0, nullptr, error);
}

mpq_status mpq_unreserve(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                         struct mpq_error *error)
{
    return nack(consumer, seq, token, MPQ_CAUSE_NONE, 0, nullptr, error);
}

mpq_status mpq_release(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                       uint64_t *loop_seq, struct mpq_error *error)
{
    return nack(consumer, seq, token, MPQ_CAUSE_NONE, 0, loop_seq, error);
}

mpq_status mpq_abandon(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                       enum mpq_nack_cause cause, struct mpq_error *error)
{
    return nack(consumer, seq, token, cause, cause != MPQ_CAUSE_NONE ? BACKOFF : 0, nullptr, error);
}

mpq_status mpq_nack_delayed(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                            bool count_attempt, uint64_t delay_ns, struct mpq_error *error)
{
    return nack(consumer, seq, token, count_attempt ? MPQ_CAUSE_ITEM : MPQ_CAUSE_NONE,
                mpq_min64(delay_ns, BACKOFF - 1), nullptr, error);
}

mpq_status mpq_rewind(struct mpq_consumer *consumer, uint64_t *items, uint64_t *bytes,
                      uint32_t *most_attempts, struct mpq_error *error)
{
    *items = *bytes = *most_attempts = 0;
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    for (struct mpq_entry *entry = mpq_delivery_next(consumer, 0); entry != nullptr;
         entry = mpq_delivery_next(consumer, entry->seq + 1))
        if (entry->state != MPQ_ENTRY_IN_FLIGHT) {
            /* This delivery's lease has already expired. Clear its token so that a late ack fails
             * as stale. */
            entry->token = 0;
        } else if (!entry->prefetched) {
            /* A rewound item is redelivered at once for its first MPQ_BUSY_LOOP_ATTEMPTS attempts.
             * After that, the backoff applies, starting from its first step. The early attempts are
             * subtracted because a retry loop can use them all up during a brief outage. If the
             * backoff counted them, the item would go straight from no delay to the longest one. */
            const uint64_t delay_ns =
                entry->attempts > MPQ_BUSY_LOOP_ATTEMPTS
                    ? mpq_backoff(consumer->queue, entry->attempts - MPQ_BUSY_LOOP_ATTEMPTS)
                    : 0;
            status = nack_entry(consumer, entry, MPQ_CAUSE_UNKNOWN, delay_ns, error);
            if (status != MPQ_OK)
                break;
            *most_attempts = (uint32_t)mpq_max64(*most_attempts, entry->attempts);
            ++*items;
            *bytes += entry->extent;
        }
    if (status == MPQ_OK)
        consumer->expired_seq = 0;
    if (*items != 0)
        finish(consumer);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

uint64_t mpq_backoff(struct mpq_queue *queue, uint32_t attempts)
{
    struct mpq_control *control = queue->control;
    const uint32_t steps = (uint32_t)mpq_min64(mpq_load(control->backoff_count), MPQ_BACKOFF_MAX);
    if (steps == 0)
        return 0;
    const uint64_t step = attempts == 0 ? 0 : mpq_min64(attempts, steps) - 1;
    return with_jitter(queue, mpq_load(control->backoff_ns[step]),
                       mpq_min64(mpq_load(control->backoff_jitter), MPQ_MILLION));
}
