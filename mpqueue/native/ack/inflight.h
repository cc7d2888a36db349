/* inflight.h - The consumer's state, with one entry for each scanned item that is not resolved.
 *
 * Terms used in ack/, retry/ and consumer/:
 * - seq: an item's sequence number.
 * - scan: the consumer's single pass through the frames, in seq order.
 * - entry: the consumer's in-memory state of one scanned item.
 * - resolved: finished permanently, that is, acked, skipped, lost or found to be a gap.
 * - ack window: a bitmap that records which seqs in a range are resolved, 32 seqs to a word.
 * - window start: the first seq in the ack window.
 * - held item: an unresolved item below the window start. See held.c.
 * - mark: the state of a held or retried item, stored in its frame. See log/mark.h.
 * - detached segment: a segment below the window start that remains because it has held items.
 * - consumer record: the window start and the totals, as committed to the control file. See ack.c.
 * - attributed attempt: an attempt whose failure cannot be the fault of another item. See
 *   attempts.c.
 * - suspect: an item that reached max_attempts with an unattributed attempt. See retry/isolation.c.
 * - ordered consumer: a consumer that has called mpq_keep_order(), as the forwarder does.
 * - token: a number that identifies one delivery of an item.
 * - in flight: the state of an item from its delivery until it is settled, returns to the queue or
 *   begins a move.
 * - move: copying an item to the tail or to the dead-letter queue, then acking the original. */
#ifndef MPQ_ACK_INFLIGHT_H
#define MPQ_ACK_INFLIGHT_H

#include <assert.h>
#include <pthread.h>

#include "base/descriptor.h"
#include "shm/control.h"
#include "shm/file_lock.h"
#include "shm/handle.h"
#include "shm/progress.h"
#include "shm/sigbus.h"
#include "ack/entry.h"
#include "ack/heap.h"
#include "ack/tree.h"
#include "ack/held.h"

/* State for retrying "suspects" alone. A suspect is an item that reached max_attempts through a
 * failure that another item may have caused. See retry/isolation.c. */
struct mpq_isolation {
    uint64_t seq; /* the item most recently delivered to be retried alone, or 0 */
    /* The monotonic time at which delivery stops pausing for a suspect. The pause covers the wait
     * for the items in flight, and then the suspect's retry. */
    uint64_t until_ns;
    /* While the suspect `seq` is in flight, other items that may have caused the same failure are
     * not delivered. This is the monotonic time at which that restriction ends, even if the suspect
     * is still in flight. */
    uint64_t exclusion_end_ns;
    /* After a failure of several items at once, suspects are retried alone only for a limited
     * period. This is when that period began, or 0. */
    uint64_t period_began_ns;
    /* Before a suspect is delivered, the consumer waits for the items in flight to finish. This is
     * the monotonic time at which it stops waiting, or 0 if no wait has begun. */
    uint64_t wait_end_ns;
    uint64_t waiting_seq; /* the suspect that is waiting for the items in flight, or 0 */
    /* Before a suspect is retried alone, the consumer waits for the items in flight to finish. If
     * that wait times out, these fields identify the oldest delivery that is still in flight, so
     * that later suspects do not wait for the same delivery again. Both fields are 0 until a wait
     * has timed out. */
    uint64_t long_job_seq, long_job_token;
    /* Suspects and other items take turns at being delivered. This is when the suspects' current
     * turn began, or 0. */
    uint64_t turn_began_ns;
    uint64_t next_turn_ns; /* Until this time, other items go before suspects. */
    uint16_t attempts; /* the attempt count of item `seq` before its latest delivery */
    /* True if the ready tree may contain items that isolation has placed behind all other ready
     * items (see MPQ_RANK_DEFERRED). */
    bool deferred;
    /* True once mpq_take_suspect() has returned a suspect for the caller to log. Only one suspect
     * is reported per consumer. */
    bool reported;
    bool blocking; /* The last reserve delivered nothing, because isolation paused delivery. */
};

/* Counters that detect an application that keeps reserving and releasing the same item. See I4 in
 * ack/fairness.c. */
struct mpq_releases {
    /* `seq` is the item whose releases are being counted, or 0. `count` is how often that item has
     * been released. */
    uint64_t seq, count;
    uint64_t others; /* releases of other items since item `seq` was last released */
};

/* Describes the delayed items that were copied to the end of the queue to free their old files. See
 * consumer/copies.c. */
struct mpq_copies {
    uint64_t end; /* Every copy that compaction made is below this log position. */
    /* The lower and upper bound on the due times of the copies that the scan has not reached, in ns
     * since 1970. */
    uint64_t first_due, last_due;
};

/* The state that keeps repeatedly retried items from starving the others. See fairness.c. */
struct mpq_fairness {
    /* Unread items below this sequence number are delivered before the demoted items. */
    uint64_t others_end;
    /* Items that failed at least twice under earlier consumers wait until the unread items below
     * this seq have been delivered. This is the value that control->retry_turn_seq had when this
     * consumer opened. It is 0 if the earlier consumers left no such limit. */
    uint64_t inherited_turn_seq;
    /* This orders the demoted items that earlier consumers left. If it is true, those without a due
     * time are delivered before those with one (I3 in fairness.c). */
    bool undelayed_first;
    /* A countdown of postponements (releases with a delay). A postponement that finds it at 0
     * raises others_end, so that more unread items go first, and restarts the countdown. The first
     * postponement of each item is ignored. */
    uint64_t round_left;
    /* The put time of the oldest item that was unread when the consumer opened, or 0. */
    uint64_t oldest_unread_at;
    /* Increases each time an item gets a rank in the range MPQ_RANK_RETRY. The count is part of
     * that rank, so those items are delivered in the order in which they were demoted. */
    uint64_t retries;
    /* The lowest rank that the current drain() does not deliver. It is the rank of the first item
     * to be demoted after that drain() began, so such items are left for a later drain(). */
    uint64_t pass_end;
    /* Decides whether the current drain() delivers the demoted items (see fairness.c) first or
     * last. They go first if the first unread item has at least this seq, which shows that many
     * items have already overtaken them. They go last otherwise, or if this is 0. */
    uint64_t pass_turn_seq;
    uint64_t next_pass_turn_seq; /* the value of pass_turn_seq for the next drain() */
    uint64_t pass_seq; /* the item that drain() delivered most recently, or 0 */
    bool pass_failed; /* True if the item `pass_seq` has failed since drain() delivered it. */
    /* The latest batch has an item that has failed at least MPQ_SEPARATE_ATTEMPTS times. */
    bool batch_has_retry;
};

struct mpq_consumer {
    struct mpq_queue *queue;
    uint64_t incarnation; /* the unique ID of the queue handle that opened this consumer */
    struct mpq_mutex mutex;
    struct mpq_file_lock role_lock;
    _Atomic bool closed;
    _Atomic uint32_t closing; /* set when a close begins */
    /* Number of threads that are running a requeue, an explicit dead-lettering or a compaction.
     * mpq_consumer_close() waits for them, because a move that copied an item without acking the
     * original would leave a duplicate. */
    _Atomic uint32_t active_moves;
    _Atomic uint32_t close_finished; /* set after the consumer role is released */
    /* The reference count. The code that opened the consumer holds one reference, and each call of
     * mpq_consumer_retain() adds one. */
    _Atomic uint32_t references;

    struct mpq_entry *entries; /* the entries in the ack window, indexed by seq & entry_mask */
    uint64_t entry_mask;
    struct mpq_held held; /* unresolved items that the ack window has moved past */
    struct mpq_tree ready; /* the entries in state MPQ_ENTRY_READY; see fairness.h for the ranks */
    struct mpq_heap leases; /* the in-flight entries that have a lease, by expiry */
    struct mpq_heap delays; /* the entries in state MPQ_ENTRY_DELAYED, by deadline */
    /* When several leases expire together, this is set to the latest of their deadlines. An item
     * whose lease ended by this time is not blamed for the expiry, because the application may have
     * been stuck on one of the other items. See retry/lease.c. */
    uint64_t shared_expiry;
    /* A delivery whose lease has expired can still be acked until its item is redelivered. This is
     * an upper bound on the seqs of such deliveries, or 0 if there are none. */
    uint64_t expired_seq;
    uint64_t highest_expired_seq; /* No item above this seq has ever had a lease expire. */
    /* The seq of the item whose lease expired most recently, until mpq_take_expiry() returns it.
     * Otherwise 0. */
    uint64_t unreported_seq;
    /* A wall-clock time by which previous consumers had stored all their retry delays, or 0 if
     * unknown. timer.c uses it to detect that the clock has since been set back. */
    uint64_t retries_stored_at;
    uint64_t wall_offset; /* wall clock minus monotonic clock; see timer.c */
    uint64_t delays_checked_ns; /* when mpq_delays_expire() last made the due items ready */
    struct mpq_dead_letters *dead_letters; /* NULL until the first attempt to dead-letter an item */
    struct mpq_failures *failures; /* NULL until the first failure is recorded */
    struct mpq_isolation isolation;
    struct mpq_releases releases;
    struct mpq_fairness fairness;
    struct mpq_copies copies;
    /* The seq of the item that was delivered alone, or 0. That is either a suspect in isolation, or
     * an item that began its last allowed attempt with nothing else in flight. A nonzero value
     * disables the fast path of reserve. Delivering another item resets it. */
    uint64_t sole_seq;
    uint32_t next_token;
    /* True if the code that uses this consumer, such as a worker pool's supervisor, counts the
     * attempts itself. See mpq_supervise(). */
    bool supervised;
    /* True if this consumer is closing because of an error. The next consumer then treats the items
     * that were in flight as if this one had crashed. */
    bool failed;
    /* True after mpq_keep_order(). Items are then delivered in seq order, except those that were
     * put with a delay. */
    bool ordered;
    uint32_t supervised_attempts; /* replaces max_attempts if `supervised` is set */
    uint32_t moving; /* entries in state MPQ_ENTRY_MOVING */
    uint64_t compact_after_ns; /* earliest time to retry a failed compaction */
    bool compacting; /* A thread is copying delayed items out of an old segment to free it. */
    /* Limits how long compaction can delay a reserve: a reserve of n items stops compacting once
     * this count reaches n. Each batch of items that compaction moves to the tail adds BATCH_ITEMS
     * (see retry/compaction.c), even if the batch was smaller. The count is reset when a reserve
     * delivers an item or finds none. */
    uint64_t compacted;
    uint64_t in_flight; /* entries in state MPQ_ENTRY_IN_FLIGHT */
    /* Every delivery that can still be acked has a seq in [open_first, open_end). See
     * deliveries.h. */
    uint64_t open_first, open_end;
    uint64_t in_flight_bytes; /* total frame size of the items in flight */

    uint64_t read_position, read_seq; /* location and sequence number of the next unread item */
    uint64_t limit; /* cached position up to which the durability policy allows reading */
    struct mpq_segment *segment; /* reference to the most recently read segment */
    struct mpq_segment *view; /* reference to the newest mapping for zero-copy views */
    struct mpq_consumer_snapshot record;
    /* True if record.word_value has ack bits that are not in shared memory yet. */
    bool record_open;
    /* True if the consumer record (`record`) has a change other than new ack bits, such as a new
     * window start, that must be committed to shared memory. */
    bool record_changed;
    bool blocked_on_claim; /* Reading stopped at an item that its producer is still writing. */
    /* The position at which a waiting reserve found an item that a live producer was still writing,
     * or 0. */
    uint64_t claimed_at;
    /* stall_position is the position of the last unfinished put that blocked delivery. If that put
     * still blocks delivery at the time stall_report_ns, a warning is posted and stall_report_ns
     * becomes UINT64_MAX. */
    uint64_t stall_position, stall_report_ns;
    /* The number of consecutive times that a reserve has waited while the log had new frames that
     * could not be read yet, for example because they were not flushed. */
    uint32_t idle_waits;
    /* The earliest time at which a reserve that finds no item checks again whether the queue's
     * directory was replaced. */
    uint64_t next_path_check_ns;
    bool peeking; /* A peek is in progress, so corruption must not be recorded as a loss. */
    bool has_pending_error; /* The next reserve must report pending_error. */
    /* True if a nack ran out of memory, so that the next reserve must finish it (I3 in
     * retry/nack.c). */
    bool has_pending_nacks;
    struct mpq_error pending_error;

    /* ---- state of the waiting threads (consumer/reserve_wait.c) */
    _Atomic uint32_t waiting_threads;
    _Atomic bool has_poller;
    /* The lease or delay deadline at which a thread that sleeps in a reserve will wake, or 0 if
     * there is no such thread. `mutex` protects it. */
    uint64_t watched_deadline;

    /* ---- state of the cursor file */
    struct mpq_descriptor cursor_file;
    uint8_t *cursor_buffer;
    uint64_t cursor_number;
    int cursor_next; /* which of the two cursor slots to overwrite next */
    uint64_t slot_position[2];
    uint64_t slot_committed_mark_number[2];
    /* Some acks or retry delays may not be on disk yet. */
    bool cursor_dirty;
    /* The number of moves to the tail whose copies are known to be on disk. This is the value of
     * moved_items in the newest cursor slot. */
    uint64_t moves_flushed;
    /* The total number of deliveries, nacks and lease expiries when the consumer last prepared a
     * cursor slot for writing. If the total has changed since then, the cursor file is out of
     * date. */
    uint64_t cursor_activity;
    pthread_mutex_t cursor_mutex; /* serializes cursor writes; acquired before `mutex` */

    /* ---- state of the cursor writer thread */
    pthread_t writer_thread;
    bool writer_started, writer_stop, writer_sync_requested, writer_reclaim_requested;
    bool writer_asleep;
    bool writer_failed; /* A background flush of the acks failed, which the close must report. */
    /* The earliest lease or delay deadline that the cursor writer thread knows about, or
     * UINT64_MAX. An earlier deadline requires waking the thread. */
    uint64_t writer_deadline;
    uint64_t writer_retry_ns; /* when to try again to start the writer thread, or 0 */
    /* Points to mpq_deadlines_poll(), which is in a higher layer and cannot be called directly. */
    mpq_status (*poll_deadlines)(struct mpq_consumer *consumer, struct mpq_error *error);
    _Atomic uint32_t writer_event; /* futex word, incremented to wake the writer */
    /* The consumer has tried to reclaim every segment whose generation is below this value. */
    uint64_t reclaimed;

    /* ---- state of the notification descriptor (consumer/notify_fd.c) */
    pthread_t notify_thread;
    struct mpq_descriptor notify_file; /* opened on demand, closed when the consumer is freed */
    bool notify_started, notify_armed;
    /* The futex word of the notification thread. It is incremented to tell the thread to wait for
     * items again, or to stop. */
    _Atomic uint32_t notify_event;
};

/* Returns true if the ack window shows that the item needs no further delivery. */
bool mpq_is_acked(const struct mpq_queue *queue, uint64_t seq);

static inline bool mpq_in_window(const struct mpq_consumer *consumer, uint64_t seq)
{
    return (seq >> 5) < (consumer->record.window_start >> 5) + consumer->queue->window_words;
}

static inline struct mpq_entry *mpq_window_entry(struct mpq_consumer *consumer, uint64_t seq)
{
    return &consumer->entries[seq & consumer->entry_mask];
}

/* Returns the entry (the in-memory state) of item `seq`, whether the item is held or in the ack
 * window. If there is none, returns an unrelated entry instead of NULL, so the caller must check
 * entry->seq. The pointer is valid until the next mpq_resolve_commit(), which can move entries out
 * of the ack window. */
static inline struct mpq_entry *mpq_entry_of(struct mpq_consumer *consumer, uint64_t seq)
{
    struct mpq_entry *entry = mpq_window_entry(consumer, seq);
    struct mpq_entry *held = MPQ_LIKELY(entry->seq == seq) ? nullptr : mpq_held_find(consumer, seq);
    return held != nullptr ? held : entry;
}

/* Adds `by` to the number of items that are being requeued, copied or dead-lettered. Also updates
 * the count of delayed items in shared memory, which includes these items. */
static inline void mpq_count_moving(struct mpq_consumer *consumer, int by)
{
    consumer->moving += (uint32_t)by;
    mpq_store(consumer->queue->control->delayed_items,
              (uint64_t)consumer->delays.count + consumer->moving);
}

/* Makes room for one more item in the delay heap if `delayed` is true, and otherwise in the ready
 * tree. Returns false if out of memory. */
static inline bool mpq_make_room(struct mpq_consumer *consumer, bool delayed)
{
    return delayed ? mpq_heap_reserve(consumer->queue->io, &consumer->delays)
                   : mpq_tree_reserve(consumer->queue->io, &consumer->ready);
}

/* Adjusts the in-flight item and byte counts and copies them to the control file. */
void mpq_count_in_flight(struct mpq_consumer *consumer, int64_t items, int64_t bytes);

static inline bool mpq_entry_is_acked(const struct mpq_entry *entry, uint64_t seq, uint64_t token)
{
    return entry->seq == seq && entry->state == MPQ_ENTRY_RESOLVED &&
           entry->token == (uint32_t)token;
}

/* Returns true if the consumer will receive no more items. That is so in two cases:
 * - mpq_shutdown() was called with `immediate`.
 * - The queue is sealed or this handle was shut down, and no unresolved item remains. */
bool mpq_drained(const struct mpq_consumer *consumer);

mpq_status mpq_fail_memory(const struct mpq_consumer *consumer, struct mpq_error *error);

/* Fails with MPQ_CLOSED if the consumer is closed or its queue handle is closing, and otherwise
 * with MPQ_FORKED if it was inherited through fork(). */
mpq_status mpq_consumer_check(struct mpq_consumer *consumer, struct mpq_error *error);

/* Like mpq_consumer_check(), but also keeps the handle open until the caller calls mpq_exit(). */
mpq_status mpq_consumer_enter(struct mpq_consumer *consumer, struct mpq_error *error);

/* Locks consumer->mutex if mpq_consumer_is_local() is true, and returns whether it locked. A forked
 * child must not lock, because a thread of the parent may have held the mutex at the fork. Pass the
 * result to the unlock function, because a concurrent close can change the value of
 * mpq_consumer_is_local(). */
bool mpq_consumer_lock_if_local(struct mpq_consumer *consumer);
void mpq_consumer_unlock_if_local(struct mpq_consumer *consumer, bool local);

/* Declares `status`, locks the consumer and arms a SIGBUS guard for access to mapped files. Returns
 * from the calling function if the consumer is unusable or a SIGBUS occurs. */
#define MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error)                                        \
    mpq_status status = mpq_consumer_check(consumer, error);                                       \
    if (status == MPQ_OK && MPQ_UNLIKELY(mpq_load((consumer)->queue->control_truncated) != 0))     \
        status = mpq_fail_truncated((consumer)->queue, error);                                     \
    if (status != MPQ_OK)                                                                          \
        return status;                                                                             \
    mpq_mutex_lock(&(consumer)->mutex);                                                            \
    if ((consumer)->closed) {                                                                      \
        mpq_mutex_unlock(&(consumer)->mutex);                                                      \
        return mpq_consumer_check(consumer, error);                                                \
    }                                                                                              \
    if (MPQ_UNLIKELY(mpq_progress_undone((consumer)->queue))) {                                    \
        status = mpq_check_control_identity((consumer)->queue, error);                             \
        if (status != MPQ_OK) {                                                                    \
            mpq_mutex_unlock(&(consumer)->mutex);                                                  \
            return status;                                                                         \
        }                                                                                          \
    }                                                                                              \
    struct mpq_guard guard;                                                                        \
    mpq_guard_init(&guard);                                                                        \
    if (sigsetjmp(guard.jump, 0) != 0) {                                                           \
        (consumer)->peeking = false;                                                               \
        status = mpq_guard_recover(&guard, (consumer)->queue, error);                              \
        mpq_mutex_unlock(&(consumer)->mutex);                                                      \
        return status;                                                                             \
    }                                                                                              \
    MPQ_GUARD_ARM(&guard)
#define MPQ_CONSUMER_UNLOCK(consumer, guard)                                                       \
    MPQ_GUARD_DISARM(&guard);                                                                      \
    mpq_mutex_unlock(&(consumer)->mutex)

/* Returns true if no item is ready, delayed or being moved, and the scan has reached the tail.
 * Items may still be in flight. */
bool mpq_nothing_pending(const struct mpq_consumer *consumer);

/* Asserts that the caller holds consumer->mutex, unless it is a forked child. */
#define MPQ_ASSERT_CONSUMER_LOCKED(consumer)                                                       \
    assert(MPQ_MUTEX_OWNED(&(consumer)->mutex) || !mpq_consumer_is_local(consumer))

#endif
