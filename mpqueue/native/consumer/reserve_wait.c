/* reserve_wait.c - Wait for items, and get past the put of a producer that died.
 *
 * Under the policies `sync` and `group`, the consumer reads only up to the durable watermark, which
 * cannot pass a frame that is claimed but not yet published. The head is the frame at the read
 * position. If a producer died before publishing the head, the consumer turns the head into a gap.
 * If the producer died before flushing the head, the consumer flushes it.
 *
 * If several threads wait, a put or nack wakes only one of them. Two duties are also given to one
 * thread each, so that the other threads can sleep longer:
 * - The "poller" checks the queue every MPQ_WAIT_INTERVAL_NS.
 * - One thread "watches the next deadline": it wakes up when the next lease or delay ends.
 *
 * I1. Under `sync` and `group`, a gap is durable before the consumer passes it.
 * I2. A thread that stops waiting wakes another if there is more work than it will take itself.
 * I3. A peek or the notification thread may receive the only wake-up for an item. Neither takes the
 *     item, so each passes the wake-up on to another thread.
 * I4. A thread that stops waiting wakes another if no thread watches the next deadline. */
#include "consumer/reserve_wait.h"

#include "base/error.h"
#include "shm/control.h"
#include "shm/dead_process.h"
#include "shm/handle.h"
#include "shm/member.h"
#include "shm/wait.h"
#include "log/flush.h"
#include "log/flush_timer.h"
#include "log/frame.h"
#include "ack/cursor.h"
#include "ack/inflight.h"
#include "ack/reclaim.h"
#include "ack/reread.h"
#include "ack/timer.h"
#include "retry/dead_letter.h"
#include "retry/compaction.h"
#include "retry/isolation.h"
#include "consumer/ordered_scan.h"

/* The number of times that the consumer polls for new items before it sleeps. The number is small
 * because polling takes the tail's cache line away from producers. The consumer does not call
 * sched_yield(), because a thread that has yielded cannot be woken and may have to wait for another
 * process's entire time slice. */
#define SPINS 50
/* If items remain unflushed after this many waits (of 1, 2 and 4 ms), the consumer flushes them
 * instead of waiting for their producer to do so. */
#define WAITS_BEFORE_FLUSH 3
/* The longest sleep of a waiting thread that is not the "poller". The poller is the one waiting
 * thread that checks the queue every MPQ_WAIT_INTERVAL_NS, and so normally notices an item whose
 * wake-up was lost. If the poller stops waiting in order to process an item, another thread notices
 * such an item within this time. */
#define BACKUP_INTERVAL_NS (5 * MPQ_WAIT_INTERVAL_NS)

bool mpq_reserve_has_work(struct mpq_consumer *consumer, bool rescan)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    if (consumer->has_pending_error || consumer->has_pending_nacks || mpq_deadline_due(consumer) ||
        mpq_dead_letter_due(consumer) || mpq_compaction_due(consumer) ||
        /* A drained queue counts as work, because a reserve would return MPQ_SEALED. The queue may
         * have been sealed since the last reserve. */
        mpq_drained(consumer))
        return true;
    const bool readable = mpq_visible_limit(consumer->queue) > consumer->read_position &&
                          (rescan || !consumer->blocked_on_claim);
    return (readable || mpq_has_deliverable(consumer)) && !mpq_isolation_blocks(consumer);
}

/* Returns true if the caller should not sleep, because a reserve could make progress or the
 * consumer is closing. Also sets two outputs:
 * - *pending is true if there are unread items, unless delivery is paused to retry an item alone.
 * - *waits is the number of consecutive waits after which the unread items still could not be read,
 *   for example because they were not flushed. */
static bool poll_progress(struct mpq_consumer *consumer, bool *pending, uint32_t *waits)
{
    mpq_mutex_lock(&consumer->mutex);
    /* Memory ordering (wait): a close sets `closing` before mpq_notify_stop() wakes this thread, so
     * this load sees the flag after that wakeup. */
    bool ready = atomic_load(&consumer->closing) != 0 || mpq_reserve_has_work(consumer, false);
    *pending = mpq_tail_read(consumer->queue->control).position > consumer->read_position &&
               !consumer->isolation.blocking;
    *waits = consumer->idle_waits;
    mpq_mutex_unlock(&consumer->mutex);
    return ready;
}

/* Returns true if the next lease or delay ends within BACKUP_INTERVAL_NS, and no sleeping thread is
 * certain to wake up by then. */
static bool deadline_is_unwatched(const struct mpq_consumer *consumer)
{
    const uint64_t watched = consumer->watched_deadline;
    return mpq_timers_next_timeout(consumer) < BACKUP_INTERVAL_NS &&
           (watched == 0 || watched > mpq_next_deadline(consumer));
}

/* Makes this thread responsible for waking up when the next lease or delay ends. Stores that
 * deadline in *watched and returns the nanoseconds until then. Returns UINT64_MAX instead if
 * another thread is already responsible, or if no lease or delay ends within BACKUP_INTERVAL_NS. */
static uint64_t watch_deadline(struct mpq_consumer *consumer, uint64_t *watched)
{
    uint64_t timeout_ns = UINT64_MAX;
    mpq_mutex_lock(&consumer->mutex);
    if (deadline_is_unwatched(consumer)) {
        *watched = consumer->watched_deadline = mpq_next_deadline(consumer);
        timeout_ns = mpq_timers_next_timeout(consumer);
    }
    mpq_mutex_unlock(&consumer->mutex);
    return timeout_ns;
}

enum head { HEAD_NONE, HEAD_UNREADABLE, HEAD_VALID };

/* Reads the header of the frame at the read position, if that frame is waiting for a flush. Returns
 * HEAD_NONE if there is no frame or the consumer is already allowed to read it. */
static enum head read_head(struct mpq_consumer *consumer, bool map, struct mpq_segment **segment,
                           uint64_t *offset, struct mpq_frame_info *info)
{
    struct mpq_queue *queue = consumer->queue;
    const uint64_t position = consumer->read_position;
    const uint64_t generation = MPQ_POSITION_GEN(position);
    struct mpq_error error;
    if (mpq_visible_limit(queue) > position || mpq_tail_read(queue->control).position <= position)
        return HEAD_NONE;
    if (generation < mpq_load(queue->control->oldest_generation))
        return HEAD_UNREADABLE;
    *offset = mpq_max64(MPQ_POSITION_OFF(position), MPQ_SEGMENT_FIRST);
    *segment = consumer->segment;
    if (*segment == nullptr || (*segment)->generation != generation)
        *segment = map ? mpq_consumer_segment(consumer, generation, &error) : nullptr;
    return *segment != nullptr && mpq_frame_read(queue, *segment, *offset, consumer->read_seq,
                                                 info) == MPQ_FRAME_VALID
               ? HEAD_VALID
               : HEAD_UNREADABLE;
}

bool mpq_head_orphaned(struct mpq_consumer *consumer, bool map)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_queue *queue = consumer->queue;
    struct mpq_segment *segment;
    struct mpq_frame_info info;
    uint64_t offset;
    if (!mpq_visible_is_durable(queue) || mpq_load(queue->control->poison_errno) != 0)
        return false;
    const enum head head = read_head(consumer, map, &segment, &offset, &info);
    if (head != HEAD_VALID)
        return head == HEAD_UNREADABLE;
    /* Padding with no item after it was left by a failed put, which will never flush it. */
    if (info.code == MPQ_PAD && mpq_tail_read(queue->control).next_seq == consumer->read_seq)
        return true;
    if (info.code == MPQ_GAP || mpq_member_is_dead(queue, MPQ_STATE_INC(info.header.state)))
        return true;
    if (info.code == MPQ_CLAIMED)
        mpq_note_unfinished_put(consumer, MPQ_STATE_INC(info.header.state));
    return false;
}

/* Turns the next unread frame into a gap if its producer died before publishing it. Returns true if
 * the caller must flush before the consumer can read on. Returns false if there is no unread frame,
 * the frame is already readable, or a live producer is still writing it. */
static bool clear_claim(struct mpq_consumer *consumer)
{
    struct mpq_queue *queue = consumer->queue;
    struct mpq_segment *segment;
    struct mpq_frame_info info;
    uint64_t offset;
    const enum head head = read_head(consumer, true, &segment, &offset, &info);
    consumer->claimed_at = 0;
    if (head != HEAD_VALID || info.code != MPQ_CLAIMED)
        return head != HEAD_NONE;
    const uint64_t claimant = MPQ_STATE_INC(info.header.state);
    if (!mpq_member_is_dead(queue, claimant)) {
        consumer->claimed_at = consumer->read_position;
        mpq_store(queue->control->blocked_on_claim, claimant);
        return false;
    }
    (void)mpq_claim_to_gap(queue, segment, offset, &info);
    return true;
}

static mpq_status unblock_head(struct mpq_consumer *consumer, bool orphans_only, bool *cleared,
                               struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    *cleared = false;
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    const uint64_t position = consumer->read_position;
    bool flush = (!orphans_only || mpq_head_orphaned(consumer, true)) && clear_claim(consumer);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    /* After a failed flush, no further flush is allowed. That is not an error here, because the
     * items already on disk can still be read. */
    if (!flush || mpq_load(queue->control->poison_errno) != 0)
        return MPQ_OK;
    status = mpq_flush_now(queue, error);
    *cleared = status == MPQ_OK && mpq_visible_limit(queue) > position;
    return status == MPQ_POISONED ? MPQ_OK : status;
}

/* Sets *finished if the unfinished put that blocked the consumer has since been completed or
 * canceled. */
static mpq_status check_claim(struct mpq_consumer *consumer, bool *finished,
                              struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    const struct mpq_segment *segment = consumer->segment;
    const uint64_t offset = MPQ_POSITION_OFF(consumer->read_position);
    /* Memory ordering (wait): the caller set items_waiting before this load of the frame's state.
     * Either the load sees the compare-and-swap in mpq_claim_publish(), or the producer sees the
     * flag and wakes this thread. */
    *finished = consumer->blocked_on_claim && segment != nullptr &&
                segment->generation == MPQ_POSITION_GEN(consumer->read_position) &&
                mpq_state_decode(atomic_load(mpq_frame_state((void *)(segment->base + offset)))) !=
                    MPQ_CLAIMED;
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

mpq_status mpq_check_replaced(struct mpq_consumer *consumer, struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_queue *queue = consumer->queue;
    const struct mpq_tail_snapshot tail = mpq_tail_read(queue->control);
    const uint64_t resolved = mpq_consumer_record_read(queue->control).totals.resolved_items;
    const bool busy = consumer->in_flight != 0 || tail.position > consumer->read_position ||
                      atomic_load(&consumer->closing) != 0 || mpq_reserve_has_work(consumer, false);
    if (busy)
        return MPQ_OK;
    mpq_store(queue->replacement_reported, true);
    return mpq_fail(error, MPQ_REMOVED,
                    "%s: another queue is now at this path; close the queue, then open it again. "
                    "Items left in the original queue: %llu",
                    queue->path,
                    (unsigned long long)(tail.items - mpq_min64(resolved, tail.items)));
}

static mpq_status wait_once(struct mpq_consumer *consumer, const struct mpq_call *call,
                            uint64_t longest_ns, uint64_t *watched, struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    struct mpq_control *control = queue->control;
    bool pending = false, cleared;
    uint32_t waits = 0;
    /* If the producer of the next item died during its put, cancel or flush that put. Do so before
     * checking the timeout, so that a non-blocking reserve also gets past it. */
    mpq_status status = unblock_head(consumer, true, &cleared, error);
    if (status != MPQ_OK || cleared)
        return status;
    mpq_mutex_lock(&consumer->mutex);
    const uint64_t scan_limit = consumer->limit;
    mpq_mutex_unlock(&consumer->mutex);
    for (int i = 0; i < SPINS && mpq_visible_limit(queue) <= scan_limit; i++)
        mpq_cpu_relax();
    const bool shared = mpq_load(consumer->waiting_threads) > 1;
    struct mpq_waiter waiter =
        (shared ? mpq_wait_arm_shared : mpq_wait_arm)(&control->items_event,
                                                      &control->items_waiting);
    if (poll_progress(consumer, &pending, &waits))
        return MPQ_OK;
    if (pending) {
        status = check_claim(consumer, &cleared, error);
        if (status != MPQ_OK || cleared)
            return status;
        longest_ns = mpq_min64(MPQ_MS << mpq_min64(waits, 7), longest_ns);
    }
    const uint64_t interval_ns = watch_deadline(consumer, watched);
    /* Do not sleep if a lease or delay has ended since poll_progress() looked for work. */
    if (interval_ns == 0)
        return MPQ_OK;
    status = mpq_wait_sleep(queue, &waiter, call, mpq_min64(interval_ns, longest_ns), error);
    const bool repeated = call->deadline_ns == MPQ_DEADLINE_REPEAT;
    /* Check that the consumer is still usable. A signal handler may have forked during the sleep,
     * and this process may be the child. */
    if (status == MPQ_OK || repeated)
        status = mpq_consumer_check(consumer, error);
    if (status != MPQ_OK)
        return status;
    mpq_flush_if_due(queue);
    status = mpq_check_control_identity(queue, error);
    if (status != MPQ_OK || poll_progress(consumer, &pending, &waits))
        return status;
    /* No item arrived, so check whether the queue was deleted or replaced. */
    status = mpq_check_files_exist(queue, error);
    if (status == MPQ_OK && mpq_detect_replacement(queue)) {
        mpq_mutex_lock(&consumer->mutex);
        status = mpq_check_replaced(consumer, error);
        mpq_mutex_unlock(&consumer->mutex);
    }
    if (status != MPQ_OK)
        return status;
    queue->callbacks->finish_settings(queue);
    mpq_mutex_lock(&consumer->mutex);
    consumer->idle_waits = pending ? consumer->idle_waits + 1 : 0;
    mpq_mutex_unlock(&consumer->mutex);
    if (pending && waits >= WAITS_BEFORE_FLUSH && mpq_visible_is_durable(queue))
        status = unblock_head(consumer, false, &cleared, error);
    return status == MPQ_OK && repeated && !cleared ? MPQ_TIMEOUT : status;
}

static bool has_work_for_two(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const uint64_t tail = mpq_tail_read(consumer->queue->control).next_seq;
    const uint64_t items = consumer->ready.count + tail - mpq_min64(consumer->read_seq, tail);
    return items > 1 && mpq_reserve_has_work(consumer, true);
}

void mpq_reserve_wake_another(struct mpq_consumer *consumer)
{
    struct mpq_control *control = consumer->queue->control;
    if (atomic_load(&consumer->waiting_threads) != 0)
        mpq_wake_next(consumer->queue, &control->items_event, &control->items_waiting);
}

static mpq_status wait_with_others(struct mpq_consumer *consumer, const struct mpq_call *call,
                                   struct mpq_error *error)
{
    uint64_t watched = 0;
    atomic_fetch_add(&consumer->waiting_threads, 1);
    const bool polls = !atomic_exchange(&consumer->has_poller, true);
    const mpq_status status =
        wait_once(consumer, call, polls ? MPQ_WAIT_INTERVAL_NS : BACKUP_INTERVAL_NS, &watched,
                  error);
    if (polls)
        atomic_store(&consumer->has_poller, false);
    atomic_fetch_sub(&consumer->waiting_threads, 1);
    if (!mpq_consumer_lock_if_local(consumer))
        return status;
    if (consumer->watched_deadline == watched)
        consumer->watched_deadline = 0;
    const bool wake =
        atomic_load(&consumer->waiting_threads) != 0 && atomic_load(&consumer->closing) == 0 &&
        (deadline_is_unwatched(consumer) || (status == MPQ_OK && has_work_for_two(consumer)));
    mpq_mutex_unlock(&consumer->mutex);
    if (wake)
        mpq_reserve_wake_another(consumer);
    return status;
}

static thread_local const struct mpq_consumer *overdue_consumer;

bool mpq_reserve_take_overdue(const struct mpq_consumer *consumer)
{
    const bool overdue = overdue_consumer == consumer;
    overdue_consumer = nullptr;
    return overdue;
}

/* Called after a step of dead-lettering or compaction. Returns MPQ_TIMEOUT if the call's deadline
 * has passed, so that the remaining moves are left to later calls. The deadline is ignored in two
 * cases:
 * - The call is non-blocking, as in drain().
 * - The consumer has called mpq_keep_order(), and the step was dead-lettering. If an item cannot be
 *   dead-lettered, such a consumer receives the item again, and must receive it before any later
 *   item. All waiting items must therefore be tried before delivery continues. */
static mpq_status check_move_deadline(struct mpq_consumer *consumer, const struct mpq_call *call,
                                      bool dead_lettered)
{
    mpq_mutex_lock(&consumer->mutex);
    const bool overdue = !(dead_lettered && consumer->ordered) &&
                         call->deadline_ns > MPQ_DEADLINE_UNCOUNTED &&
                         mpq_now(consumer) >= call->deadline_ns;
    if (overdue)
        overdue_consumer = consumer;
    mpq_mutex_unlock(&consumer->mutex);
    return overdue ? MPQ_TIMEOUT : MPQ_OK;
}

mpq_status mpq_reserve_wait(struct mpq_consumer *consumer, const struct mpq_call *call,
                            struct mpq_error *error)
{
    mpq_status status = mpq_consumer_enter(consumer, error);
    if (status != MPQ_OK)
        return status;
    const bool dead_lettered = mpq_dead_letter_run(consumer);
    if (dead_lettered || mpq_compaction_run(consumer))
        status = check_move_deadline(consumer, call, dead_lettered);
    else if (!mpq_cursor_writer_retry(consumer))
        status = wait_with_others(consumer, call, error);
    mpq_exit(consumer->queue);
    return status;
}

mpq_status mpq_checkpoint(struct mpq_consumer *consumer, const struct mpq_call *call,
                          struct mpq_error *error)
{
    mpq_status status = mpq_consumer_enter(consumer, error);
    if (status != MPQ_OK)
        return status;
    /* Omit call->check, so that no signal handler runs during the flush. The call may have to wait
     * for another handle's flush, but that wait is too short to need interrupting. */
    const struct mpq_call unchecked = {.deadline_ns = call->deadline_ns};
    status = mpq_flush(consumer->queue, &unchecked, error);
    for (int i = 0; i < 2 && status == MPQ_OK; i++)
        status = mpq_cursor_write(consumer, error);
    if (status == MPQ_OK) {
        mpq_reclaim(consumer);
        /* Freeing segment files may have made room for dead letters that could not be stored
         * earlier. */
        status = mpq_dead_letter_retry_now(consumer, call, error);
    }
    mpq_exit(consumer->queue);
    return status;
}
