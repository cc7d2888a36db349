/* reserve_wait.c - waiting for something to consume, and clearing what stands in the way.
 *
 * Under sync and group the consumer reads up to the durable watermark, which stands at the first
 * frame that is not settled. Its claimant, or the pusher that should flush it, may have died: then
 * the consumer makes the gap, or the flush, itself. A gap is thus durable before it is passed. */
#include "consumer/reserve_wait.h"

#include "shm/control.h"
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
#include "retry/delay.h"
#include "retry/relocate.h"
#include "consumer/scan.h"

/* A look takes the tail's line from the producers, so it looks a few times only, then it sleeps. It
 * never yields: who has yielded to a busy neighbour is not woken, but waits out that time slice. */
#define SPINS 50
#define OWN_FLUSH_SLICES 3 /* 1 + 2 + 4 ms without progress */

static bool progress_possible(struct mpq_consumer *consumer, bool *pending)
{
    struct mpq_queue *queue = consumer->queue;
    *pending = mpq_tail_read(queue->control).position > consumer->read_position;
    if (consumer->ready_count != 0 || consumer->has_pending_error || mpq_deadline_due(consumer) ||
        mpq_dead_letter_due(consumer) || mpq_relocate_due(consumer) ||
        mpq_drained(consumer)) /* sealed since the last try */
        return true;
    return mpq_visible_limit(queue) > consumer->read_position && !consumer->blocked_on_claim &&
           !consumer->blocked_on_window;
}

/* *slice: how long to sleep at most. */
static bool look(struct mpq_consumer *consumer, bool *pending, uint32_t *slices, uint64_t *slice)
{
    mpq_mutex_lock(&consumer->mutex);
    /* SYNC wait: `closing` is set before the wake of mpq_notify_stop */
    bool now = atomic_load(&consumer->closing) != 0 || progress_possible(consumer, pending);
    *slices = consumer->idle_waits;
    *slice = mpq_min64(MPQ_WAIT_INTERVAL_NS, mpq_timers_next_timeout(consumer));
    mpq_mutex_unlock(&consumer->mutex);
    return now;
}

enum head { HEAD_NONE, HEAD_UNSEEN, HEAD_SEEN };

/* The frame at the read position, when it is above the watermark. */
static enum head look_at_head(struct mpq_consumer *consumer, bool map, struct mpq_segment **segment,
                              uint64_t *offset, struct mpq_frame_info *seen)
{
    struct mpq_queue *queue = consumer->queue;
    const uint64_t position = consumer->read_position;
    const uint64_t generation = MPQ_POSITION_GEN(position);
    struct mpq_error error;
    if (mpq_visible_limit(queue) > position || mpq_tail_read(queue->control).position <= position)
        return HEAD_NONE;
    if (generation < mpq_load(queue->control->oldest_generation))
        return HEAD_UNSEEN;
    *offset = mpq_max64(MPQ_POSITION_OFF(position), MPQ_SEGMENT_FIRST);
    *segment = consumer->segment;
    if (*segment == NULL || (*segment)->generation != generation)
        *segment = map ? mpq_consumer_segment(consumer, generation, &error) : NULL;
    return *segment != NULL && mpq_frame_read(queue, *segment, *offset, consumer->read_seq, seen) ==
                                   MPQ_FRAME_VALID
               ? HEAD_SEEN
               : HEAD_UNSEEN;
}

bool mpq_head_orphaned(struct mpq_consumer *consumer, bool map)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_queue *queue = consumer->queue;
    struct mpq_segment *segment;
    struct mpq_frame_info seen;
    uint64_t offset;
    if (!mpq_visible_is_durable(queue) || mpq_load(queue->control->poison_errno) != 0)
        return false;
    const enum head head = look_at_head(consumer, map, &segment, &offset, &seen);
    if (head != HEAD_SEEN)
        return head == HEAD_UNSEEN;
    return seen.code == MPQ_GAP || mpq_member_is_dead(queue, MPQ_STATE_INC(seen.header.state));
}

/* True: a flush would move the watermark beyond the head. */
static bool settle_head(struct mpq_consumer *consumer)
{
    struct mpq_queue *queue = consumer->queue;
    struct mpq_segment *segment;
    struct mpq_frame_info seen;
    uint64_t offset;
    const enum head head = look_at_head(consumer, true, &segment, &offset, &seen);
    consumer->claimed_at = 0;
    if (head != HEAD_SEEN || seen.code != MPQ_CLAIMED)
        return head != HEAD_NONE;
    const uint64_t claimant = MPQ_STATE_INC(seen.header.state);
    if (!mpq_member_is_dead(queue, claimant)) {
        consumer->claimed_at = consumer->read_position;
        mpq_store(queue->control->blocked_on_claim, claimant);
        return false;
    }
    (void)mpq_mark_claim_as_gap(queue, segment, offset, &seen);
    return true;
}

static mpq_status clear_the_way(struct mpq_consumer *consumer, bool orphans_only, bool *cleared,
                                struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    *cleared = false;
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    const uint64_t position = consumer->read_position;
    bool flush = (!orphans_only || mpq_head_orphaned(consumer, true)) && settle_head(consumer);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    if (!flush || mpq_load(queue->control->poison_errno) != 0)
        return MPQ_OK; /* poisoned: what is durable can still be read */
    status = mpq_flush_now(queue, error);
    *cleared = status == MPQ_OK && mpq_visible_limit(queue) > position;
    return status == MPQ_POISONED ? MPQ_OK : status;
}

/* The walk stands at a claim; *over: that is published or given up by now. */
static mpq_status look_at_claim(struct mpq_consumer *consumer, bool *over, struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    const struct mpq_segment *segment = consumer->segment;
    const uint64_t offset = MPQ_POSITION_OFF(consumer->read_position);
    /* SYNC wait: after the flag was armed; partner is the CAS in mpq_claim_publish */
    *over = consumer->blocked_on_claim && segment != NULL &&
            segment->generation == MPQ_POSITION_GEN(consumer->read_position) &&
            mpq_state_decode(atomic_load(mpq_frame_state((void *)(segment->base + offset)))) !=
                MPQ_CLAIMED;
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

static mpq_status wait_inside(struct mpq_consumer *consumer, const struct mpq_call *call,
                              struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    struct mpq_control *control = queue->control;
    bool pending = false, cleared;
    uint32_t slices = 0;
    /* Also in a call that must not wait: what the dead accepted is ready, once it is seen. */
    mpq_status status = clear_the_way(consumer, true, &cleared, error);
    if (status != MPQ_OK || cleared)
        return status;
    mpq_mutex_lock(&consumer->mutex); /* other threads walk */
    const uint64_t walked_to = consumer->limit;
    mpq_mutex_unlock(&consumer->mutex);
    for (int i = 0; i < SPINS && mpq_visible_limit(queue) <= walked_to; i++)
        mpq_cpu_relax();
    struct mpq_waiter waiter = mpq_wait_arm(&control->items_event, &control->items_waiting);
    uint64_t slice;
    if (look(consumer, &pending, &slices, &slice))
        return MPQ_OK;
    if (pending) {
        status = look_at_claim(consumer, &cleared, error);
        if (status != MPQ_OK || cleared)
            return status;
        slice = mpq_min64(MPQ_MS << mpq_min64(slices, 7), slice);
    }
    status = mpq_wait_sleep(queue, &waiter, call, slice, error);
    if (status == MPQ_OK) /* a handler may have forked, and this be the child */
        status = mpq_consumer_check(consumer, error);
    if (status != MPQ_OK)
        return status;
    mpq_flush_if_due(queue);
    status = mpq_check_control_identity(queue, error);
    if (status != MPQ_OK || look(consumer, &pending, &slices, &slice))
        return status;
    status =
        mpq_check_files_exist(queue, error); /* nothing came: is there anything to come from? */
    if (status != MPQ_OK)
        return status;
    mpq_mutex_lock(&consumer->mutex);
    consumer->idle_waits = pending ? consumer->idle_waits + 1 : 0;
    mpq_mutex_unlock(&consumer->mutex);
    if (pending && slices >= OWN_FLUSH_SLICES && mpq_visible_is_durable(queue))
        status = clear_the_way(consumer, false, &cleared, error);
    return status;
}

mpq_status mpq_reserve_wait(struct mpq_consumer *consumer, const struct mpq_call *call,
                            struct mpq_error *error)
{
    mpq_status status = mpq_consumer_enter(consumer, error);
    if (status != MPQ_OK)
        return status;
    if (!mpq_dead_letter_run(consumer) && !mpq_relocate_run(consumer))
        status = wait_inside(consumer, call, error);
    mpq_exit(consumer->queue);
    return status;
}

mpq_status mpq_checkpoint(struct mpq_consumer *consumer, const struct mpq_call *call,
                          struct mpq_error *error)
{
    mpq_status status = mpq_consumer_enter(consumer, error);
    if (status != MPQ_OK)
        return status;
    status = mpq_flush(consumer->queue, call, error);
    for (int i = 0; i < 2 && status == MPQ_OK; i++)
        status = mpq_cursor_write(consumer, error);
    if (status == MPQ_OK)
        mpq_reclaim(consumer, false);
    mpq_exit(consumer->queue);
    return status;
}
