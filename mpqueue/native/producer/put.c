/* put.c - The put operations. They claim, write and publish frames (see claim.c), and return the
 * flush ticket that the durability policy requires.
 *
 * A small put holds queue->mutex from claim to publication. A large put releases it during the
 * copy, which is safe because the put owns its frames and holds a reference to the segment.
 *
 * I1. A flush ticket is taken only after the frames are published. */
#include "producer/put.h"

#include <errno.h>

#include "base/error.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "shm/robust_lock.h"
#include "shm/member.h"
#include "shm/meta.h"
#include "shm/sigbus.h"
#include "shm/wait.h"
#include "log/flush.h"
#include "log/segment.h"
#include "log/segment_delete.h"
#include "log/segment_prepare.h"
#include "producer/claim.h"
#include "producer/dedup.h"

#define COPY_UNLOCKED_BYTES (64u * 1024u)
#define SMALLEST_SEGMENT_BYTES (32u * 1024u)

static void count_enqueued(struct mpq_queue *queue, uint64_t items, uint64_t bytes)
{
    struct mpq_member *me = queue->member;
    if (MPQ_UNLIKELY(queue->member_is_shared)) {
        atomic_fetch_add_explicit(&me->enqueued_items, items, memory_order_relaxed);
        atomic_fetch_add_explicit(&me->enqueued_bytes, bytes, memory_order_relaxed);
        return;
    }
    mpq_counter_add(me->enqueued_items, items);
    mpq_counter_add(me->enqueued_bytes, bytes);
}

struct attempt {
    struct mpq_claim claim;
    uint64_t ticket;
    bool prepare; /* the caller should prepare the next segment */
};

static bool preparation_due(const struct mpq_queue *queue)
{
    uint64_t generation = MPQ_POSITION_GEN(mpq_tail_position(queue->control)) + 1;
    const struct mpq_ring_entry *entry = mpq_ring_at(queue, generation);
    return !mpq_ring_ready(queue, generation) &&
           MPQ_STATE_CODE(mpq_load(entry->state)) != MPQ_RING_PREPARING &&
           mpq_ring_has_space(queue, generation);
}

static void after_publish(struct mpq_queue *queue, struct attempt *attempt)
{
    struct mpq_control *control = queue->control;
    if (!mpq_visible_is_durable(queue))
        mpq_wake_some(queue, &control->items_event, &control->items_waiting);
    mpq_prefault_ahead(queue, &attempt->claim);
    attempt->ticket = mpq_flush_ticket(queue, attempt->claim.items_after);
    attempt->prepare = attempt->ticket == 0 && attempt->claim.past_half && preparation_due(queue);
}

/* Makes one attempt to put the items, without waiting for space or for the header lock. */
static mpq_status attempt_put(struct mpq_queue *queue, const struct mpq_item_in *items,
                              uint32_t count, const struct mpq_lock_wait *wait,
                              struct attempt *attempt, struct mpq_error *error)
{
    struct mpq_guard guard;
    /* The claim's segment if the put has released queue->mutex to copy a large amount of data, and
     * otherwise NULL. The put holds a reference to that segment during the copy. */
    struct mpq_segment *volatile unlocked = nullptr;
    volatile bool held = true;
    mpq_mutex_lock(&queue->mutex);
    if (MPQ_UNLIKELY(atomic_load_explicit(&queue->closing, memory_order_relaxed) != 0)) {
        mpq_mutex_unlock(&queue->mutex);
        return mpq_fail(error, MPQ_CLOSED, "%s: this handle was closed", queue->path);
    }
    mpq_guard_init(&guard);
    mpq_status status;
    if (MPQ_UNLIKELY(sigsetjmp(guard.jump, 0) != 0)) {
        status = mpq_guard_recover(&guard, queue, error);
    } else {
        MPQ_GUARD_ARM(&guard);
        status = mpq_claim(queue, items, count, wait, &guard, &attempt->claim, error);
        if (status == MPQ_OK) {
            const uint64_t bytes = attempt->claim.bytes;
            queue->published = true;
            if (MPQ_UNLIKELY(bytes > COPY_UNLOCKED_BYTES)) {
                unlocked = attempt->claim.segment;
                mpq_segment_retain(unlocked);
                /* Make a concurrent close wait until the body is copied. */
                atomic_fetch_add(&queue->active_calls, 1);
                held = false;
                mpq_mutex_unlock(&queue->mutex);
            }
            mpq_claim_write(queue, items, count, &attempt->claim);
            status = mpq_claim_publish(queue, items, count, &attempt->claim, error);
            guard.claimed = nullptr;
            if (status == MPQ_OK) {
                if (MPQ_UNLIKELY(!held)) {
                    mpq_mutex_lock(&queue->mutex);
                    held = true;
                }
                count_enqueued(queue, count, bytes);
                after_publish(queue, attempt);
            }
        }
        MPQ_GUARD_DISARM(&guard);
    }
    if (MPQ_LIKELY(held))
        mpq_mutex_unlock(&queue->mutex);
    if (MPQ_UNLIKELY(unlocked != nullptr)) {
        mpq_segment_release(unlocked);
        atomic_fetch_sub(&queue->active_calls, 1);
    }
    return status;
}

/* Completes a put in which every item is a duplicate. The put may still have to wait for a flush,
 * because the original items may not be on disk yet. */
static mpq_status finish_duplicate_put(struct mpq_queue *queue, struct attempt *attempt,
                                       struct mpq_error *error)
{
    const struct mpq_dedup_batch *keyed = attempt->claim.dedup;
    struct mpq_guard guard;
    volatile mpq_status status = MPQ_OK;
    mpq_mutex_lock(&queue->mutex);
    if (atomic_load(&queue->closing) != 0) {
        mpq_mutex_unlock(&queue->mutex);
        return mpq_fail(error, MPQ_CLOSED, "%s: this handle was closed", queue->path);
    }
    mpq_guard_init(&guard);
    if (sigsetjmp(guard.jump, 0) != 0) {
        status = mpq_guard_recover(&guard, queue, error);
    } else {
        MPQ_GUARD_ARM(&guard);
        attempt->claim.first_seq = 0;
        attempt->prepare = false;
        attempt->ticket = 0;
        if (keyed->newest != 0)
            attempt->ticket = mpq_flush_ticket(queue, mpq_tail_read(queue->control).items);
        mpq_count_duplicates(queue, keyed);
        MPQ_GUARD_DISARM(&guard);
    }
    mpq_mutex_unlock(&queue->mutex);
    return status;
}

/* Tries to put the items that are not duplicates. Whenever more duplicates are found, tries again
 * without them. */
static mpq_status attempt_dedup_put(struct mpq_queue *queue, struct mpq_dedup_batch *keyed,
                                    const struct mpq_lock_wait *wait, struct attempt *attempt,
                                    struct mpq_error *error)
{
    mpq_status status;
    do {
        attempt->claim.need = MPQ_NEED_NOTHING;
        status = keyed->new_count == 0
                     ? finish_duplicate_put(queue, attempt, error)
                     : attempt_put(queue, keyed->new_items, keyed->new_count, wait, attempt, error);
    } while (status == MPQ_AGAIN && attempt->claim.need == MPQ_NEED_SMALLER_BATCH);
    return status;
}

/* Reports a successful put. Stores the sequence number of its first item in *seq, and the number of
 * the flush that the put must wait for, or 0, in *ticket. Returns MPQ_FLUSH if the caller must call
 * mpq_put_flush(), either to flush or to prepare the next segment, and otherwise MPQ_OK. */
static mpq_status put_result(const struct attempt *attempt, uint64_t *seq, uint64_t *ticket)
{
    *seq = attempt->claim.first_seq;
    *ticket = attempt->ticket;
    return attempt->ticket != 0 || attempt->prepare ? MPQ_FLUSH : MPQ_OK;
}

static inline mpq_status batch_try(struct mpq_queue *queue, const struct mpq_item_in *items,
                                   uint32_t count, struct mpq_dedup_batch *keyed,
                                   uint64_t *first_seq, uint64_t *ticket, struct mpq_error *error)
{
    if (mpq_forked(queue)) {
        if (atomic_load(&queue->closing) != 0)
            return mpq_fail(error, MPQ_CLOSED, "%s: this handle was closed", queue->path);
        return MPQ_AGAIN;
    }
    struct attempt attempt;
    attempt.claim.dedup = keyed;
    attempt.claim.kind = MPQ_CLAIM_PUT;
    attempt.claim.waiting = false;
    mpq_status status = keyed != nullptr
                            ? attempt_dedup_put(queue, keyed, nullptr, &attempt, error)
                            : attempt_put(queue, items, count, nullptr, &attempt, error);
    if (MPQ_LIKELY(status == MPQ_OK))
        return put_result(&attempt, first_seq, ticket);
    return mpq_report_failure(queue, status);
}

mpq_status mpq_put_batch_try(struct mpq_queue *queue, const struct mpq_item_in *items,
                             uint32_t count, uint64_t *first_seq, uint64_t *ticket,
                             struct mpq_error *error)
{
    return batch_try(queue, items, count, nullptr, first_seq, ticket, error);
}

mpq_status mpq_put_try(struct mpq_queue *queue, const struct mpq_item_in *item, uint64_t *seq,
                       uint64_t *ticket, struct mpq_error *error)
{
    return mpq_put_batch_try(queue, item, 1, seq, ticket, error);
}

/* Waits until a put that found the queue full should try again. The first call does not sleep. It
 * only registers `waiter`, because the consumer may have freed space just before, without waking
 * anyone. Each later call sleeps and then registers again. The put thus always checks for space
 * between registering and sleeping, so it cannot miss a wakeup. */
static mpq_status wait_for_space(struct mpq_queue *queue, struct mpq_waiter *waiter,
                                 const struct mpq_call *call, struct mpq_error *error)
{
    mpq_status status = MPQ_OK;
    if (waiter->event != nullptr) {
        status = mpq_wait_sleep(queue, waiter, call, MPQ_WAIT_INTERVAL_NS, error);
        if (status == MPQ_OK)
            status = mpq_check_files_exist(queue, error);
        /* If the path now leads to another queue, make the next claim fail. */
        (void)mpq_detect_replacement(queue);
    }
    if (status == MPQ_OK)
        *waiter = mpq_wait_arm(&queue->control->space_event, &queue->control->space_waiting);
    return status;
}

static bool is_empty(const struct mpq_queue *queue)
{
    return mpq_consumer_record_read(queue->control).totals.resolved_items >=
           mpq_tail_read(queue->control).items;
}

/* Prepares the segment that a claim needs, and leaves the last size tried in claim->need_bytes. If
 * the disk has no room for the requested size, these sizes are tried in order, each raised if
 * necessary to fit the items. The last two must match those in _model/sizing.py.
 * - segment_size. A file of that size may have been kept for reuse, and needs no new space.
 * - MPQ_SMALL_SEGMENT_BYTES, or half of segment_size if that is less. Once the tail has moved into
 *   even a small segment, the current one can be reclaimed.
 * - SMALLEST_SEGMENT_BYTES. This may use up the disk's last free blocks, so it is tried only for a
 *   copy or move of existing items, which can free more space than it takes, or for an empty queue,
 *   where waiting for acks would never free any space.
 *
 * If every size fails, the files that are kept for reuse are deleted. Their combined space may hold
 * an item that is too large for any one of them. */
MPQ_NOINLINE static mpq_status prepare_segment(struct mpq_queue *queue,
                                               const struct mpq_item_in *items, uint32_t count,
                                               struct mpq_claim *claim, const struct mpq_call *call,
                                               struct mpq_error *error)
{
    const bool copy = claim->kind == MPQ_CLAIM_COPY;
    const uint64_t page_mask = ~(uint64_t)(MPQ_PAGE - 1);
    uint64_t least = MPQ_SEGMENT_FIRST + MPQ_PAGE - 1;
    for (uint32_t i = 0; i < count; i++)
        least += MPQ_FRAME_EXTENT(items[i].ext_length, items[i].length);
    const uint64_t small = mpq_min64(MPQ_SMALL_SEGMENT_BYTES, queue->segment_size / 2 & page_mask);
    const uint64_t sizes[] = {
        claim->need_bytes, queue->segment_size, small,
        copy || claim->kind == MPQ_CLAIM_MOVE || is_empty(queue) ? SMALLEST_SEGMENT_BYTES : small};
    mpq_status status = MPQ_NO_SPACE;
    for (unsigned i = 0; i < sizeof sizes / sizeof *sizes && status == MPQ_NO_SPACE; i++) {
        const uint64_t bytes = mpq_max64(sizes[i], least & page_mask);
        if (i != 0 && bytes == claim->need_bytes)
            continue;
        claim->need_bytes = bytes;
        status = (copy ? mpq_segment_prepare_spare
                       : mpq_segment_prepare)(queue, claim->need_generation, bytes, call, error);
    }
    /* If the disk is full, delete the reclaimed segment files that were kept for reuse. If there
     * were any, return MPQ_OK so that the caller tries the put again. */
    return status == MPQ_NO_SPACE && mpq_segments_delete_kept(queue) ? MPQ_OK : status;
}

/* Records in the control file whether a put could allocate its segment of `bytes` bytes. After a
 * failure, refused_bytes lets monitoring show the refused size. If the disk is full, wanted_bytes
 * also asks the consumer to free retained segments, and the `full` statistic is incremented unless
 * `counted_full` is true. A success resets both fields to 0. */
static void record_allocation(struct mpq_queue *queue, mpq_status status, uint64_t bytes,
                              bool counted_full, const struct mpq_error *error)
{
    if (status == MPQ_OK || status == MPQ_NO_SPACE ||
        (status == MPQ_SYSTEM && error != nullptr && error->os_errno == EFBIG))
        mpq_store(queue->control->refused_bytes, status == MPQ_OK ? 0 : bytes);
    if (status == MPQ_OK || status == MPQ_NO_SPACE)
        mpq_store(queue->control->wanted_bytes, status == MPQ_OK ? 0 : bytes);
    if (status == MPQ_NO_SPACE && !counted_full)
        mpq_count_full(queue);
}

static thread_local bool next_put_repeats, next_put_yields;

void mpq_put_set_repeat(bool repeat, bool yields)
{
    next_put_repeats = repeat;
    next_put_yields = yields;
}

static mpq_status batch_put(struct mpq_queue *queue, const struct mpq_item_in *items,
                            uint32_t count, struct mpq_dedup_batch *keyed,
                            enum mpq_claim_kind claim_kind, const struct mpq_call *call,
                            uint64_t *first_seq, uint64_t *ticket, struct mpq_error *error)
{
    mpq_status status = mpq_enter(queue, call, error);
    if (status != MPQ_OK)
        return status;
    struct mpq_lock_wait wait = {};
    struct attempt attempt;
    attempt.claim.dedup = keyed;
    attempt.claim.kind = claim_kind;
    const bool repeated = call->deadline_ns == MPQ_DEADLINE_REPEAT || next_put_repeats;
    const bool uncounted = call->deadline_ns == MPQ_DEADLINE_UNCOUNTED;
    attempt.claim.waiting = call->deadline_ns == MPQ_DEADLINE_REPEAT || next_put_yields;
    next_put_repeats = next_put_yields = false;
    bool counted_full = !mpq_claim_adds_items(claim_kind) || repeated || uncounted;
    struct mpq_waiter waiter = {};
    bool slept = false;
    for (;;) {
        status = keyed != nullptr ? attempt_dedup_put(queue, keyed, &wait, &attempt, error)
                                  : attempt_put(queue, items, count, &wait, &attempt, error);
        if (status == MPQ_OK) {
            status = put_result(&attempt, first_seq, ticket);
            break;
        }
        struct mpq_error full;
        bool is_full = status == MPQ_FULL;
        /* The steps below may need the lock on meta, which another process may be holding while it
         * syncs that file. Allow at least MPQ_GRACE_NS for that wait, as for the header lock, so
         * that a non-blocking put does not fail merely because it coincides with such a sync. */
        struct mpq_call extended = *call;
        if (status == MPQ_AGAIN && mpq_claim_adds_items(claim_kind) && !repeated && !uncounted)
            extended.deadline_ns =
                mpq_max64(call->deadline_ns, queue->io->monotonic_ns(queue->io) + MPQ_GRACE_NS);
        if (status == MPQ_AGAIN && attempt.claim.need == MPQ_NEED_SEGMENT) {
            /* The consumer uses MPQ_CLAIM_ROLL to start a new segment, and does so only after it
             * has read the whole log. The queue is then idle, so a small segment is enough. */
            if (claim_kind == MPQ_CLAIM_ROLL)
                attempt.claim.need_bytes = mpq_min64(queue->segment_size, MPQ_SMALL_SEGMENT_BYTES);
            status = keyed != nullptr
                         ? prepare_segment(queue, keyed->new_items, keyed->new_count,
                                           &attempt.claim, &extended, error)
                         : prepare_segment(queue, items, count, &attempt.claim, &extended, error);
            is_full = status == MPQ_FULL;
            if (mpq_claim_adds_items(claim_kind))
                record_allocation(queue, status, attempt.claim.need_bytes,
                                  counted_full && !uncounted, error);
        } else if (status == MPQ_AGAIN && attempt.claim.need == MPQ_NEED_HIGH_WATER_MARK) {
            /* Raise the high-water mark of the sequence numbers. The new value is computed from the
             * tail and can never be lowered, so verify the tail's checksum first. */
            struct mpq_tail_snapshot tail;
            status = mpq_tail_read_verified(queue->control, &tail)
                         ? mpq_raise_high_water_marks(queue, tail.next_seq + 2 * MPQ_SEQ_BLOCK,
                                                      attempt.claim.need_generation + 2, &extended,
                                                      error)
                         : mpq_fail_overwritten(queue, error);
        } else if (status == MPQ_AGAIN && attempt.claim.need == MPQ_NEED_DEDUP_WAIT) {
            status = mpq_dedup_wait(queue, keyed, call, error);
        } else if (status == MPQ_AGAIN) {
            status = mpq_lock_sleep(queue, &wait, call, error);
        }
        if (is_full) {
            if (error != nullptr)
                full = *error;
            if (!counted_full)
                mpq_count_full(queue);
            counted_full = true;
            const bool armed = waiter.event != nullptr;
            status = wait_for_space(queue, &waiter, call, error);
            slept |= armed && status != MPQ_TIMEOUT;
            attempt.claim.waiting |= armed && status != MPQ_TIMEOUT;
            if (status == MPQ_TIMEOUT && attempt.claim.waiting && !repeated) {
                /* This put may have waited although it would fit, in order to leave the free space
                 * to a larger waiting put (see starvation.c). Now that its deadline has passed, try
                 * once more without yielding to that put. */
                attempt.claim.waiting = false;
                status = MPQ_OK;
            } else if (status == MPQ_TIMEOUT) {
                if (error != nullptr)
                    *error = full;
                status = MPQ_FULL;
            }
        }
        /* Check the control file before retrying, because corruption could make every attempt
         * fail. */
        if (status == MPQ_OK)
            status = mpq_check_control(queue, error);
        if (status != MPQ_OK)
            break;
        if (atomic_load(&queue->closing) != 0) {
            status = mpq_fail(error, MPQ_CLOSED, "%s: this handle was closed", queue->path);
            break;
        }
    }
    /* The consumer wakes only one producer when it frees space, so each producer wakes the next. */
    if (waiter.event != nullptr && (slept || status != MPQ_FULL) && !mpq_forked(queue)) {
        mpq_wake_next(queue, &queue->control->space_event, &queue->control->space_waiting);
        /* The wake above may have cleared space_waiting. If this put failed because the queue is
         * full, set the flag again, so that mpq_producer_blocked() returns true. */
        if (status == MPQ_FULL)
            (void)mpq_wait_arm(&queue->control->space_event, &queue->control->space_waiting);
    }
    if (mpq_claim_adds_items(claim_kind))
        status = mpq_report_failure(queue, status);
    mpq_exit(queue);
    return status;
}

mpq_status mpq_put_batch(struct mpq_queue *queue, const struct mpq_item_in *items, uint32_t count,
                         const struct mpq_call *call, uint64_t *first_seq, uint64_t *ticket,
                         struct mpq_error *error)
{
    return batch_put(queue, items, count, nullptr, MPQ_CLAIM_PUT, call, first_seq, ticket, error);
}

mpq_status mpq_put_dedup(struct mpq_queue *queue, struct mpq_dedup_batch *keyed,
                         const struct mpq_call *call, uint64_t *ticket, struct mpq_error *error)
{
    uint64_t first_seq;
    const mpq_status status =
        call == nullptr
            ? batch_try(queue, nullptr, 0, keyed, &first_seq, ticket, error)
            : batch_put(queue, nullptr, 0, keyed, MPQ_CLAIM_PUT, call, &first_seq, ticket, error);
    if (status != MPQ_OK && status != MPQ_FLUSH)
        return status;
    for (uint32_t i = 0; i < keyed->count; i++)
        if (keyed->keys[i].first_index != i) {
            keyed->keys[i].seq = keyed->keys[keyed->keys[i].first_index].seq;
            keyed->keys[i].duplicate = true;
        }
    return status;
}

mpq_status mpq_put_copies(struct mpq_queue *queue, const struct mpq_item_in *items, uint32_t count,
                          struct mpq_error *error)
{
    static const struct mpq_call nonblocking = {0, nullptr, nullptr},
                                 unbounded = {UINT64_MAX, nullptr, nullptr};
    uint64_t first_seq, ticket = 0;
    const mpq_status status = batch_put(queue, items, count, nullptr, MPQ_CLAIM_COPY, &nonblocking,
                                        &first_seq, &ticket, error);
    if (status != MPQ_OK && status != MPQ_FLUSH)
        return status;
    if (mpq_load(queue->control->durability) == MPQ_DURABILITY_INTERVAL)
        ticket = MPQ_TICKET_OWN; /* The copy must be durable before the original is acked. */
    return mpq_finish_put(queue, ticket, false, &unbounded, error);
}

mpq_status mpq_put_moved(struct mpq_queue *queue, const struct mpq_item_in *items, uint32_t count,
                         const struct mpq_call *call, uint64_t *first_seq, uint64_t *ticket,
                         struct mpq_error *error)
{
    return batch_put(queue, items, count, nullptr, MPQ_CLAIM_MOVE, call, first_seq, ticket, error);
}

mpq_status mpq_put_roll(struct mpq_queue *queue, struct mpq_error *error)
{
    static const struct mpq_call nonblocking = {0, nullptr, nullptr};
    static const struct mpq_item_in page = {.length = MPQ_PAGE};
    uint64_t first_seq, ticket;
    const mpq_status status = batch_put(queue, &page, 1, nullptr, MPQ_CLAIM_ROLL, &nonblocking,
                                        &first_seq, &ticket, error);
    return status == MPQ_EMPTY ? mpq_flush_now(queue, error) : status;
}

uint32_t mpq_batch_fit(struct mpq_queue *queue, const struct mpq_item_in *items, uint32_t count)
{
    struct mpq_control *control = queue->control;
    uint64_t capacity = mpq_load(control->capacity), max_bytes = mpq_load(control->max_bytes);
    const struct mpq_tail_snapshot tail = mpq_tail_read(control);
    const struct mpq_consumer_snapshot consumer = mpq_consumer_record_read(control);
    const uint64_t depth =
        mpq_counted_items(control, mpq_excess(tail.items, consumer.totals.resolved_items));
    const uint64_t used = mpq_excess(tail.bytes, consumer.totals.resolved_bytes);
    uint64_t limit = queue->segment_size / 2;
    if (max_bytes != 0)
        limit = mpq_min64(limit, mpq_excess(max_bytes, used));
    uint64_t bytes = 0;
    uint32_t fit = 0;
    while (fit < count && fit < MPQ_BATCH_MAX && (capacity == 0 || depth + fit < capacity)) {
        bytes += MPQ_FRAME_EXTENT(items[fit].ext_length, items[fit].length);
        if (bytes > limit)
            break;
        fit++;
    }
    return fit == 0 ? 1 : fit;
}

void mpq_count_full(struct mpq_queue *queue)
{
    if (queue->member != nullptr)
        atomic_fetch_add_explicit(&queue->member->full, 1, memory_order_relaxed);
}

void mpq_count_dropped(struct mpq_queue *queue)
{
    if (queue->member != nullptr)
        atomic_fetch_add_explicit(&queue->member->dropped_items, 1, memory_order_relaxed);
}

bool mpq_producer_blocked(const struct mpq_queue *queue)
{
    return queue->control != nullptr && mpq_load(queue->control->space_waiting) != 0;
}
