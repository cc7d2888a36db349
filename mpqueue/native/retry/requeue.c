/* requeue.c - Move an in-flight item to the tail of the queue.
 *
 * The item is appended again with its original identity and attempt count, except that the count is
 * kept below max_attempts. Then the original is acked.
 *
 * I1. The copy is durable before the original is acked. Under the durability policy `none`, the
 *     flush is deferred until just before that ack is written to the cursor file. A crash between
 *     the copy and the ack leaves both the original and the copy, with the same item id.
 * I2. During the move, the item is neither in flight nor ready, but mpq_drained() still treats it
 *     as unresolved. */
#include "retry/requeue.h"

#include "base/error.h"
#include "shm/handle.h"
#include "shm/member.h"
#include "log/flush.h"
#include "producer/put.h"
#include "ack/ack.h"
#include "ack/corruption.h"
#include "ack/deliveries.h"
#include "ack/failure_history.h"
#include "ack/inflight.h"
#include "ack/reread.h"
#include "ack/timer.h"
#include "retry/item_copy.h"
#include "retry/lease_start.h"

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
    entry->state = state & 7u;
    mpq_count_moving(consumer, state == MPQ_ENTRY_IN_FLIGHT ? -1 : 1);
    if (state == MPQ_ENTRY_IN_FLIGHT)
        mpq_deliveries_add(consumer, entry->seq, 1, entry->extent);
    else
        mpq_count_in_flight(consumer, -1, -(int64_t)entry->extent);
}

mpq_status mpq_move_detach(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                           struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    if (mpq_delivery_resume(consumer, entry, seq, token)) {
        if (entry->node_index != 0)
            mpq_heap_remove(&consumer->leases, entry);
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
        return nullptr;
    mpq_mutex_lock(&consumer->mutex);
    struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    if (!consumer->closed && entry->seq == seq && entry->state == MPQ_ENTRY_MOVING)
        return entry;
    mpq_mutex_unlock(&consumer->mutex);
    return nullptr;
}

void mpq_move_abort(struct mpq_consumer *consumer, uint64_t seq)
{
    struct mpq_entry *entry = lock_moving_entry(consumer, seq);
    if (entry == nullptr)
        return;
    set_move_state(consumer, entry, MPQ_ENTRY_IN_FLIGHT);
    mpq_lease_begin(consumer, entry);
    mpq_mutex_unlock(&consumer->mutex);
}

static mpq_status read_item(struct mpq_consumer *consumer, uint64_t seq, struct mpq_item *item,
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

mpq_status mpq_move_copy(struct mpq_consumer *consumer, uint64_t seq, struct mpq_copy_args args,
                         bool with_history, struct mpq_item_copy **copy, struct mpq_error *error)
{
    struct mpq_failure failure;
    struct mpq_item item;
    bool failed = false;
    mpq_status status = read_item(consumer, seq, &item, &failure, &failed, error);
    if (status != MPQ_OK)
        return status;
    args.failure = with_history && failed ? &failure : nullptr;
    status = mpq_item_copy_create(consumer->queue, &item, &args, copy, error);
    mpq_segment_release(item.segment);
    return status;
}

mpq_status mpq_move_commit(struct mpq_consumer *consumer, const uint64_t *seqs, uint32_t count,
                           struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    for (uint32_t i = 0; i < count; i++) {
        struct mpq_entry *entry = mpq_entry_of(consumer, seqs[i]);
        entry->token = 0; /* A later ack of this delivery must fail as stale. */
        /* Increment moved_items before acking the original. When a cursor write finds that
         * moved_items has changed, it flushes the copies before it saves any ack. In the opposite
         * order, this process could die between the two steps, and the ack could then reach the
         * disk without the copy. */
        mpq_counter_add(consumer->queue->control->moved_items, 1);
        mpq_resolve(consumer, seqs[i], entry->extent, MPQ_RESOLVE_ACK);
    }
    mpq_resolve_commit(consumer);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

/* ---- moving to the tail */

static mpq_status copy_to_tail(struct mpq_consumer *consumer, uint64_t seq, struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    /* Passing max_attempts keeps the copy's attempt count below that limit, so that a requeued item
     * is always delivered at least once more. */
    struct mpq_copy_args args = {.target = MPQ_COPY_TO_TAIL,
                                 .max_attempts = mpq_load(queue->control->max_attempts)};
    struct mpq_item_copy *item_copy;
    mpq_status status = mpq_move_copy(consumer, seq, args, true, &item_copy, error);
    if (status != MPQ_OK)
        return status;
    status = mpq_report_failure(queue, mpq_put_copies(queue, &item_copy->in, 1, error));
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
        status = copy_to_tail(consumer, seq, error);
        if (status == MPQ_OK)
            status = mpq_move_commit(consumer, &seq, 1, error);
        if (status != MPQ_OK && status != MPQ_CORRUPT)
            mpq_move_abort(consumer, seq);
    }
    mpq_move_exit(consumer);
    return status;
}
