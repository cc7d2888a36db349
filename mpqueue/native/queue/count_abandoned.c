/* count_abandoned.c - Count the unread items that will never be delivered because a put failed.
 *
 * An abandoned item is a gap, or part of a put that a dead producer did not finish. It counts
 * toward the depth until the consumer reaches it. Reading the whole backlog would be too slow, so
 * only two places are searched:
 * - The next items that the consumer will read.
 * - The first unflushed items, where the put of a recently killed producer is normally found.
 *
 * I1. The result never includes an item that is resolved, deliverable or counted as delayed.
 * I2. Abandoned items do not count toward a search's limit. If there are fewer than SEARCH_ITEMS
 *     other unread items, every unread item is examined. */
#include "shm/control.h"
#include "shm/dead_process.h"
#include "shm/handle.h"
#include "shm/member.h"
#include "shm/sigbus.h"
#include "log/frame.h"
#include "log/segment.h"
#include "ack/inflight.h"

#define SEARCH_ITEMS 64 /* Each search ends after this many items that are not abandoned. */

static bool is_abandoned(struct mpq_queue *queue, const struct mpq_frame_iter *iter)
{
    if (iter->frame.code != MPQ_CLAIMED)
        return iter->frame.code == MPQ_GAP;
    /* Read the frame's state word again after checking that its producer is dead, because the
     * producer may have finished the put just before it died. */
    const uint64_t state = iter->frame.header.state;
    return mpq_member_is_dead(queue, MPQ_STATE_INC(state)) &&
           atomic_load(mpq_frame_state((void *)(iter->segment->base + iter->offset))) == state;
}

/* Searches the frames from `position` on, and increments *count for each abandoned item whose
 * sequence number is below `end`. Returns the position at which the search reached its limit of
 * SEARCH_ITEMS, or UINT64_MAX if it ran out of frames or could not map a segment. */
static uint64_t search(struct mpq_queue *queue, uint64_t position, uint64_t end, uint64_t *count)
{
    const uint64_t tail = mpq_tail_position(queue->control);
    position = mpq_max64(position, MPQ_POSITION(mpq_load(queue->control->oldest_generation), 0));
    for (uint32_t others = 0; position < tail;) {
        const uint64_t generation = MPQ_POSITION_GEN(position);
        const struct mpq_segment *segment = mpq_segment_map(queue, generation, nullptr);
        if (segment == nullptr)
            break;
        struct mpq_frame_iter iter = mpq_frames_below(segment, tail);
        iter.next = MPQ_POSITION_OFF(position);
        /* Turn off read-ahead, because the search reads too few frames to benefit from it. */
        iter.prefetch_end = UINT64_MAX;
        /* The seq of the next frame in a batch that was found to be abandoned, or 0. */
        uint64_t batch_next = 0;
        while (mpq_frame_next(queue, &iter)) {
            const struct mpq_frame *header = &iter.frame.header;
            if (header->seq >= end)
                return UINT64_MAX;
            if (header->seq != batch_next && !is_abandoned(queue, &iter)) {
                if (++others == SEARCH_ITEMS)
                    return MPQ_POSITION(generation, iter.offset);
                continue;
            }
            /* If this abandoned frame is not the last of its batch, count the next frame as
             * abandoned too, even if that frame is published. A batch is published from its last
             * frame to its first, so a producer that dies partway through leaves only the later
             * frames published. Do not apply this rule to a gap, because the frames after a gap may
             * be deliverable. */
            if (iter.frame.code != MPQ_GAP &&
                (header->flags & (MPQ_FLAG_BATCH | MPQ_FLAG_BATCH_LAST)) == MPQ_FLAG_BATCH)
                batch_next = header->seq + 1;
            /* Do not count the published frames of a delayed batch, because the statistics may
             * already count them as delayed (I1). */
            const bool delayed = (header->flags & MPQ_FLAG_DELAYED) != 0 &&
                                 (header->flags & MPQ_FLAG_BATCH) != 0 &&
                                 iter.frame.code != MPQ_CLAIMED;
            *count += !delayed && !mpq_is_acked(queue, header->seq);
        }
        position = MPQ_POSITION(generation + 1, 0);
    }
    return UINT64_MAX;
}

static mpq_status count_guarded(struct mpq_queue *queue, uint64_t end, uint64_t *count)
{
    struct mpq_control *control = queue->control;
    MPQ_GUARD_OR_RETURN(guard, queue, nullptr);
    uint64_t position = mpq_consumer_record_read(control).window_position;
    const uint64_t holder = mpq_load(control->consumer);
    if (holder != 0 && !mpq_member_is_dead(queue, holder))
        position = mpq_max64(position, mpq_load(control->read_position));
    mpq_guarded_lock(queue);
    position = search(queue, position, end, count);
    (void)search(queue, mpq_max64(position, mpq_load(control->durable_position)), end, count);
    mpq_guarded_unlock(queue);
    MPQ_GUARD_DISARM(&guard);
    return MPQ_OK;
}

uint64_t mpq_abandoned_items(struct mpq_queue *queue, uint64_t end)
{
    const struct mpq_call call = {UINT64_MAX, nullptr, nullptr};
    if (mpq_enter(queue, &call, nullptr) != MPQ_OK)
        return 0;
    uint64_t count = 0;
    const mpq_status status = count_guarded(queue, end, &count);
    mpq_exit(queue);
    return status == MPQ_OK ? count : 0;
}
