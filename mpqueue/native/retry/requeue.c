/* requeue.c - Move an in-flight item to the tail of the queue, with or without a delay.
 *
 * The item is appended again with its original identity, attempt count and due time. Then the
 * original is acked.
 *
 * I1. The copy is durable before the original is acked. Under the durability policy `none`, the
 *     flush is deferred until just before that ack is written to the cursor file. A crash between
 *     the copy and the ack leaves both the original and the copy, with the same item id.
 * I2. During the move, the item is neither in flight nor ready, but mpq_drained() still treats it
 *     as unsettled.
 * I3. If a nack with a delay cannot write the copy, the item stays where it is and the delay is
 *     kept in memory. Such a delay ends when the consumer closes or dies. */
#include "retry/requeue.h"

#include "base/error.h"
#include "shm/handle.h"
#include "shm/member.h"
#include "producer/claim.h"
#include "producer/put.h"
#include "ack/ack.h"
#include "ack/attempts.h"
#include "ack/corruption.h"
#include "ack/failure.h"
#include "ack/inflight.h"
#include "ack/reread.h"
#include "ack/timer.h"
#include "retry/delay.h"
#include "retry/item_copy.h"
#include "retry/lease.h"

bool mpq_move_begin(struct mpq_consumer *consumer)
{
    /* Increment active_moves before checking `closing`. Then either this thread sees the close and
     * gives up, or mpq_consumer_close() sees the move and waits for it. */
    atomic_fetch_add(&consumer->active_moves, 1);
    if (atomic_load(&consumer->closing) == 0)
        return true;
    mpq_move_end(consumer);
    return false;
}

void mpq_move_end(struct mpq_consumer *consumer)
{
    atomic_fetch_sub(&consumer->active_moves, 1);
}

mpq_status mpq_move_enter(struct mpq_consumer *consumer, struct mpq_error *error)
{
    mpq_status status = mpq_consumer_enter(consumer, error);
    if (status != MPQ_OK || mpq_move_begin(consumer))
        return status;
    mpq_exit(consumer->queue);
    return mpq_fail(error, MPQ_CLOSED, "%s: this consumer was closed", consumer->queue->path);
}

void mpq_move_exit(struct mpq_consumer *consumer)
{
    mpq_move_end(consumer);
    mpq_exit(consumer->queue);
}

/* ---- steps shared by all moves */

static void set_move_state(struct mpq_consumer *consumer, struct mpq_entry *entry,
                           enum mpq_entry_state state)
{
    const int by = state == MPQ_ENTRY_IN_FLIGHT ? 1 : -1;
    entry->state = (uint8_t)state;
    consumer->moving -= (uint32_t)by;
    mpq_count_in_flight(consumer, by, by * (int64_t)entry->extent);
}

mpq_status mpq_move_detach(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                           struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    if (mpq_entry_is_in_flight(consumer, entry, seq, token)) {
        if (entry->timer != 0)
            mpq_timer_stop(consumer, entry);
        set_move_state(consumer, entry, MPQ_ENTRY_MOVING);
    } else {
        status = mpq_fail_stale(consumer, seq, mpq_entry_is_acked(entry, seq, token), error);
    }
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

/* Locks consumer->mutex and returns the entry if it is still being moved. Otherwise returns NULL
 * with the mutex unlocked. */
static struct mpq_entry *lock_moving_entry(struct mpq_consumer *consumer, uint64_t seq)
{
    struct mpq_error error;
    if (mpq_consumer_check(consumer, &error) != MPQ_OK)
        return NULL;
    mpq_mutex_lock(&consumer->mutex);
    struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    if (!consumer->closed && entry->seq == seq && entry->state == MPQ_ENTRY_MOVING)
        return entry;
    mpq_mutex_unlock(&consumer->mutex);
    return NULL;
}

void mpq_move_abort(struct mpq_consumer *consumer, uint64_t seq)
{
    struct mpq_entry *entry = lock_moving_entry(consumer, seq);
    if (entry == NULL)
        return;
    set_move_state(consumer, entry, MPQ_ENTRY_IN_FLIGHT);
    if (consumer->timers != NULL)
        mpq_lease_begin(consumer, entry);
    mpq_mutex_unlock(&consumer->mutex);
}

mpq_status mpq_move_read_item(struct mpq_consumer *consumer, uint64_t seq, struct mpq_item *item,
                              struct mpq_failure *failure, bool *failed, struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    status = mpq_entry_read_item(consumer, entry, item, error);
    if (status == MPQ_CORRUPT)
        status = mpq_entry_record_loss(consumer, entry, error);
    *failed = mpq_failure_find(consumer, seq, failure);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

mpq_status mpq_move_commit(struct mpq_consumer *consumer, const uint64_t *seqs, uint32_t count,
                           struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    for (uint32_t i = 0; i < count; i++) {
        struct mpq_entry *entry = mpq_entry_of(consumer, seqs[i]);
        entry->token = 0; /* A later ack of this delivery must fail as stale. */
        /* Count the move before acking the original. A change in moved_items makes the next cursor
         * write flush the copy first, and that must happen even if this process dies right after
         * the ack. */
        mpq_counter_add(consumer->queue->control->moved_items, 1);
        mpq_settle(consumer, seqs[i], entry->extent, MPQ_SETTLE_ACK);
    }
    mpq_settle_commit(consumer);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

/* ---- moving to the tail */

/* Appends a copy of the item at the tail. Returns MPQ_FULL if the queue has no room for the copy,
 * or if the item's extension has no room for the due time. */
static mpq_status copy(struct mpq_consumer *consumer, uint64_t seq, uint64_t delay_ns,
                       bool count_attempt, struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    struct mpq_copy_args args = {.target = MPQ_COPY_TO_TAIL};
    struct mpq_failure failure;
    struct mpq_item item;
    struct mpq_item_copy *item_copy;
    bool failed = false;
    mpq_status status = mpq_move_read_item(consumer, seq, &item, &failure, &failed, error);
    if (status != MPQ_OK)
        return status;
    item.attempts -= count_attempt ? 0 : 1;
    const uint64_t now = queue->io->wall_ns(queue->io);
    args.failure = failed ? &failure : NULL;
    if (delay_ns != 0)
        args.not_before = delay_ns < UINT64_MAX - now ? now + delay_ns : UINT64_MAX;
    else /* An explicit requeue always allows at least one more attempt. */
        args.max_attempts = mpq_load(queue->control->max_attempts);
    status = mpq_item_copy_create(queue, &item, &args, &item_copy, error);
    mpq_segment_release(item.segment);
    if (status != MPQ_OK)
        return status;
    status = item_copy->in.delayed == (delay_ns != 0)
                 ? mpq_put_copies(queue, &item_copy->in, 1, MPQ_CLAIM_REQUEUE, error)
                 : MPQ_FULL;
    queue->io->free(queue->io, item_copy);
    return status;
}

mpq_status mpq_requeue(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                       struct mpq_error *error)
{
    mpq_status status = mpq_move_enter(consumer, error);
    if (status != MPQ_OK)
        return status;
    status = mpq_move_detach(consumer, seq, token, error);
    if (status == MPQ_OK) {
        status = copy(consumer, seq, 0, true, error);
        if (status == MPQ_OK)
            status = mpq_move_commit(consumer, &seq, 1, error);
        if (status != MPQ_OK && status != MPQ_CORRUPT)
            mpq_move_abort(consumer, seq);
    }
    mpq_move_exit(consumer);
    return status;
}

/* Delays an item with an in-memory timer after copying it to the tail has failed. If the timer heap
 * cannot be allocated, the item becomes ready immediately. */
static void delay_in_place(struct mpq_consumer *consumer, uint64_t seq, uint64_t delay_ns,
                           bool count_attempt)
{
    struct mpq_error error;
    struct mpq_entry *entry = lock_moving_entry(consumer, seq);
    if (entry == NULL)
        return;
    consumer->moving--;
    if (!count_attempt)
        mpq_attempts_decrement(consumer, seq);
    if (mpq_timers_init(consumer)) {
        mpq_delay_begin(consumer, entry, delay_ns);
    } else { /* mpq_entry_release() expects an in-flight entry. */
        mpq_count_in_flight(consumer, 1, entry->extent);
        entry->state = MPQ_ENTRY_IN_FLIGHT;
        (void)mpq_entry_release(consumer, entry, &error);
    }
    mpq_mutex_unlock(&consumer->mutex);
}

/* Returns true if `attempts` has reached max_attempts. Callers do not delay such an item, because
 * it will be dead-lettered instead of being delivered again. */
static bool attempts_exhausted(struct mpq_consumer *consumer, uint32_t attempts)
{
    const uint32_t limit = mpq_load(consumer->queue->control->max_attempts);
    return limit != 0 && attempts >= limit;
}

mpq_status mpq_nack_delayed(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                            uint32_t attempts, uint64_t delay_ns, struct mpq_error *error)
{
    if (delay_ns == 0 || attempts_exhausted(consumer, attempts))
        return mpq_nack(consumer, seq, token, error);
    mpq_status status = mpq_move_enter(consumer, error);
    if (status != MPQ_OK)
        return status;
    status = mpq_move_detach(consumer, seq, token, error);
    if (status == MPQ_OK) {
        const bool count_attempt = attempts != 0;
        struct mpq_error local;
        status = copy(consumer, seq, delay_ns, count_attempt, &local);
        if (status == MPQ_OK)
            status = mpq_move_commit(consumer, &seq, 1, &local);
        if (status == MPQ_CORRUPT) /* The loss is recorded, and the next reserve reports it. */
            mpq_defer_error(consumer, &local);
        else if (status != MPQ_OK)
            delay_in_place(consumer, seq, delay_ns, count_attempt);
        status = MPQ_OK;
        mpq_mutex_lock(&consumer->mutex);
        mpq_counter_add(consumer->queue->control->nacked_items, 1);
        mpq_mutex_unlock(&consumer->mutex);
    }
    mpq_move_exit(consumer);
    return status;
}

mpq_status mpq_abandon(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                       uint32_t attempts, struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    uint32_t count = attempts;
    if (count == 0 && mpq_load(consumer->queue->control->backoff_count) != 0 &&
        mpq_entry_is_in_flight(consumer, entry, seq, token)) {
        struct mpq_scan_result found;
        struct mpq_error ignored; /* the next delivery reports an unreadable frame */
        if (mpq_entry_read_frame(consumer, entry, &found, &ignored) == MPQ_OK)
            count = mpq_attempts_total(consumer, found.segment, found.offset, &found.frame.header);
    }
    const uint64_t delay_ns =
        attempts_exhausted(consumer, count) ? 0 : mpq_backoff(consumer->queue, count);
    const bool delayed = delay_ns != 0 && mpq_entry_is_in_flight(consumer, entry, seq, token) &&
                         mpq_timers_init(consumer);
    if (delayed) {
        if (entry->timer != 0)
            mpq_timer_stop(consumer, entry);
        mpq_count_in_flight(consumer, -1, -(int64_t)entry->extent);
        mpq_delay_begin(consumer, entry, delay_ns);
        mpq_counter_add(consumer->queue->control->nacked_items, 1);
    }
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return delayed ? MPQ_OK : mpq_nack(consumer, seq, token, error);
}

uint64_t mpq_backoff(struct mpq_queue *queue, uint32_t attempts)
{
    struct mpq_control *control = queue->control;
    const uint32_t steps = (uint32_t)mpq_min64(mpq_load(control->backoff_count), MPQ_BACKOFF_MAX);
    if (steps == 0)
        return 0;
    const uint64_t step = attempts == 0 ? 0 : mpq_min64(attempts, steps) - 1;
    const uint64_t ns = mpq_load(control->backoff_ns[step]);
    const uint64_t jitter = mpq_min64(mpq_load(control->backoff_jitter), MPQ_MILLION);
    uint32_t random = 0;
    if (jitter != 0)
        (void)queue->io->random(queue->io, &random, sizeof random);
    /* Computes ns * (1 - jitter * random). Delays are below 2^62, so this cannot overflow. */
    return ns - (uint64_t)((double)ns * ((double)jitter / MPQ_MILLION) * (random / 4294967296.0));
}
