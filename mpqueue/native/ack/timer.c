/* timer.c - Deadlines of leases and delayed items.
 *
 * A frame stores its due time as wall-clock time. The consumer subtracts wall_offset to get a
 * monotonic deadline, so equal due times give equal deadlines. A later change of the wall clock can
 * shorten the remaining delay but never extends it.
 *
 * I1. An entry is in consumer->delays if and only if its state is MPQ_ENTRY_DELAYED.
 * I2. A newly scanned item cannot overtake an older delayed item that has the same due time. To
 *     ensure this, the scan compares the new item's deadline with delays_checked_ns instead of the
 *     current time. Every delayed item that was due by delays_checked_ns has already been made
 *     ready.
 * I3. control->delayed_items is the number of entries that are delayed or being moved. */
#include "ack/timer.h"

#include "log/frame.h"
#include "log/mark.h"
#include "ack/fairness.h"

/* A change of the wall clock is ignored if it is smaller than this. */
#define CLOCK_STEP_NS ((int64_t)MPQ_MS)
/* Longer delays are cut to this value, so that adding a delay to a time cannot overflow. */
#define DELAY_MAX_NS (1ULL << 62)

uint64_t mpq_deadline_after(const struct mpq_consumer *consumer, uint64_t ns)
{
    return mpq_now(consumer) + mpq_min64(ns, DELAY_MAX_NS);
}

uint64_t mpq_timers_next_timeout(const struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const uint64_t deadline = mpq_next_deadline(consumer);
    if (deadline == UINT64_MAX)
        return UINT64_MAX;
    return mpq_excess(deadline, mpq_now(consumer));
}

/* ---- the wall clock */

/* Detects whether the wall clock was set. Returns the amount to add to wall_offset, or 0 if the
 * clock was not set.
 *
 * The monotonic clock is read before and after the wall clock, so that a thread that is paused
 * between the reads does not mistake the pause for a change of the clock. If the clock really was
 * set, such a pause can only make the result too low. The consumer then underestimates the
 * wall-clock time, so a delay may end slightly late, but never early. */
static int64_t clock_step(const struct mpq_consumer *consumer)
{
    mpq_io *io = consumer->queue->io;
    const uint64_t before = io->monotonic_ns(io);
    const uint64_t expected = io->wall_ns(io) - consumer->wall_offset;
    const int64_t step = (int64_t)(expected - io->monotonic_ns(io));
    return step > CLOCK_STEP_NS || (int64_t)(expected - before) < -CLOCK_STEP_NS ? step : 0;
}

bool mpq_deadline_due(const struct mpq_consumer *consumer)
{
    return mpq_timers_next_timeout(consumer) == 0 ||
           (consumer->delays.count != 0 && clock_step(consumer) > 0);
}

/* Returns a wall-clock time by which the frame's due time had been stored, or 0 if none is known.
 * If the clock now shows an earlier time than the result, the clock has been set back.
 *
 * For a delayed put, the result is the time of the put. A retried or copied item got its due time
 * later, possibly after a change of the clock, so the time of its put cannot be used. */
static uint64_t due_stored_at(const struct mpq_consumer *consumer,
                              const struct mpq_segment *segment, uint64_t offset,
                              const struct mpq_frame *header)
{
    if (mpq_mark_decode(header->state).due != 0)
        return consumer->retries_stored_at;
    const uint8_t *ext = segment->base + offset + MPQ_FRAME_HEADER;
    size_t length;
    return mpq_extension_find(ext, header->ext_length, MPQ_EXT_ATTEMPTS, &length) == nullptr
               ? header->enqueued_at
               : 0;
}

static uint64_t deadline_of(const struct mpq_consumer *consumer, uint64_t due, uint64_t stored_at)
{
    const uint64_t now = mpq_now(consumer), wall = now + consumer->wall_offset;
    /* The remaining delay is normally the due time minus the current time. If the clock was set
     * back to before `stored_at`, use the due time minus `stored_at` instead. For example, an item
     * that was put at 10:00 and is due at 10:05 waits five minutes even if the clock now reads
     * 09:00.
     *
     * The stored due time is not changed to 09:05. The clock may be only briefly wrong, as during a
     * boot, and correcting it would then end the delay at once. */
    const uint64_t from = stored_at > wall + 2 * MPQ_MS ? stored_at : wall;
    return due > from ? now + mpq_min64(due - from, DELAY_MAX_NS) : mpq_excess(now, from - due);
}

/* Reads the frame header of a marked entry into *info. Returns the segment that contains the frame,
 * or NULL if the entry has no mark or the header is unreadable. */
static const struct mpq_segment *read_header(struct mpq_consumer *consumer,
                                             const struct mpq_entry *entry,
                                             struct mpq_frame_info *info)
{
    if (!entry->marked)
        return nullptr;
    const struct mpq_segment *segment =
        mpq_held_mapping(consumer, mpq_held_segment(consumer, MPQ_POSITION_GEN(entry->position)));
    if (segment == nullptr ||
        mpq_frame_read(consumer->queue, segment, MPQ_POSITION_OFF(entry->position), entry->seq,
                       info) != MPQ_FRAME_VALID)
        return nullptr;
    return segment;
}

/* Recomputes the deadline of each delayed item from the due time in its frame, after the wall clock
 * was set forward. A deadline is changed only if it becomes earlier. */
static void recompute_deadlines(struct mpq_consumer *consumer)
{
    for (struct mpq_entry *entry = mpq_entry_next(consumer, 0, false); entry != nullptr;
         entry = mpq_entry_next(consumer, entry->seq + 1, false)) {
        struct mpq_frame_info info;
        const struct mpq_segment *segment =
            entry->state == MPQ_ENTRY_DELAYED ? read_header(consumer, entry, &info) : nullptr;
        if (segment == nullptr)
            continue;
        const uint64_t due =
            mpq_frame_due(segment, MPQ_POSITION_OFF(entry->position), &info.header);
        const uint64_t deadline = deadline_of(consumer, due, 0);
        if (deadline < mpq_heap_rank(&consumer->delays, entry))
            mpq_heap_set(&consumer->delays, entry, deadline);
    }
}

static void follow_wall_clock(struct mpq_consumer *consumer)
{
    const int64_t step = clock_step(consumer);
    consumer->wall_offset += (uint64_t)step;
    if (step > 0 && consumer->delays.count != 0)
        recompute_deadlines(consumer);
}

/* ---- delays */

uint64_t mpq_delay_deadline(struct mpq_consumer *consumer, const struct mpq_segment *segment,
                            uint64_t offset, const struct mpq_frame *header)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const uint64_t due = mpq_frame_due(segment, offset, header);
    if (due == 0 || (consumer->ordered && (header->flags & MPQ_FLAG_DELAYED) == 0))
        return 0;
    /* The code below uses wall_offset and delays_checked_ns. A reserve updates them only while some
     * item is delayed, so if none is, update them here by calling mpq_delays_expire(). */
    if (consumer->delays.count == 0)
        (void)mpq_delays_expire(consumer, nullptr);
    const uint64_t deadline =
        deadline_of(consumer, due, due_stored_at(consumer, segment, offset, header));
    return deadline > consumer->delays_checked_ns ? deadline : 0;
}

uint64_t mpq_delay_due(const struct mpq_consumer *consumer, const struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    return mpq_heap_rank(&consumer->delays, entry) + consumer->wall_offset +
           (uint64_t)clock_step(consumer);
}

static void set_state(struct mpq_consumer *consumer, struct mpq_entry *entry,
                      enum mpq_entry_state state)
{
    const enum mpq_entry_state before = entry->state;
    entry->state = state & 7u;
    mpq_count_moving(consumer, 0);
    if (entry->held)
        mpq_held_update(consumer, entry, before);
}

void mpq_delay_begin(struct mpq_consumer *consumer, struct mpq_entry *entry, uint64_t deadline)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    if (consumer->delays.count == 0)
        follow_wall_clock(consumer);
    mpq_heap_set(&consumer->delays, entry, deadline);
    set_state(consumer, entry, MPQ_ENTRY_DELAYED);
}

void mpq_delay_end(struct mpq_consumer *consumer, struct mpq_entry *entry,
                   enum mpq_entry_state state)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    mpq_heap_remove(&consumer->delays, entry);
    set_state(consumer, entry, state);
}

uint64_t mpq_entry_original_seq(struct mpq_consumer *consumer, const struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_frame_info info;
    const struct mpq_segment *segment = read_header(consumer, entry, &info);
    if (segment == nullptr)
        return entry->seq;
    const uint8_t *ext = segment->base + MPQ_POSITION_OFF(entry->position) + MPQ_FRAME_HEADER;
    return mpq_original_seq(consumer->queue, ext, info.header.ext_length, entry->seq);
}

uint64_t mpq_ready_rank(struct mpq_consumer *consumer, const struct mpq_entry *entry)
{
    if (MPQ_LIKELY(!entry->copied) || consumer->ordered)
        return entry->seq;
    return mpq_entry_original_seq(consumer, entry);
}

mpq_status mpq_delays_expire(struct mpq_consumer *consumer, struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    follow_wall_clock(consumer);
    const uint64_t now = mpq_now(consumer);
    while (mpq_heap_min(&consumer->delays) <= now) {
        if (!mpq_tree_reserve(consumer->queue->io, &consumer->ready))
            return mpq_fail_memory(consumer, error);
        struct mpq_entry *entry = mpq_heap_top(&consumer->delays);
        uint64_t rank = mpq_fairness_retry(consumer, entry);
        if (rank == 0)
            /* mpq_ready_rank() reads the item's file and can raise SIGBUS, so call it before moving
             * the entry from the delay heap to the ready tree. */
            rank = mpq_ready_rank(consumer, entry);
        mpq_delay_end(consumer, entry, MPQ_ENTRY_READY);
        mpq_tree_set(&consumer->ready, entry, rank);
    }
    consumer->delays_checked_ns = now;
    return MPQ_OK;
}

static void restore_order(struct mpq_consumer *consumer)
{
    for (struct mpq_entry *entry = mpq_entry_next(consumer, 0, true); entry != nullptr;
         entry = mpq_entry_next(consumer, entry->seq + 1, true))
        if (entry->state == MPQ_ENTRY_READY)
            mpq_tree_set(&consumer->ready, entry, mpq_ready_rank(consumer, entry));
}

static void end_retry_delays(struct mpq_consumer *consumer)
{
    for (struct mpq_entry *entry = mpq_entry_next(consumer, 0, false); entry != nullptr;
         entry = mpq_entry_next(consumer, entry->seq + 1, false)) {
        struct mpq_frame_info info;
        if (entry->state == MPQ_ENTRY_DELAYED && read_header(consumer, entry, &info) != nullptr &&
            (info.header.flags & MPQ_FLAG_DELAYED) == 0)
            mpq_heap_set(&consumer->delays, entry, 0);
    }
}

mpq_status mpq_keep_order(struct mpq_consumer *consumer, struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    consumer->ordered = true;
    restore_order(consumer);
    end_retry_delays(consumer);
    status = mpq_delays_expire(consumer, error);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}
