/* ack.c - Resolve items in any order.
 *
 * Delivery is at least once: a delivered item stays in the queue until it is acked, so if the
 * consumer dies, the next one receives its unacked items.
 *
 * An item is resolved when it is acked, skipped or lost, or when it turns out to be a gap (a put
 * that never finished). The ack window is a bitmap of resolved sequence numbers, and the window
 * start is the first number that it covers. ack/inflight.h defines the other terms.
 *
 * The consumer collects changes to the window and to the totals of resolved items in
 * consumer->record. The control file has two copies of that record, of which one is active. A
 * commit writes the inactive copy and then makes it active.
 *
 * I1. Switching the active copy is the only commit point. The record contains the window start, the
 *     totals and the most recently modified word of the ack window. That word is copied to the
 *     window after the commit. A new consumer repeats the copy, in case the previous consumer died
 *     between the two steps.
 * I2. Each word of the ack window holds 32 ack bits and a tag, which identifies their sequence
 *     numbers. The word's bitwise complement is stored next to it as a check. If the tag or the
 *     complement does not match, the items count as not acked and are redelivered.
 * I3. The queue depth (claimed items minus resolved items) is exact after every commit.
 *
 * The Spin model is tests/models/spin/cursor.pml. */
#include "ack/ack.h"

#include "base/error.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "shm/wait.h"
#include "ack/attempts.h"
#include "ack/cursor.h"
#include "ack/failure_history.h"
#include "ack/inflight.h"
#include "ack/timer.h"
#include "ack/window.h"

MPQ_INLINE void write_record(struct mpq_consumer *consumer)
{
    struct mpq_queue *queue = consumer->queue;
    if (MPQ_UNLIKELY(mpq_progress_undone(queue)))
        return;
    mpq_consumer_record_write(queue->control, &consumer->record);
    mpq_progress_remember(queue);
    if (consumer->record_open) {
        struct mpq_window_word *word = &queue->window[consumer->record.word_index];
        mpq_store(word->value, consumer->record.word_value);
        mpq_store(word->complement, ~consumer->record.word_value);
        consumer->cursor_dirty = true;
    }
    consumer->record_open = false;
}

void mpq_resolve_commit(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_queue *queue = consumer->queue;
    struct mpq_control *control = queue->control;
    /* Advancing the ack window past an unresolved item can fail, for example if memory runs out.
     * That is harmless here: the window then still starts at that item, and the next commit tries
     * again. */
    (void)mpq_window_advance(consumer, 0, nullptr);
    if (!consumer->record_open && !consumer->record_changed)
        return;
    write_record(consumer);
    consumer->record_changed = false;
    if (mpq_load(control->capacity) != 0 || mpq_load(control->max_bytes) != 0) {
        /* Make the commit visible before mpq_wake_next() checks for waiting producers. Otherwise a
         * producer could miss both the freed space and the wakeup. */
        atomic_thread_fence(memory_order_seq_cst);
        /* The free space may be reserved for a large put that has waited for a long time, so that
         * smaller puts cannot take the space. In that case, wake every waiting producer. Waking
         * only the next one could leave the large put asleep. */
        if (mpq_load(control->priority_enforced) != 0)
            mpq_wake(queue, &control->space_event, &control->space_waiting);
        else
            mpq_wake_next(queue, &control->space_event, &control->space_waiting);
    }
    if (consumer->isolation.blocking || consumer->isolation.deferred || mpq_drained(consumer))
        mpq_wake(queue, &control->items_event, &control->items_waiting);
    mpq_cursor_writer_notify(consumer);
}

mpq_status mpq_window_make_room(struct mpq_consumer *consumer, uint64_t seq,
                                struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    if (MPQ_LIKELY(mpq_in_window(consumer, seq)))
        return MPQ_OK;
    const mpq_status status = mpq_window_advance(consumer, seq, error);
    mpq_resolve_commit(consumer);
    return status;
}

static void set_window_bit(struct mpq_consumer *consumer, uint64_t seq)
{
    struct mpq_queue *queue = consumer->queue;
    struct mpq_consumer_snapshot *record = &consumer->record;
    const uint64_t tag = (seq >> 5) << 32;
    if (!consumer->record_open) {
        const struct mpq_window_word *word = mpq_window_word_at(queue, seq);
        uint64_t value = mpq_load(word->value);
        if (value != ~mpq_load(word->complement) || (value & ~0xFFFFFFFFULL) != tag)
            value = tag;
        record->word_index = mpq_window_index(queue, seq) >> 5;
        record->word_value = value;
        consumer->record_open = true;
    }
    record->word_value |= 1ULL << (seq & 31);
}

/* Sets an item's in-memory state to MPQ_ENTRY_RESOLVED, and removes the item from the indexes and
 * counters that track it. This is needed only for an item that has a mark, is in a tree or heap, or
 * is being moved. The caller updates the queue's totals. */
MPQ_NOINLINE static void resolve_entry_slow(struct mpq_consumer *consumer, struct mpq_entry *entry)
{
    const enum mpq_entry_state before = entry->state;
    if (before == MPQ_ENTRY_DELAYED) {
        mpq_delay_end(consumer, entry, MPQ_ENTRY_RESOLVED);
        return;
    }
    if (before == MPQ_ENTRY_MOVING)
        mpq_count_moving(consumer, -1);
    if (entry->node_index != 0 && before == MPQ_ENTRY_READY)
        mpq_tree_remove(&consumer->ready, entry);
    else if (entry->node_index != 0)
        mpq_heap_remove(&consumer->leases, entry);
    entry->state = MPQ_ENTRY_RESOLVED;
    if (entry->held)
        mpq_held_update(consumer, entry, before);
}

MPQ_NOINLINE static void resolve_mark(struct mpq_consumer *consumer, const struct mpq_entry *entry)
{
    /* Resolving a held item overwrites the attempt count in its frame header. The count is
     * therefore backed up first, so that it can be restored if the consumer dies before the commit.
     * All held items share one backup field (I2 in attempts.c), and the previously resolved item
     * needs its backup until its ack is committed. Commit any pending changes now, before this
     * item's backup replaces that one.
     *
     * write_record() commits without waking waiting producers. It leaves record_changed set, so the
     * next mpq_resolve_commit() wakes them. */
    if (entry->held && consumer->record_changed)
        write_record(consumer);
    mpq_attempts_save(consumer, entry);
    mpq_held_write_resolved(consumer, entry->position);
}

void mpq_resolve(struct mpq_consumer *consumer, uint64_t seq, uint64_t bytes,
                 enum mpq_resolve_kind kind)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_consumer_snapshot *record = &consumer->record;
    /* One commit can update only one word of the ack window, which covers 32 items. If the pending
     * acks are in a different word from item `seq`, commit them first. */
    if (consumer->record_open && (uint32_t)(seq >> 5) != record->word_value >> 32) {
        write_record(consumer);
        /* write_record() does not wake the producers that are waiting for space. Set record_changed
         * so that the next mpq_resolve_commit() wakes them instead of returning early. */
        consumer->record_changed = true;
    }
    struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    const bool found = entry->seq == seq;
    /* Marking the item as resolved writes to its mapped file, which can raise SIGBUS and abort this
     * function. Write the mark first, so that an aborted call does not count the item in the totals
     * of resolved items. */
    if (found && MPQ_UNLIKELY(entry->marked))
        resolve_mark(consumer, entry);
    if (MPQ_LIKELY(seq >= record->window_start))
        set_window_bit(consumer, seq);
    struct mpq_totals *totals = &record->totals;
    totals->resolved_items++;
    totals->resolved_bytes += bytes;
    switch (kind) {
    case MPQ_RESOLVE_ACK: totals->acked_items++; break;
    case MPQ_RESOLVE_GAP: totals->gap_items++; break;
    case MPQ_RESOLVE_SKIP: totals->skipped_items++; break;
    case MPQ_RESOLVE_LOST:
        totals->lost_items++;
        totals->lost_bytes += bytes;
        break;
    }
    if (found) {
        if (kind != MPQ_RESOLVE_ACK)
            entry->token = 0;
        if (MPQ_LIKELY(entry->state == MPQ_ENTRY_IN_FLIGHT))
            mpq_count_in_flight(consumer, -1, -(int64_t)entry->extent);
        if (MPQ_UNLIKELY(entry->marked || entry->node_index != 0 ||
                         entry->state == MPQ_ENTRY_MOVING))
            resolve_entry_slow(consumer, entry);
        entry->state = MPQ_ENTRY_RESOLVED;
    }
    if (MPQ_UNLIKELY(consumer->failures != nullptr))
        mpq_failure_remove(consumer, seq);
}

/* ---- public operations */

mpq_status mpq_fail_stale(struct mpq_consumer *consumer, uint64_t seq, bool acked,
                          struct mpq_error *error)
{
    if (acked)
        return mpq_fail(error, MPQ_STALE,
                        "%s: item %llu was already acked, so it cannot be nacked, dead-lettered "
                        "or given a longer lease; this item was not changed",
                        consumer->queue->path, (unsigned long long)seq);
    return mpq_fail(
        error, MPQ_STALE,
        "%s: this delivery of item %llu is stale because the item was nacked, released or "
        "dead-lettered, or was redelivered or moved after its lease expired; this item was not "
        "changed. Use the newer delivery, if there is one",
        consumer->queue->path, (unsigned long long)seq);
}

/* Acks one delivery. The caller must call mpq_resolve_commit() afterward. Returns MPQ_OK, also for
 * a repeated ack, or MPQ_STALE if the delivery ended in another way, such as a nack.
 *
 * The entry of a resolved item, which holds its token, is eventually reused or freed. A repeated
 * ack after that point also returns MPQ_STALE. */
static mpq_status resolve_one(struct mpq_consumer *consumer, uint64_t seq, uint64_t token)
{
    struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    if (entry->seq != seq || entry->token != (uint32_t)token)
        return MPQ_STALE;
    /* Acks are idempotent. */
    if (entry->state == MPQ_ENTRY_RESOLVED)
        return MPQ_OK;
    if (!mpq_token_is_valid(entry, seq, token))
        return MPQ_STALE;
    mpq_resolve(consumer, seq, entry->extent, MPQ_RESOLVE_ACK);
    return MPQ_OK;
}

/* The fast path of mpq_ack_many(). Acks the items of `seqs` in order, stops at the first that does
 * not qualify, and returns the number acked. An item qualifies if all of these hold:
 * - It is in flight, and its token matches.
 * - It has neither a lease nor a mark.
 * - Its ack bit is in the ack window word that is being modified (consumer->record.word_value).
 *
 * An ack must also delete the item's failure history (see failure_history.c), which the fast path
 * does not do. The fast path therefore acks nothing once this consumer has recorded a failure of
 * any item. */
static uint32_t ack_same_word(struct mpq_consumer *consumer, const uint64_t *seqs,
                              const uint64_t *tokens, uint32_t count)
{
    struct mpq_consumer_snapshot *record = &consumer->record;
    if (!consumer->record_open || consumer->failures != nullptr)
        return 0;
    uint64_t word = record->word_value, bytes = 0;
    uint32_t done = 0;
    for (; done < count && (uint32_t)(seqs[done] >> 5) == word >> 32; done++) {
        struct mpq_entry *entry = mpq_window_entry(consumer, seqs[done]);
        if (entry->seq != seqs[done] || entry->token != (uint32_t)tokens[done] ||
            entry->state != MPQ_ENTRY_IN_FLIGHT || entry->node_index != 0 || entry->marked)
            break;
        entry->state = MPQ_ENTRY_RESOLVED;
        word |= 1ULL << (seqs[done] & 31);
        bytes += entry->extent;
    }
    record->word_value = word;
    record->totals.resolved_items += done;
    record->totals.acked_items += done;
    record->totals.resolved_bytes += bytes;
    mpq_count_in_flight(consumer, -(int64_t)done, -(int64_t)bytes);
    return done;
}

/* Acks every delivery that is not stale. Counts the stale ones in *bad, and flags them in `stale`
 * unless it is NULL. Returns the seq of the first stale one, or 0 if there is none. */
MPQ_NOINLINE static uint64_t resolve_many(struct mpq_consumer *consumer, const uint64_t *seqs,
                                          const uint64_t *tokens, uint32_t count, uint32_t *bad,
                                          bool *stale)
{
    uint64_t first_bad = 0;
    for (uint32_t i = 0; i < count; i++) {
        if (resolve_one(consumer, seqs[i], tokens[i]) != MPQ_OK) {
            if ((*bad)++ == 0)
                first_bad = seqs[i];
            if (stale != nullptr)
                stale[i] = true;
        }
        i += ack_same_word(consumer, seqs + i + 1, tokens + i + 1, count - i - 1);
    }
    return first_bad;
}

mpq_status mpq_ack(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                   struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    status = resolve_one(consumer, seq, token);
    mpq_resolve_commit(consumer);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status == MPQ_STALE ? mpq_fail_stale(consumer, seq, false, error) : status;
}

mpq_status mpq_ack_many(struct mpq_consumer *consumer, const uint64_t *seqs, const uint64_t *tokens,
                        uint32_t count, bool *stale, struct mpq_error *error)
{
    uint32_t bad = 0;
    if (stale != nullptr)
        memset(stale, 0, count * sizeof *stale);
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    const uint64_t first_bad = resolve_many(consumer, seqs, tokens, count, &bad, stale);
    mpq_resolve_commit(consumer);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return bad != 0 ? mpq_fail_stale(consumer, first_bad, false, error) : MPQ_OK;
}

bool mpq_ack_needs_sync(struct mpq_consumer *consumer)
{
    return mpq_load(consumer->queue->control->durability) == MPQ_DURABILITY_SYNC;
}

bool mpq_is_in_flight(struct mpq_consumer *consumer, uint64_t seq, uint64_t token)
{
    const bool locked = mpq_consumer_lock_if_local(consumer);
    const bool in_flight = mpq_token_is_valid(mpq_entry_of(consumer, seq), seq, token);
    mpq_consumer_unlock_if_local(consumer, locked);
    return in_flight;
}

bool mpq_delivery_is_acked(struct mpq_consumer *consumer, uint64_t seq, uint64_t token)
{
    const bool locked = mpq_consumer_lock_if_local(consumer);
    /* For a delivery that has already ended, resolve_one() changes nothing. It only reports whether
     * the delivery ended with an ack. */
    const bool acked = locked && !mpq_token_is_valid(mpq_entry_of(consumer, seq), seq, token) &&
                       resolve_one(consumer, seq, token) == MPQ_OK;
    mpq_consumer_unlock_if_local(consumer, locked);
    return acked;
}

bool mpq_any_in_flight(struct mpq_consumer *consumer)
{
    const bool locked = mpq_consumer_lock_if_local(consumer);
    const bool any = consumer->in_flight != 0;
    mpq_consumer_unlock_if_local(consumer, locked);
    return any;
}

mpq_status mpq_refund_attempt(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                              struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    if (mpq_token_is_valid(entry, seq, token)) {
        mpq_attempts_refund(entry);
        mpq_entry_store(consumer, entry);
    } else {
        status = MPQ_STALE;
    }
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status == MPQ_STALE ? mpq_fail_stale(consumer, seq, false, error) : status;
}
