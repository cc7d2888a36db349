/* inflight.h - The consumer's state, with one entry for each scanned item in the ack window. */
#ifndef MPQ_ACK_INFLIGHT_H
#define MPQ_ACK_INFLIGHT_H

#include <assert.h>
#include <pthread.h>

#include "base/descriptor.h"
#include "shm/control.h"
#include "shm/file_lock.h"
#include "shm/handle.h"
#include "shm/sigbus.h"

enum mpq_entry_state {
    MPQ_ENTRY_NONE,
    MPQ_ENTRY_IN_FLIGHT,
    MPQ_ENTRY_READY,
    MPQ_ENTRY_LOST, /* while a loss that begins here is booked */
    MPQ_ENTRY_SETTLED,
    MPQ_ENTRY_DELAYED, /* its timer says when it is ready */
    MPQ_ENTRY_MOVING /* nobody's: it is copied to dead/ or to the tail, or waits for that */
};

enum mpq_due { /* of a frame with MPQ_FLAG_DELAYED, for the totals */
               MPQ_DUE_NONE, /* it has none */
               MPQ_DUE_PENDING,
               MPQ_DUE_NOW /* its time has come */
};

struct mpq_entry { /* one per seq in the window, by seq modulo the table */
    uint64_t seq;
    uint64_t position;
    uint64_t next; /* seq of the frame met after it; 0 = none yet */
    uint32_t extent;
    uint32_t token;
    uint16_t state; /* enum mpq_entry_state */
    uint8_t due; /* enum mpq_due */
    bool prefetched; /* in flight, but the application has not received it yet */
    uint32_t timer; /* timer.c; 0 = none */
};

struct mpq_consumer {
    struct mpq_queue *queue;
    uint64_t incarnation; /* of the process that took the role */
    struct mpq_mutex mutex;
    struct mpq_file_lock role_lock;
    _Atomic bool closed;
    _Atomic uint32_t closing; /* somebody is closing it, or has */
    _Atomic uint32_t
        active_moves; /* under way: the role is kept until they have acked their originals */
    _Atomic uint32_t close_finished; /* ... has: the role is given back */
    _Atomic uint32_t references; /* its opener, and calls on the queue that look at it */

    struct mpq_entry *entries;
    uint64_t entry_mask;
    struct mpq_timers *timers; /* NULL until there is a lease or a delay */
    struct mpq_dead_letters *dead_letters; /* NULL until the first dead letter */
    struct mpq_failures *failures; /* NULL until the first one is noted */
    uint64_t *ready; /* binary heap of seqs that are ready again */
    uint32_t ready_count, ready_capacity;
    uint64_t *retried; /* seqs with attempts above 1 */
    uint32_t retried_count, retried_capacity;
    uint32_t next_token;
    uint32_t delayed; /* entries in state MPQ_ENTRY_DELAYED */
    uint64_t
        wall_clock_offset; /* delay.c: of the monotonic clock, when their moments were reckoned */
    uint32_t moving; /* entries in state MPQ_ENTRY_MOVING */
    uint64_t relocate_after_ns; /* it failed: not again before this */
    bool relocating; /* a thread does it */
    uint64_t in_flight; /* handed out and not settled */
    uint64_t acked_up_to; /* highest seq that mpq_ack_up_to was given */
    uint64_t in_flight_bytes; /* their frames */

    uint64_t read_position, read_seq; /* of the walk */
    uint64_t limit; /* walk no further, as last looked up */
    uint64_t last_scanned; /* seq of the newest entry; valid while walked */
    bool has_scanned;
    struct mpq_segment *segment; /* of read_position, referenced */
    struct mpq_segment *view; /* newest mapping for views, referenced */
    struct mpq_consumer_snapshot record;
    bool record_open; /* settles gathered, not flipped yet */
    bool record_changed; /* the floor or what is due moved, not flipped yet */
    bool record_delayed_changed; /* ... and there may be room for delayed items */
    bool blocked_on_claim, blocked_on_window; /* why the walk stands still */
    uint64_t claimed_at; /* read position above which the watch saw a live claim */
    uint32_t idle_waits; /* of reserve_wait without progress */
    bool peeking; /* look, book nothing */
    bool has_pending_error; /* `untold` happened, and is booked if it is a loss; it is still to be
                               told */
    struct mpq_error pending_error;

    /* cursor */
    struct mpq_descriptor cursor_file;
    uint64_t cursor_bytes;
    uint8_t *cursor_buffer;
    uint64_t cursor_number;
    int cursor_next; /* slot written next */
    uint64_t slot_floor_position[2];
    uint64_t slot_floor[2];
    bool cursor_dirty; /* acks since the last write began */
    uint64_t moves_flushed; /* moved_items in the newest slot: those copies are durable */
    uint64_t cursor_activity; /* hand-outs and returns that it covered */
    pthread_mutex_t cursor_mutex; /* one writer at a time; taken before mutex */

    /* helper thread */
    pthread_t writer_thread;
    bool writer_started, writer_stop, writer_sync_requested, writer_reclaim_requested;
    bool writer_asleep;
    _Atomic uint32_t writer_event; /* moves when there is work; what the helper sleeps on */
    uint64_t reclaimed; /* generations below it were freed by this consumer */

    /* notify_fd.c */
    pthread_t notify_thread;
    struct mpq_descriptor notify_file; /* opened on demand, closed when the consumer is freed */
    bool notify_started, notify_armed;
    _Atomic uint32_t notify_event; /* moves when it is armed or stopped; the idle thread's word */
};

bool mpq_is_acked(const struct mpq_queue *queue, uint64_t seq);

static inline bool mpq_in_window(const struct mpq_consumer *consumer, uint64_t seq)
{
    return (seq >> 5) < (consumer->record.floor >> 5) + consumer->queue->window_words;
}

static inline struct mpq_entry *mpq_entry_of(struct mpq_consumer *consumer, uint64_t seq)
{
    return &consumer->entries[seq & consumer->entry_mask];
}

/* So many more, or fewer, are in hands, with frames of so many bytes. */
void mpq_count_in_flight(struct mpq_consumer *consumer, int64_t items, int64_t bytes);

static inline bool mpq_entry_is_acked(const struct mpq_entry *entry, uint64_t seq, uint64_t token)
{
    return entry->seq == seq && entry->state == MPQ_ENTRY_SETTLED &&
           entry->token == (uint32_t)token;
}

bool mpq_ready_push(struct mpq_consumer *consumer, uint64_t seq);
uint64_t mpq_ready_pop(struct mpq_consumer *consumer);
void mpq_ready_remove(struct mpq_consumer *consumer, uint64_t seq);

/* Sealed, and nothing is left or out. */
bool mpq_drained(const struct mpq_consumer *consumer);

/* Entry of the consumer's calls: refuses a closed one and one of the parent's. */
mpq_status mpq_consumer_check(struct mpq_consumer *consumer, struct mpq_error *error);

/* ... and counts the call in, so that closing the handle waits for it; mpq_exit counts it out. */
mpq_status mpq_consumer_enter(struct mpq_consumer *consumer, struct mpq_error *error);

/* Around a look at what the consumer has in hand. A forked child looks, too: it alone uses
 * what it has inherited, and a thread that does not exist there may hold the mutex. */
bool mpq_consumer_lock_if_local(
    struct mpq_consumer *consumer); /* for its mpq_consumer_unlock_if_local: a close may come */
void mpq_consumer_unlock_if_local(struct mpq_consumer *consumer, bool ours);

/* Locks the consumer and arms a guard: the calls touch control. */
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
    struct mpq_guard guard;                                                                        \
    mpq_guard_init(&guard);                                                                        \
    if (sigsetjmp(guard.jump, 0) != 0) {                                                           \
        status = mpq_guard_recover(&guard, (consumer)->queue, error);                              \
        mpq_mutex_unlock(&(consumer)->mutex);                                                      \
        return status;                                                                             \
    }                                                                                              \
    MPQ_GUARD_ARM(&guard)
#define MPQ_CONSUMER_UNLOCK(consumer, guard)                                                       \
    MPQ_GUARD_DISARM(&guard);                                                                      \
    mpq_mutex_unlock(&(consumer)->mutex)

/* False for a consumer that was inherited through fork(), or whose queue is closed. */
bool mpq_consumer_is_local(const struct mpq_consumer *consumer);

/* But what is in somebody's hands. */
bool mpq_nothing_pending(const struct mpq_consumer *consumer);

/* Adds `by` to the number of delayed entries (invariant I4 of retry/delay.c). */
void mpq_count_delayed(struct mpq_consumer *consumer, const struct mpq_entry *entry, int by);

/* Asserts that the caller holds consumer->mutex. A forked child reads its copy without the mutex.
 */
#define MPQ_ASSERT_CONSUMER_LOCKED(consumer)                                                       \
    assert(MPQ_MUTEX_OWNED(&(consumer)->mutex) || !mpq_consumer_is_local(consumer))

#endif
