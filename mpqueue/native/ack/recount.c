/* recount.c - Recompute the settled totals after corruption of the ack window or the log.
 *
 * I1. The totals of settled items and bytes never exceed the totals that producers have claimed. */
#include "ack/recount.h"

#include "shm/control.h"
#include "shm/handle.h"
#include "log/frame.h"
#include "log/segment.h"
#include "ack/ack.h"
#include "ack/inflight.h"

struct unsettled {
    uint64_t items, bytes, scheduled;
};

static void count_segment(struct mpq_queue *queue, struct mpq_segment *segment, uint64_t offset,
                          uint64_t limit, uint64_t *min_seq, struct unsettled *found)
{
    while (offset + MPQ_FRAME_HEADER <= limit) {
        struct mpq_frame_info info;
        if (mpq_frame_read(queue, segment, offset, *min_seq, &info) != MPQ_FRAME_VALID) {
            offset = mpq_frame_scan(queue, segment, offset + MPQ_FRAME_ALIGN, limit, *min_seq, true,
                                    &info);
            if (offset == 0)
                return;
        }
        if (info.code != MPQ_PAD) {
            *min_seq = info.header.seq + 1;
            if (!mpq_is_acked(queue, info.header.seq)) {
                found->items++;
                found->bytes += info.extent;
                found->scheduled += (info.header.flags & MPQ_FLAG_DELAYED) != 0;
            }
        }
        offset += info.extent;
    }
}

void mpq_recount(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_queue *queue = consumer->queue;
    struct mpq_tail_snapshot tail;
    if (!mpq_tail_read_verified(queue->control, &tail))
        return;
    struct mpq_consumer_snapshot *record = &consumer->record;
    struct unsettled found = {0};
    uint64_t min_seq = record->floor;
    uint64_t generation = MPQ_POSITION_GEN(record->floor_position);
    const uint64_t oldest = mpq_load(queue->control->oldest_generation);
    for (; generation <= MPQ_POSITION_GEN(tail.position); generation++) {
        if (generation < oldest)
            continue;
        struct mpq_segment *segment = mpq_segment_acquire(queue, generation, NULL);
        if (segment == NULL)
            continue;
        uint64_t offset = generation == MPQ_POSITION_GEN(record->floor_position)
                              ? MPQ_POSITION_OFF(record->floor_position)
                              : MPQ_SEGMENT_FIRST;
        uint64_t limit = generation == MPQ_POSITION_GEN(tail.position)
                             ? MPQ_POSITION_OFF(tail.position)
                             : segment->bytes;
        count_segment(queue, segment, mpq_max64(offset, MPQ_SEGMENT_FIRST), limit, &min_seq,
                      &found);
        mpq_segment_release(segment);
    }
    record->totals.settled_items = tail.items - mpq_min64(found.items, tail.items);
    record->totals.settled_bytes = tail.bytes - mpq_min64(found.bytes, tail.bytes);
    record->scheduled = tail.scheduled - mpq_min64(found.scheduled, tail.scheduled);
    consumer->record_changed = consumer->record_delayed_changed = true;
    mpq_settle_commit(consumer);
}
