/* reserve.c - Deliver the next ready item.
 *
 * The item comes from the ready tree or, if that is empty, from the scan. ack/fairness.c describes
 * the exceptions. A run is a series of equally sized items that are adjacent in one segment.
 *
 * I1. The header and body checksums are verified before an item is delivered.
 * I2. The attempt is stored (see ack/attempts.c) before the item is delivered, unless the
 *     consumer has called mpq_supervise(). */
#include <string.h>

#include "base/error.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "shm/member.h"
#include "shm/wait.h"
#include "ack/ack.h"
#include "ack/attempts.h"
#include "ack/corruption.h"
#include "ack/cursor.h"
#include "ack/deliveries.h"
#include "ack/inflight.h"
#include "ack/fairness.h"
#include "ack/reread.h"
#include "ack/timer.h"
#include "ack/window.h"
#include "retry/compaction.h"
#include "retry/dead_letter.h"
#include "retry/isolation.h"
#include "retry/lease.h"
#include "retry/lease_start.h"
#include "retry/nack.h"
#include "consumer/copies.h"
#include "consumer/notify_fd.h"
#include "consumer/reserve_fast.h"
#include "consumer/reserve_wait.h"
#include "consumer/ordered_scan.h"

static void deliver(struct mpq_consumer *consumer, struct mpq_entry *entry, struct mpq_item *item)
{
    struct mpq_control *control = consumer->queue->control;
    /* Each delivery gets a number, its token. Skip 0 when the counter wraps around, because a token
     * of 0 marks a delivery that has ended. */
    consumer->next_token += consumer->next_token == UINT32_MAX;
    entry->token = ++consumer->next_token;
    entry->state = MPQ_ENTRY_IN_FLIGHT;
    entry->prefetched = false;
    entry->nack_pending = false;
    item->token = entry->token;
    item->attempts = (uint32_t)mpq_min64(entry->attempts + 1u, UINT16_MAX);
    mpq_deliveries_add(consumer, entry->seq, 1, entry->extent);
    mpq_counter_add(control->delivered_items, 1);
    if (MPQ_UNLIKELY(item->attempts > 1)) {
        mpq_counter_add(control->redelivered_items, 1);
        mpq_fairness_note_redelivery(consumer, item->attempts);
    }
    if (mpq_has_leases(consumer))
        mpq_lease_begin(consumer, entry);
    entry->uncounted = true;
    if (!consumer->supervised)
        mpq_attempts_increment(consumer, entry);
    else
        mpq_attempts_defer(consumer);
    if (MPQ_UNLIKELY(entry->seq == consumer->isolation.seq))
        /* This item is being retried alone, so keep the fast path from delivering others. */
        consumer->sole_seq = entry->seq;
    mpq_scan_publish(consumer);
    consumer->idle_waits = 0;
    consumer->compacted = 0;
}

/* Reads and verifies an item from the ready tree. If it is corrupt, returns MPQ_CORRUPT and, except
 * during a peek, resolves the item as lost. */
static mpq_status read_ready(struct mpq_consumer *consumer, struct mpq_entry *entry,
                             struct mpq_scan_result *out, struct mpq_error *error)
{
    mpq_status status = mpq_entry_read_frame(consumer, entry, out, error);
    if (status != MPQ_CORRUPT)
        return status;
    if (consumer->peeking)
        return mpq_fail_peek_corrupt(consumer->queue, error);
    return mpq_entry_record_loss(consumer, entry, error);
}

/* Returns true if some items in `range` cannot be read yet, because a put is still being written or
 * flushed. */
static bool is_incomplete(const struct mpq_consumer *consumer, const struct mpq_range *range)
{
    const struct mpq_queue *queue = consumer->queue;
    const bool unflushed = consumer->read_position >= consumer->limit &&
                           consumer->read_position < mpq_tail_position(queue->control) &&
                           mpq_load(queue->control->poison_errno) == 0;
    return consumer->read_seq < range->end && (consumer->blocked_on_claim || unflushed);
}

/* Returns the first demoted item (one that was placed behind the others, see ack/fairness.c).
 * Returns NULL if there is none, or if that item was demoted during the current drain().
 *
 * This function also restarts the count of the items that have overtaken the demoted items, because
 * the demoted items are now getting their turn. A later drain() delivers demoted items first only
 * once that count is high again (I7 in ack/fairness.c). */
static struct mpq_entry *first_retry_in_pass(struct mpq_consumer *consumer)
{
    struct mpq_entry *entry;
    do
        entry = mpq_tree_search(&consumer->ready, MPQ_RANK_INHERITED);
    while (entry != nullptr && mpq_separate(consumer, entry));
    mpq_fairness_restart_wait(consumer);
    if (entry == nullptr || mpq_tree_rank(&consumer->ready, entry) >= consumer->fairness.pass_end)
        return nullptr;
    return entry;
}

/* Finds the next ready item in a range of seqs, and sets range->next to the value that the next
 * call should pass as range->first. Two kinds of item normally come last: those that were demoted
 * after repeated failures or postponements (see I7 in ack/fairness.c), and those that were deferred
 * so that an item can be retried alone (see retry/isolation.c). */
static mpq_status next_in_range(struct mpq_consumer *consumer, struct mpq_range *range,
                                struct mpq_scan_result *out, struct mpq_error *error)
{
    mpq_status status = mpq_copies_due(consumer) ? mpq_copies_scan(consumer, error) : MPQ_OK;
    if (status != MPQ_OK)
        return status;
    if (range->first == 0)
        mpq_fairness_begin_pass(consumer);
    struct mpq_entry *entry = mpq_tree_search(&consumer->ready, range->first);
    if (entry != nullptr && mpq_tree_rank(&consumer->ready, entry) < range->end) {
        range->next = mpq_tree_rank(&consumer->ready, entry) + 1;
        return read_ready(consumer, entry, out, error);
    }
    status = mpq_scan_next(consumer, out, error);
    if (status == MPQ_OK && out->frame.header.seq < range->end) {
        const uint64_t seq = out->frame.header.seq, turn = consumer->fairness.pass_turn_seq;
        if (turn != 0 && seq >= turn && (entry = first_retry_in_pass(consumer)) != nullptr) {
            range->next = seq;
            return read_ready(consumer, entry, out, error);
        }
        consumer->fairness.pass_turn_seq = 0;
        range->next = seq + 1;
        return MPQ_OK;
    }
    if (status != MPQ_OK && status != MPQ_EMPTY)
        return status;
    if (is_incomplete(consumer, range))
        return MPQ_EMPTY;
    if ((entry = first_retry_in_pass(consumer)) == nullptr)
        entry = mpq_tree_search(&consumer->ready, MPQ_RANK_DEFERRED);
    if (entry == nullptr || mpq_isolation_withholds(consumer, entry))
        return MPQ_EMPTY;
    range->next = range->end;
    return read_ready(consumer, entry, out, error);
}

static inline bool scan_is_next(const struct mpq_consumer *consumer)
{
    return consumer->ready.count == 0 ||
           mpq_scan_goes_first(consumer, mpq_tree_min(&consumer->ready));
}

static inline mpq_status next_known(struct mpq_consumer *consumer, struct mpq_scan_result *out,
                                    struct mpq_error *error)
{
    if (MPQ_LIKELY(scan_is_next(consumer))) {
        const mpq_status status = mpq_scan_next(consumer, out, error);
        if (MPQ_LIKELY(consumer->ready.count == 0))
            return status;
        if (status != MPQ_EMPTY) {
            mpq_scan_keep_turn(consumer);
            return status;
        }
    }
    if (MPQ_UNLIKELY(mpq_tree_min(&consumer->ready) >= MPQ_RANK_INHERITED)) {
        while (consumer->ready.count != 0 &&
               mpq_separate(consumer, mpq_tree_first(&consumer->ready)))
            ;
        if (!mpq_has_deliverable(consumer))
            return mpq_scan_next(consumer, out, error);
    }
    return read_ready(consumer, mpq_tree_first(&consumer->ready), out, error);
}

static inline mpq_status next_candidate(struct mpq_consumer *consumer, struct mpq_range *range,
                                        struct mpq_scan_result *out, struct mpq_error *error)
{
    if (range != nullptr)
        return next_in_range(consumer, range, out, error);
    mpq_status status = next_known(consumer, out, error);
    if (status != MPQ_OK || !mpq_copies_unread(consumer) || !mpq_copies_may_tie(consumer, out))
        return status;
    status = mpq_copies_scan(consumer, error);
    /* mpq_copies_scan() reads ahead to find the delayed items that compaction copied to the tail,
     * and may run into corruption there. A reserve would not have to read that far if the next item
     * is already known and no unread copy can precede it. The reserve would deliver that item and
     * report the corruption later. A peek must match the next reserve, so return the item instead
     * of the error. */
    if (status == MPQ_CORRUPT && consumer->peeking && next_known(consumer, out, error) == MPQ_OK &&
        !mpq_copies_may_tie(consumer, out))
        return MPQ_OK;
    return status == MPQ_OK ? next_known(consumer, out, error) : status;
}

/* Like next_candidate(), but applies max_attempts. An item that has reached the limit is scheduled
 * to be moved to the dead-letter queue, unless it must be retried alone first.
 *
 * Returns MPQ_AGAIN after scheduling a move, so that the caller performs the move. If `defer_moves`
 * is true, the move is left for later and the search continues with the next item. Returns
 * MPQ_EMPTY if no item is ready, or if delivery is paused to retry an item alone. */
static mpq_status next_with_attempts_left(struct mpq_consumer *consumer, struct mpq_range *range,
                                          bool defer_moves, struct mpq_scan_result *out,
                                          struct mpq_error *error)
{
    struct mpq_isolation *isolation = &consumer->isolation;
    mpq_isolation_set_blocking(consumer, mpq_isolation_blocks(consumer));
    if (isolation->blocking)
        return MPQ_EMPTY;
    isolation->waiting_seq = 0;
    for (;;) {
        mpq_status status = next_candidate(consumer, range, out, error);
        if (status != MPQ_OK || (consumer->peeking && !out->attributed) ||
            !(mpq_attempts_exhausted(consumer, out->attempts) ||
              mpq_isolation_excludes(consumer, out)))
            return status;
        struct mpq_entry *entry = mpq_ready_entry(consumer, out);
        if (entry == nullptr)
            return mpq_fail_memory(consumer, error);
        if (!entry->attributed) {
            status = mpq_isolate(consumer, entry, error);
            mpq_isolation_set_blocking(consumer, status == MPQ_EMPTY);
            if (status != MPQ_AGAIN)
                return status;
        } else if (!mpq_dead_letter_schedule(consumer, entry)) {
            return mpq_fail_memory(consumer, error);
        } else if (!defer_moves && mpq_dead_letter_due(consumer)) {
            return MPQ_AGAIN;
        }
    }
}

/* Returns true if compaction should copy more delayed items out of old segments before the consumer
 * delivers `wanted` items. The number of items copied grows with the size of the reserve, so a
 * reserve of 1,000 items first copies about 1,000 items. If every reserve copied the same number, a
 * consumer that makes few, large reserves would free disk space too slowly. */
static inline bool must_compact(const struct mpq_consumer *consumer, uint64_t wanted)
{
    return consumer->compacted < wanted && mpq_compaction_due(consumer);
}

/* Finds the next item to deliver. Returns MPQ_AGAIN if other work must be done first:
 * dead-lettering, compaction, or starting the cursor writer thread. The caller does that work by
 * calling mpq_reserve_wait().
 *
 * For the first item of a batch, `wanted` is the size of the batch. For later items it is 0, which
 * prevents compaction from cutting the batch short. */
static inline mpq_status next_ready(struct mpq_consumer *consumer, struct mpq_range *range,
                                    uint32_t wanted, struct mpq_scan_result *out,
                                    struct mpq_error *error)
{
    if (MPQ_UNLIKELY(mpq_load(consumer->queue->shutdown) == MPQ_SHUTDOWN_IMMEDIATE))
        return MPQ_EMPTY;
    const bool moves_due = mpq_dead_letter_due(consumer);
    const bool overdue = mpq_reserve_take_overdue(consumer);
    const bool defer_moves = (overdue || (moves_due && wanted == 0)) && !consumer->ordered;
    if ((moves_due && !defer_moves) || (!overdue && must_compact(consumer, wanted)))
        return MPQ_AGAIN;
    if (MPQ_UNLIKELY(consumer->writer_retry_ns != 0) && wanted != 0 && !overdue &&
        mpq_cursor_writer_retry_due(consumer))
        return MPQ_AGAIN;
    if (MPQ_LIKELY(mpq_attempts_limit(consumer) == 0 && consumer->isolation.until_ns == 0))
        return next_candidate(consumer, range, out, error);
    return next_with_attempts_left(consumer, range, defer_moves, out, error);
}

/* Processes expired leases and delays, and returns true if there is an error to report in *error.
 * That is either a failure of this processing or an error that an earlier call saved. Reporting a
 * saved error clears it, except during a peek. */
static bool check_pending_slow(struct mpq_consumer *consumer, struct mpq_error *error)
{
    if (mpq_process_deadlines(consumer, error) != MPQ_OK)
        return true;
    if (!consumer->has_pending_error)
        return false;
    if (!consumer->peeking)
        mpq_commit_held_loss(consumer);
    consumer->has_pending_error = consumer->peeking;
    *error = consumer->pending_error;
    return true;
}

static inline bool check_pending(struct mpq_consumer *consumer, struct mpq_error *error)
{
    return MPQ_UNLIKELY(mpq_has_leases(consumer) || consumer->delays.count != 0 ||
                        consumer->isolation.deferred || consumer->has_pending_error ||
                        consumer->has_pending_nacks) &&
           check_pending_slow(consumer, error);
}

static inline void take(struct mpq_consumer *consumer, const struct mpq_scan_result *out,
                        struct mpq_item *item)
{
    const uint64_t seq = out->frame.header.seq;
    struct mpq_entry *entry;
    if (MPQ_UNLIKELY(seq < consumer->read_seq)) {
        entry = mpq_entry_of(consumer, seq);
        mpq_tree_remove(&consumer->ready, entry);
    } else {
        entry = mpq_window_append(consumer, out, MPQ_ENTRY_IN_FLIGHT);
    }
    deliver(consumer, entry, item);
}

/* Reserves the next item without using the fast path. Returns MPQ_EMPTY if no item can be delivered
 * now, and MPQ_TOO_LARGE if the next item's body is larger than `maximum` bytes. If `joining` is
 * true, the item extends a batch, and MPQ_TOO_LARGE can also mean that the batch should end. */
static mpq_status reserve_one(struct mpq_consumer *consumer, struct mpq_range *range,
                              uint32_t wanted, bool joining, struct mpq_item *item,
                              uint64_t maximum, struct mpq_buffer *buffer, struct mpq_error *error)
{
    struct mpq_scan_result out;
    /* Expire leases only at the start of a batch. Otherwise an item's lease could expire while the
     * batch is being filled, and the batch would contain that item twice. Delays are checked for
     * every item, so that newer items do not overtake an item that has become due. */
    if (wanted != 0 ? check_pending(consumer, error)
                    : consumer->delays.count != 0 && mpq_delays_expire(consumer, error) != MPQ_OK)
        return error->status;
    mpq_status status = next_ready(consumer, range, wanted, &out, error);
    if (status != MPQ_OK)
        return status;
    if (out.frame.header.length > maximum || (joining && mpq_fairness_ends_batch(consumer, &out)))
        return MPQ_TOO_LARGE;
    consumer->fairness.batch_has_retry |= out.attempts >= MPQ_SEPARATE_ATTEMPTS;
    mpq_item_from_frame(&out, buffer, item);
    take(consumer, &out, item);
    return MPQ_OK;
}

/* Checks whether the queue's directory was replaced by another queue, and if so returns the result
 * of mpq_check_replaced(). A reserve that waits makes its own check, so this function is needed for
 * consumers that never wait. The check needs a system call, so as long as it finds no replacement,
 * it runs at most once per MPQ_WAIT_INTERVAL_NS. */
static mpq_status poll_path(struct mpq_consumer *consumer, struct mpq_error *error)
{
    const uint64_t now = consumer->queue->io->coarse_ns(consumer->queue->io);
    if (now < consumer->next_path_check_ns)
        return MPQ_OK;
    if (mpq_detect_replacement(consumer->queue))
        return mpq_check_replaced(consumer, error);
    consumer->next_path_check_ns = now + MPQ_WAIT_INTERVAL_NS;
    return MPQ_OK;
}

static mpq_status empty_or_sealed(struct mpq_consumer *consumer, const struct mpq_range *range,
                                  struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    if (!mpq_drained(consumer)) {
        mpq_status status = mpq_check_control(queue, error);
        /* Check whether the queue's directory was replaced. Skip the check in a drain() that has
         * already delivered items, because raising an error there could lose them. For example,
         * list(drain(ack="on_read")) would discard its partial list, whose items are already
         * acked. */
        if (status == MPQ_OK && (range == nullptr || range->first == 0))
            status = poll_path(consumer, error);
        if (status != MPQ_OK)
            return status;
        if (consumer->notify_started)
            mpq_notify_arm(consumer);
        if (must_compact(consumer, 1) || mpq_head_orphaned(consumer, false) ||
            mpq_cursor_writer_retry_due(consumer))
            return MPQ_AGAIN;
        /* Reset the count of compacted items, so that the next reserve may compact more. */
        consumer->compacted = 0;
        return MPQ_EMPTY;
    }
    return mpq_fail(error, MPQ_SEALED, "%s: %s; no more items will arrive", queue->path,
                    mpq_load(queue->shutdown) == MPQ_SHUTDOWN_NONE ? "sealed and drained"
                                                                   : "this handle was shut down");
}

static mpq_status reserve_guarded(struct mpq_consumer *consumer, struct mpq_range *range,
                                  struct mpq_buffer *buffer, struct mpq_item *item,
                                  struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    bool slow = false;
    if (MPQ_UNLIKELY(range != nullptr)) {
        slow = range->first == 0 || consumer->read_seq >= range->end || mpq_copies_unread(consumer);
        range->next = consumer->read_seq + 1;
    }
    if (MPQ_UNLIKELY(slow || !mpq_reserve_fast_one(consumer, buffer, item)))
        status = buffer != nullptr && buffer->needed_bytes != 0 &&
                         buffer->needed_bytes <= buffer->max_bytes
                     ? MPQ_TOO_LARGE
                     : reserve_one(consumer, range, 1, false, item, UINT64_MAX, buffer, error);
    if (status == MPQ_OK && MPQ_UNLIKELY(range != nullptr)) {
        consumer->fairness.pass_seq = item->seq;
        consumer->fairness.pass_failed = false;
    }
    if (status == MPQ_EMPTY && range != nullptr) {
        range->incomplete = is_incomplete(consumer, range);
        range->isolating = consumer->isolation.blocking
                               ? consumer->ready.count != 0 || consumer->read_seq < range->end
                               : mpq_tree_search(&consumer->ready, MPQ_RANK_DEFERRED) != nullptr;
    }
    if (status == MPQ_EMPTY)
        status = empty_or_sealed(consumer, range, error);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

mpq_status mpq_reserve_into(struct mpq_consumer *consumer, struct mpq_range *range,
                            struct mpq_buffer *buffer, struct mpq_item *item,
                            struct mpq_error *error)
{
    struct mpq_error local;
    return reserve_guarded(consumer, range, buffer, item, error != nullptr ? error : &local);
}

static mpq_status reserve_many_guarded(struct mpq_consumer *consumer, struct mpq_buffer *buffer,
                                       struct mpq_item *items, uint32_t count, uint64_t max_bytes,
                                       bool continued, uint32_t *taken, struct mpq_error *error)
{
    *taken = 0;
    volatile uint64_t bytes = 0;
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    /* Check here whether compaction is due, because the fast path does not. */
    const bool compact = must_compact(consumer, count);
    if (!continued)
        consumer->fairness.batch_has_retry = false;
    while (*taken < count) {
        const bool joining = *taken != 0 || continued;
        uint64_t maximum = UINT64_MAX;
        if (max_bytes != 0 && joining) {
            /* The batch has reached max_bytes, so do not add even an empty item. */
            if (bytes >= max_bytes)
                break;
            maximum = max_bytes - bytes;
        }
        struct mpq_item *next = &items[*taken];
        const uint64_t left = max_bytes != 0 ? max_bytes - bytes : UINT64_MAX;
        uint32_t more =
            compact ? 0 : mpq_reserve_fast_many(consumer, buffer, next, count - *taken, left);
        if (more == 0) {
            status = reserve_one(consumer, nullptr, *taken == 0 ? count : 0, joining, next, maximum,
                                 buffer, error);
            if (status != MPQ_OK)
                break;
            more = 1;
        }
        for (uint32_t i = 0; max_bytes != 0 && i < more; i++)
            bytes = bytes + next[i].length;
        *taken += more;
    }
    if (*taken != 0)
        consumer->compacted = 0;
    /* The scan found corruption after some items were reserved. Return those items now, and report
     * the loss on the next call. */
    if (*taken != 0 && status == MPQ_CORRUPT)
        mpq_defer_error_locked(consumer, error);
    if (*taken == 0 && status == MPQ_EMPTY)
        status = empty_or_sealed(consumer, nullptr, error);
    /* The next item does not fit in this batch. Its put may have woken only this thread, so wake
     * another thread to take it. */
    if (*taken == 0 && status == MPQ_TOO_LARGE)
        mpq_reserve_wake_another(consumer);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

mpq_status mpq_reserve_many_into(struct mpq_consumer *consumer, struct mpq_buffer *buffer,
                                 struct mpq_item *items, uint32_t count, uint64_t max_bytes,
                                 bool continued, uint32_t *taken, struct mpq_error *error)
{
    struct mpq_error local;
    const mpq_status status =
        reserve_many_guarded(consumer, buffer, items, count, max_bytes, continued, taken,
                             error != nullptr ? error : &local);
    return *taken != 0 ? MPQ_OK : status; /* Return the reserved items even after a SIGBUS. */
}

/* Reserves the next item and adds it to the run (a series of adjacent items of equal size), then
 * adds as many more as the fast path can. Returns MPQ_INVALID without reserving the next item if it
 * has a different size, is not adjacent or should be retried in another batch. */
static mpq_status extend_run(struct mpq_consumer *consumer, struct mpq_run *run,
                             struct mpq_error *error)
{
    struct mpq_scan_result out;
    if (check_pending(consumer, error))
        return error->status;
    mpq_status status =
        next_ready(consumer, nullptr, run->count == 0 ? run->wanted : 0, &out, error);
    if (MPQ_UNLIKELY(status != MPQ_OK))
        return status;
    const struct mpq_frame *header = &out.frame.header;
    const uint8_t *body = out.segment->base + out.offset + MPQ_FRAME_HEADER + header->ext_length;
    if (header->length != run->length)
        return mpq_fail(error, MPQ_INVALID, "%s: the next item, seq %llu, has %u bytes, not %u",
                        consumer->queue->path, (unsigned long long)header->seq, header->length,
                        run->length);
    if (run->count == 0) {
        consumer->fairness.batch_has_retry = false;
        run->body = body;
        run->seq = header->seq;
        run->stride = out.frame.extent;
        run->segment = out.segment;
        mpq_segment_retain(run->segment);
    } else if (out.segment != run->segment || body != run->body + run->count * run->stride ||
               header->seq != run->seq + run->count || consumer->next_token == UINT32_MAX) {
        /* The caller gets only the first item's address, sequence number and delivery token, so
         * those of the other items must follow consecutively. */
        return MPQ_INVALID;
    } else if (mpq_fairness_ends_batch(consumer, &out)) {
        return MPQ_INVALID;
    }
    consumer->fairness.batch_has_retry |= out.attempts >= MPQ_SEPARATE_ATTEMPTS;
    struct mpq_item item;
    take(consumer, &out, &item);
    if (run->count++ == 0)
        run->token = item.token;
    mpq_reserve_fast_run(consumer, run);
    return MPQ_OK;
}

static mpq_status run_guarded(struct mpq_consumer *consumer, struct mpq_run *run,
                              struct mpq_error *error)
{
    run->count = 0;
    run->segment = nullptr;
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    while (status == MPQ_OK && run->count < run->wanted)
        status = extend_run(consumer, run, error);
    /* The scan found corruption after some items were reserved. Return those items now, and report
     * the loss on the next call. */
    if (run->count != 0 && status == MPQ_CORRUPT)
        mpq_defer_error_locked(consumer, error);
    if (run->count == 0 && status == MPQ_EMPTY)
        status = empty_or_sealed(consumer, nullptr, error);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

mpq_status mpq_reserve_run(struct mpq_consumer *consumer, struct mpq_run *run,
                           struct mpq_error *error)
{
    struct mpq_error local;
    const mpq_status status = run_guarded(consumer, run, error != nullptr ? error : &local);
    return run->count != 0 ? MPQ_OK : status; /* Return the reserved items even after a SIGBUS. */
}

mpq_status mpq_end_seq(struct mpq_consumer *consumer, uint64_t *seq, struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    *seq = mpq_tail_read(consumer->queue->control).next_seq;
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

mpq_status mpq_set_unfinished(struct mpq_consumer *consumer, uint64_t count,
                              struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    /* Memory ordering (unfinished items): this release pairs with the acquire in queue/stats.c. */
    atomic_store_explicit(&consumer->queue->control->unfinished_items, count, memory_order_release);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

mpq_status mpq_set_exempt(struct mpq_consumer *consumer, uint64_t count, struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    struct mpq_control *control = consumer->queue->control;
    mpq_store(control->exempt_items, count);
    /* As in mpq_resolve_commit(), a producer must not miss both the new value and the wakeup. */
    atomic_thread_fence(memory_order_seq_cst);
    mpq_wake(consumer->queue, &control->space_event, &control->space_waiting);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

mpq_status mpq_consumer_at_end(struct mpq_consumer *consumer, bool *at_end, struct mpq_error *error)
{
    *at_end = false;
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    *at_end = mpq_input_closed(consumer->queue) && mpq_nothing_pending(consumer);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

static mpq_status peek_guarded(struct mpq_consumer *consumer, struct mpq_item *item,
                               struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    struct mpq_scan_result out;
    consumer->peeking = true;
    if (check_pending(consumer, error))
        status = error->status;
    else
        status = next_ready(consumer, nullptr, 1, &out, error);
    consumer->peeking = false;
    if (status != MPQ_EMPTY)
        mpq_reserve_wake_another(consumer);
    if (status == MPQ_OK) {
        memset(item, 0, sizeof *item);
        mpq_item_from_frame(&out, nullptr, item);
    } else if (status == MPQ_EMPTY) {
        status = empty_or_sealed(consumer, nullptr, error);
    }
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

mpq_status mpq_consumer_peek(struct mpq_consumer *consumer, struct mpq_item *item,
                             struct mpq_error *error)
{
    struct mpq_error local;
    return peek_guarded(consumer, item, error != nullptr ? error : &local);
}
