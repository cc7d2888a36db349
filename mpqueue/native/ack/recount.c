/* recount.c - Recompute the resolved totals after corruption of the ack window or the log.
 *
 * An item is resolved once it needs no further delivery, for example because it was acked. A held
 * item is an unresolved item that the ack window has moved past. The resolved totals are computed
 * by subtracting the unresolved items, whether held or not, from the totals at the tail.
 *
 * I1. The totals of resolved items and bytes never exceed those that producers have claimed. */
#include "ack/recount.h"

#include "shm/control.h"
#include "shm/handle.h"
#include "log/frame.h"
#include "log/segment.h"
#include "ack/ack.h"
#include "ack/inflight.h"

/* The unresolved items that are held or have a readable frame. */
struct backlog {
    uint64_t items, bytes;
    bool incomplete; /* A segment cannot be mapped, but may be intact. */
    bool long_range_ahead; /* The scan has yet to reach a long range (see corruption.c). */
};

static struct backlog count_backlog(struct mpq_consumer *consumer,
                                    const struct mpq_tail_snapshot *tail)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_queue *queue = consumer->queue;
    const struct mpq_consumer_snapshot *record = &consumer->record;
    const uint64_t window = queue->initial_options.window_items;
    struct backlog found = {.items = record->held_items};
    uint64_t next = consumer->read_seq;
    for (uint32_t i = 0; i < consumer->held.count; i++)
        found.bytes += consumer->held.segments[i].bytes;
    const uint64_t first = MPQ_POSITION_GEN(record->window_position);
    const uint64_t last = MPQ_POSITION_GEN(tail->position);
    for (uint64_t generation = mpq_max64(first, mpq_load(queue->control->oldest_generation));
         generation <= last; generation++) {
        struct mpq_error error;
        struct mpq_segment *segment = mpq_segment_acquire(queue, generation, &error);
        /* If the file is unreadable but may be intact, its items cannot be counted, so keep the
         * previous item total. The byte total is updated without them, because overestimating the
         * queued bytes could block puts forever. */
        if (segment == NULL) {
            found.incomplete |= error.status != MPQ_CORRUPT;
            continue;
        }
        struct mpq_roll roll;
        if (mpq_roll_read(queue, segment, &roll)) {
            found.long_range_ahead |= roll.previous_seq > next + window;
            next = mpq_max64(next, roll.base_seq);
        }
        struct mpq_frame_iter iter = mpq_frames_below(segment, tail->position);
        iter.next = generation == first ? MPQ_POSITION_OFF(record->window_position) : 0;
        while (mpq_frame_next(queue, &iter)) {
            const uint64_t seq = iter.frame.header.seq;
            found.long_range_ahead |= seq > next + window;
            next = mpq_max64(next, seq + 1);
            if (seq >= record->window_start && !mpq_is_acked(queue, seq)) {
                found.items++;
                found.bytes += iter.frame.extent;
            }
        }
        mpq_segment_release(segment);
    }
    found.long_range_ahead |= mpq_issued_seq_end(queue->control, tail->next_seq) > next + window;
    return found;
}

uint64_t mpq_count_missing(struct mpq_consumer *consumer)
{
    struct mpq_tail_snapshot tail;
    if (!mpq_tail_read_verified(consumer->queue->control, &tail))
        return UINT64_MAX;
    const uint64_t known =
        consumer->record.totals.resolved_items + count_backlog(consumer, &tail).items;
    return tail.items - mpq_min64(known, tail.items);
}

static void recount(struct mpq_consumer *consumer, bool bytes_only)
{
    struct mpq_tail_snapshot tail;
    if (!mpq_tail_read_verified(consumer->queue->control, &tail))
        return;
    struct mpq_consumer_snapshot *record = &consumer->record;
    const struct backlog found = count_backlog(consumer, &tail);
    uint64_t resolved = tail.items - mpq_min64(found.items, tail.items);
    /* The items of a long range must stay unresolved until mpq_count_missing() has counted them. */
    if (found.long_range_ahead)
        resolved = mpq_min64(resolved, record->totals.resolved_items);
    if (!bytes_only && !found.incomplete)
        record->totals.resolved_items = resolved;
    record->totals.resolved_bytes = tail.bytes - mpq_min64(found.bytes, tail.bytes);
    consumer->record_changed = true;
    mpq_resolve_commit(consumer);
}

void mpq_recount(struct mpq_consumer *consumer)
{
    recount(consumer, false);
}

void mpq_recount_bytes(struct mpq_consumer *consumer)
{
    recount(consumer, true);
}
