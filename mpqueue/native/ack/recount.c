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

static void recount(struct mpq_consumer *consumer, bool bytes_only)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_queue *queue = consumer->queue;
    struct mpq_tail_snapshot tail;
    if (!mpq_tail_read_verified(queue->control, &tail))
        return;
    struct mpq_consumer_snapshot *record = &consumer->record;
    uint64_t items = record->held_items, bytes = 0;
    for (uint32_t i = 0; i < consumer->held.count; i++)
        bytes += consumer->held.segments[i].bytes;
    const uint64_t first = MPQ_POSITION_GEN(record->window_position);
    const uint64_t last = MPQ_POSITION_GEN(tail.position);
    for (uint64_t generation = mpq_max64(first, mpq_load(queue->control->oldest_generation));
         generation <= last; generation++) {
        struct mpq_error error;
        struct mpq_segment *segment = mpq_segment_acquire(queue, generation, &error);
        /* If the file is unreadable but may be intact, its items cannot be counted, so keep the
         * previous item total. The byte total is updated without them, because overestimating the
         * queued bytes could block puts forever. */
        if (segment == NULL) {
            bytes_only |= error.status != MPQ_CORRUPT;
            continue;
        }
        struct mpq_frame_iter iter = mpq_frames_below(segment, tail.position);
        iter.next = generation == first ? MPQ_POSITION_OFF(record->window_position) : 0;
        while (mpq_frame_next(queue, &iter)) {
            const uint64_t seq = iter.frame.header.seq;
            if (seq >= record->window_start && !mpq_is_acked(queue, seq)) {
                items++;
                bytes += iter.frame.extent;
            }
        }
        mpq_segment_release(segment);
    }
    if (!bytes_only)
        record->totals.resolved_items = tail.items - mpq_min64(items, tail.items);
    record->totals.resolved_bytes = tail.bytes - mpq_min64(bytes, tail.bytes);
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
