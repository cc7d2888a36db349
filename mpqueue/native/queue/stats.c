/* stats.c - Collect a snapshot of the queue's statistics from the control file and the
 * directory.
 *
 * I1. The consumer record is read before the tail, so a race can only overestimate the depth. */
#include <string.h>

#include "shm/control.h"
#include "shm/dead_process.h"
#include "shm/handle.h"
#include "shm/member.h"
#include "shm/sigbus.h"
#include "log/disk_usage.h"
#include "log/segment.h"
#include "retry/lease.h"
#include "consumer/consumer.h"
#include "queue/delay_index.h"

static void add_member(struct mpq_stats *stats, const struct mpq_member *member)
{
    stats->full += mpq_load(member->full);
    stats->waits += mpq_load(member->waits);
    stats->lock_waits += mpq_load(member->lock_waits);
    stats->lock_wait_max_ns =
        mpq_max64(stats->lock_wait_max_ns, mpq_load(member->lock_wait_max_ns));
    stats->flushes += mpq_load(member->flushes);
    stats->flush_ns += mpq_load(member->flush_ns);
    stats->dropped_items += mpq_load(member->dropped_items);
    stats->duplicate_items += mpq_load(member->duplicate_items);
    for (unsigned i = 0; i < MPQ_HISTOGRAM; i++)
        stats->flush_histogram[i] += mpq_load(member->flush_histogram[i]);
}

static void add_members(struct mpq_queue *queue, struct mpq_stats *stats)
{
    struct mpq_control *control = queue->control;
    add_member(stats, &control->retired);
    add_member(stats, &control->shared);
    for (uint32_t i = 0; i < queue->initial_options.max_members; i++) {
        const struct mpq_member *member = &queue->members[i];
        uint64_t incarnation = mpq_load(member->incarnation);
        if (incarnation == 0)
            continue;
        add_member(stats, member);
        stats->members++;
        if (mpq_load(member->role) != 0 && !mpq_member_is_dead(queue, incarnation)) {
            stats->members_alive++;
            stats->weak |= mpq_load(member->weak);
        }
    }
}

static void add_segments(struct mpq_queue *queue, struct mpq_stats *stats, uint64_t tail)
{
    struct mpq_control *control = queue->control;
    const uint64_t oldest = mpq_load(control->oldest_generation);
    stats->oldest_generation = oldest;
    stats->tail_generation = tail;
    stats->segments = mpq_load(control->held_segments);
    stats->disk_bytes = stats->segments * queue->segment_size;
    for (uint64_t generation = oldest; generation - oldest < MPQ_RING && generation <= tail + 1;
         generation++) {
        const struct mpq_ring_entry *entry = mpq_ring_at(queue, generation);
        if (!mpq_ring_ready(queue, generation))
            continue;
        stats->segments++;
        stats->disk_bytes += mpq_load(entry->bytes) & ~MPQ_RING_CORRUPT;
    }
    for (uint64_t back = 1; back <= MPQ_KEPT_RANGE && back <= oldest; back++) {
        if (mpq_ring_is_kept(queue, oldest - back)) {
            stats->kept_segments++;
            stats->disk_bytes += mpq_load(mpq_ring_at(queue, oldest - back)->bytes);
        }
    }
    stats->disk_bytes += 2 * MPQ_PAGE + queue->control_bytes +
                         2 * MPQ_CURSOR_SLOT_BYTES(queue->initial_options.window_items);
    if (queue->dedup != nullptr)
        stats->disk_bytes +=
            MPQ_DEDUP_SLOTS(queue->initial_options.key_window) * sizeof(struct mpq_dedup_record);
}

/* Estimates how many more bytes of frames fit within max_segments. `window_position` and `tail` are
 * the positions of the window start and the tail. `average` is the expected size of a frame in
 * bytes, and matters only if such a frame is too large for a segment. */
static uint64_t free_in_segments(struct mpq_queue *queue, uint64_t window_position, uint64_t tail,
                                 uint64_t average)
{
    const uint64_t generation = MPQ_POSITION_GEN(tail), offset = MPQ_POSITION_OFF(tail);
    if (mpq_ring_is_spare(queue, generation))
        return 0;
    uint64_t bytes = 0;
    if (offset >= MPQ_SEGMENT_FIRST && mpq_ring_ready(queue, generation))
        bytes =
            mpq_excess(mpq_load(mpq_ring_at(queue, generation)->bytes) & ~MPQ_RING_CORRUPT, offset);
    if (!mpq_ring_has_space(queue, generation + 1))
        return bytes;
    /* The segments before the window start count as free, unless they are detached, because the
     * consumer reclaims them before producers need the space. */
    const uint64_t oldest =
        mpq_max64(mpq_load(queue->control->oldest_generation), MPQ_POSITION_GEN(window_position));
    const uint64_t unused =
        mpq_excess(mpq_ring_limit(queue) - 1,
                   mpq_excess(generation + 1, oldest) + mpq_load(queue->control->held_segments));
    /* An item that is larger than a segment gets a file of its own size. */
    return bytes + mpq_min64(unused, mpq_load(queue->control->max_segments) - 1) *
                       mpq_max64(queue->segment_size - MPQ_SEGMENT_FIRST, average);
}

static uint64_t allocated_free_bytes(struct mpq_queue *queue, uint64_t tail)
{
    const uint64_t last = MPQ_POSITION_GEN(tail), offset = MPQ_POSITION_OFF(tail);
    uint64_t bytes = 0;
    for (uint64_t generation = last; generation <= last + 1; generation++) {
        const uint64_t used = generation == last ? offset : MPQ_SEGMENT_FIRST;
        if (used >= MPQ_SEGMENT_FIRST && mpq_ring_ready(queue, generation))
            bytes += mpq_excess(mpq_load(mpq_ring_at(queue, generation)->bytes) & ~MPQ_RING_CORRUPT,
                                used);
    }
    return bytes;
}

static void add_limits(struct mpq_queue *queue, struct mpq_stats *stats, uint64_t window_position,
                       uint64_t tail)
{
    const struct mpq_control *control = queue->control;
    const uint64_t max_bytes = mpq_load(control->max_bytes), capacity = mpq_load(control->capacity);
    /* Estimate the frame size from the backlog. If the queue is empty, use the average of all items
     * ever put, so that free_bytes does not jump when the last item is resolved. */
    const uint64_t average =
        mpq_max64(MPQ_FRAME_EXTENT(0, 0),
                  stats->depth != 0 ? stats->backlog_bytes / stats->depth
                                    : stats->enqueued_bytes / mpq_max64(stats->enqueued_items, 1));
    stats->capacity_bytes =
        (uint64_t)(mpq_load(control->max_segments) - 1) * (queue->segment_size - MPQ_SEGMENT_FIRST);
    stats->free_bytes = free_in_segments(queue, window_position, tail, average);
    stats->allocated_free_bytes = allocated_free_bytes(queue, tail);
    if (max_bytes != 0) {
        stats->capacity_bytes = mpq_min64(stats->capacity_bytes, max_bytes);
        stats->free_bytes =
            mpq_min64(stats->free_bytes, mpq_excess(max_bytes, stats->backlog_bytes));
    }
    const uint64_t items = mpq_excess(capacity, mpq_counted_items(control, stats->depth));
    if (capacity != 0 && items <= stats->free_bytes / average)
        stats->free_bytes = items * average;
}

/* Fills in the fields of `stats` that describe the consumer, such as its PID and the items in
 * flight. Ignores the values that a dead consumer left in the control file. Returns the incarnation
 * of the live consumer, or 0. */
static uint64_t add_consumer(struct mpq_queue *queue, const struct mpq_consumer_snapshot *consumer,
                             struct mpq_stats *stats)
{
    const struct mpq_control *control = queue->control;
    const uint64_t holder = mpq_load(control->consumer);
    stats->read_seq = consumer->window_start;
    if (holder == 0 || mpq_member_is_dead(queue, holder))
        return 0;
    int64_t pid = mpq_member_pid(queue, holder);
    stats->consumer_attached = 1;
    stats->consumer_is_other = holder != queue->incarnation;
    stats->consumer_pid = pid > 0 ? (uint64_t)pid : 0;
    stats->read_seq = mpq_max64(consumer->window_start, mpq_load(control->read_seq));
    stats->reserved_items = mpq_load(control->reserved_items);
    stats->reserved_bytes = mpq_load(control->reserved_bytes);
    const uint64_t claimant = mpq_load(control->blocked_on_claim);
    pid = claimant != 0 ? mpq_member_pid(queue, claimant) : 0;
    stats->blocked_on_claim_pid = pid > 0 ? (uint64_t)pid : 0;
    return holder;
}

static void fill(struct mpq_queue *queue, struct mpq_stats *stats, uint64_t max_frames)
{
    struct mpq_control *control = queue->control;
    /* Read the consumer record first, so that a race can only overestimate the depth. */
    const struct mpq_consumer_snapshot consumer = mpq_consumer_record_read(control);
    /* Memory ordering (unfinished items): this acquire pairs with the release in
     * mpq_set_unfinished. unfinished_items counts the items that are acked but still being
     * processed. Read it after the consumer record, which has the acks, and before the tail.
     * Suppose that the application puts item B while it processes item A, and then finishes A. This
     * order ensures that the statistics count A, B or both, so the queue never appears to have no
     * work left. */
    const uint64_t unfinished =
        atomic_load_explicit(&control->unfinished_items, memory_order_acquire);
    const struct mpq_tail_snapshot tail = mpq_tail_read(control);
    const struct mpq_totals *totals = &consumer.totals;
    stats->enqueued_items = tail.items;
    stats->enqueued_bytes = tail.bytes;
    stats->delivered_items = mpq_load(control->delivered_items);
    stats->redelivered_items = mpq_load(control->redelivered_items);
    stats->acked_items = totals->acked_items;
    stats->nacked_items = mpq_load(control->nacked_items);
    stats->expired_leases = mpq_load(control->expired_leases);
    stats->dead_items = mpq_load(control->dead_items);
    stats->moved_items = mpq_load(control->moved_items);
    stats->gap_items = totals->gap_items;
    stats->skipped_items = totals->skipped_items;
    stats->lost_items = totals->lost_items;
    stats->lost_bytes = totals->lost_bytes;
    stats->lost_segments = mpq_load(control->lost_segments);
    stats->torn_items = mpq_load(control->torn_items);
    stats->resolved_items = totals->resolved_items;
    stats->resolved_bytes = totals->resolved_bytes;
    stats->depth = mpq_excess(tail.items, totals->resolved_items);
    stats->backlog_bytes = mpq_excess(tail.bytes, totals->resolved_bytes);
    const uint64_t holder = add_consumer(queue, &consumer, stats);
    stats->unfinished_items = holder != 0 ? unfinished : 0;
    if (stats->depth != 0) {
        const struct mpq_delay_summary delays =
            mpq_delays_summarize(queue, &consumer, holder, max_frames);
        stats->delays_unknown = (uint32_t)delays.unknown;
        stats->delayed_items = mpq_min64(stats->depth, delays.delayed);
        if (delays.ready_since != 0)
            stats->oldest_age_ns = mpq_excess(queue->io->wall_ns(queue->io), delays.ready_since);
    }
    stats->ready_items = mpq_excess(stats->depth, stats->reserved_items + stats->delayed_items);
    /* The number of items put since the last flush can include items that are already acked. Those
     * should not count as unsynced, so limit the number to the depth. The result is exact if items
     * are resolved in order, and may be too high otherwise. */
    stats->unsynced_items =
        mpq_min64(stats->depth, mpq_excess(tail.items, mpq_load(control->durable_items)));
    stats->unsynced_bytes =
        mpq_min64(stats->backlog_bytes, mpq_excess(tail.bytes, mpq_load(control->durable_bytes)));
    /* Recovery skips a range of sequence numbers when it starts an epoch. If the window start is in
     * the most recently skipped range, no item has that number, so use the first number after the
     * range instead. */
    uint64_t start = consumer.window_start;
    if (start >= mpq_load(control->epoch_previous_seq))
        start = mpq_max64(start, mpq_load(control->epoch_first_seq));
    stats->floor = consumer.first_held != 0 ? consumer.first_held : start;
    stats->next_seq = tail.next_seq;
    stats->epoch = control->epoch;
    stats->floor_lag_items = mpq_excess(tail.next_seq, stats->floor);
    add_segments(queue, stats, MPQ_POSITION_GEN(tail.position));
    add_limits(queue, stats, consumer.window_position, tail.position);
    stats->segments_made = mpq_load(control->segments_made);
    stats->segments_reused = mpq_load(control->segments_reused);
    stats->segments_removed = mpq_load(control->segments_removed);
    stats->unreclaimed = mpq_load(control->unreclaimed);
    stats->takeovers = mpq_load(control->takeovers);
    stats->cursor_writes = mpq_load(control->cursor_writes);
    stats->loss_events = mpq_load(control->loss_events);
    stats->corrupt_saved = mpq_load(control->corrupt_saved);
    stats->corrupt_skipped = mpq_load(control->corrupt_skipped);
    stats->recoveries = mpq_load(control->recoveries);
    stats->recovered_at_most = mpq_load(control->recovered_at_most);
    if (queue->dedup != nullptr) {
        stats->keys_remembered =
            mpq_min64(mpq_load(queue->dedup->count), queue->initial_options.key_window);
        stats->keys_corrupt = mpq_load(queue->dedup->corrupt);
    }
    stats->sealed = mpq_load(control->sealed);
    stats->poison_errno = mpq_load(control->poison_errno);
    stats->poison_stage = mpq_load(control->poison_stage);
    stats->fault = mpq_load(control->fault);
    struct mpq_options options;
    mpq_options_get(queue, &options);
    stats->durability = options.durability;
    add_members(queue, stats);
}

static bool unusable(struct mpq_queue *queue)
{
    const struct mpq_call call = {UINT64_MAX, nullptr, nullptr};
    return mpq_enter(queue, &call, nullptr) != MPQ_OK;
}

static void get(struct mpq_queue *queue, struct mpq_stats *stats, uint64_t max_frames)
{
    memset(stats, 0, sizeof *stats);
    if (unusable(queue)) {
        *stats = queue->last_stats;
        return;
    }
    struct mpq_consumer *consumer = mpq_consumer_retain(queue);
    /* If this handle has the consumer, process its deadlines first, so that the statistics reflect
     * the delays and leases that have just ended. */
    if (consumer != nullptr) {
        (void)mpq_deadlines_poll(consumer, nullptr);
        mpq_consumer_free(consumer);
    }
    struct mpq_guard guard;
    mpq_guard_init(&guard);
    if (sigsetjmp(guard.jump, 0) != 0) {
        (void)mpq_guard_recover(&guard, queue, nullptr);
    } else {
        MPQ_GUARD_ARM(&guard);
        fill(queue, stats, max_frames);
        MPQ_GUARD_DISARM(&guard);
    }
    const uint64_t disk_bytes = mpq_disk_bytes(queue);
    /* A result of 0 means that the disk usage could not be measured. In that case, keep the
     * estimate from the control file. */
    if (disk_bytes != 0)
        stats->disk_bytes = disk_bytes;
    mpq_exit(queue);
}

void mpq_stats_get(struct mpq_queue *queue, struct mpq_stats *stats)
{
    get(queue, stats, UINT64_MAX);
}

void mpq_stats_get_bounded(struct mpq_queue *queue, struct mpq_stats *stats)
{
    /* Read at most 4096 frames to count the delayed items, which takes less time than opening a
     * queue. */
    get(queue, stats, 4096);
}

uint64_t mpq_depth(struct mpq_queue *queue)
{
    if (unusable(queue))
        return queue->last_stats.depth;
    const struct mpq_consumer_snapshot consumer = mpq_consumer_record_read(queue->control);
    const struct mpq_tail_snapshot tail = mpq_tail_read(queue->control);
    mpq_exit(queue);
    return mpq_excess(tail.items, consumer.totals.resolved_items);
}

uint32_t mpq_members(struct mpq_queue *queue, struct mpq_member_info *infos, uint32_t max)
{
    if (unusable(queue))
        return 0;
    uint32_t count = 0;
    for (uint32_t i = 0; i < queue->initial_options.max_members && count < max; i++) {
        const struct mpq_member *member = &queue->members[i];
        uint64_t incarnation = mpq_load(member->incarnation);
        if (incarnation == 0 || mpq_load(member->role) == 0)
            continue;
        struct mpq_member_info *info = &infos[count++];
        info->incarnation = incarnation;
        info->pid = mpq_load(member->pid);
        info->pid_namespace = mpq_load(member->pid_namespace);
        info->start_time = mpq_load(member->start_time);
        info->joined_at = mpq_load(member->joined_at);
        info->enqueued_items = mpq_load(member->enqueued_items);
        info->enqueued_bytes = mpq_load(member->enqueued_bytes);
        info->unsynced_bytes = mpq_excess(info->enqueued_bytes, mpq_load(member->flushed_bytes));
        info->full = mpq_load(member->full);
        info->dropped_items = mpq_load(member->dropped_items);
        info->waits = mpq_load(member->waits);
        info->lock_waits = mpq_load(member->lock_waits);
        info->lock_wait_max_ns = mpq_load(member->lock_wait_max_ns);
        info->flushes = mpq_load(member->flushes);
        info->flush_ns = mpq_load(member->flush_ns);
        info->role = mpq_load(member->role);
        info->weak = mpq_load(member->weak);
        info->alive = !mpq_member_is_dead(queue, incarnation);
        memcpy(info->command, member->command, sizeof info->command);
    }
    mpq_exit(queue);
    return count;
}
