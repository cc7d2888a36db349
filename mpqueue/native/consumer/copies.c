/* copies.c - Keep the delivery order of the delayed items that compaction copied to the tail.
 *
 * Suppose that items 5 and 9 have the same due time, and compaction copies item 5 to the tail as
 * item 80. The copy must still be delivered before item 9, so its rank in the ready tree is 5.
 * However, the copy enters the tree only when the scan reaches it, and is "unread" until then.
 * Before it delivers item 9, the consumer therefore scans ahead until it has read all copies.
 *
 * I1. The position and the due time of every unread copy are within the bounds in consumer->copies.
 * I2. Compaction makes a copy durable and then acks the original, which erases the due time in the
 *     original's mark. If a crash undoes that ack, the original would be delivered too early. The
 *     next consumer therefore restores its due time and attempts from the copy. */
#include "consumer/copies.h"

#include <stdlib.h>

#include "base/array.h"
#include "base/error.h"
#include "log/frame.h"
#include "log/segment.h"
#include "ack/attempts.h"
#include "ack/timer.h"
#include "retry/compaction.h"
#include "consumer/ordered_scan.h"

bool mpq_copies_may_tie(const struct mpq_consumer *consumer, const struct mpq_scan_result *item)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    /* Only items that were put with a delay can share a due time, as the items of one batch do. If
     * this item has had an attempt or was put without a delay, any due time that it has comes from
     * a nack or a release. That time was computed for this item alone, so no copy shares it. */
    if (item->attempts != 0 || (item->frame.header.flags & MPQ_FLAG_DELAYED) == 0)
        return false;
    const uint64_t due = mpq_frame_due(item->segment, item->offset, &item->frame.header);
    return due >= consumer->copies.first_due && due <= consumer->copies.last_due;
}

bool mpq_copies_due(const struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    mpq_io *io = consumer->queue->io;
    return mpq_copies_unread(consumer) && io->wall_ns(io) >= consumer->copies.first_due;
}

mpq_status mpq_copies_scan(struct mpq_consumer *consumer, struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    mpq_status status = MPQ_OK;
    while (status == MPQ_OK && mpq_copies_unread(consumer))
        status = mpq_scan_ahead(consumer, error);
    return status == MPQ_EMPTY ? MPQ_OK : status;
}

/* ---- finding the copies of previous consumers */

struct delayed_copy {
    uint64_t original_seq, deadline;
    uint16_t attempts;
};

struct delayed_copies {
    struct delayed_copy *list;
    uint32_t count, capacity;
    bool incomplete; /* True if `list` lacks some copies because memory ran out. */
};

static void add(struct mpq_consumer *consumer, struct delayed_copies *copies,
                struct delayed_copy copy)
{
    struct delayed_copy *list = mpq_array_reserve(consumer->queue->io, copies->list, sizeof copy,
                                                  copies->count, &copies->capacity);
    copies->incomplete |= list == nullptr;
    if (list == nullptr)
        return;
    copies->list = list;
    list[copies->count++] = copy;
}

static void find_in_segment(struct mpq_consumer *consumer, struct mpq_frame_iter iter,
                            struct mpq_segment *segment, struct delayed_copies *copies)
{
    struct mpq_queue *queue = consumer->queue;
    while (mpq_frame_next(queue, &iter)) {
        const struct mpq_frame *header = &iter.frame.header;
        if (iter.frame.code != MPQ_READY || (header->flags & MPQ_FLAG_DELAYED) == 0)
            continue;
        const uint64_t original_seq =
            mpq_original_seq(queue, segment->base + iter.offset + MPQ_FRAME_HEADER,
                             header->ext_length, header->seq);
        if (original_seq == header->seq || !mpq_body_is_valid(queue, segment, iter.offset, header))
            continue;
        mpq_compaction_note_copy(consumer, MPQ_POSITION(segment->generation, iter.next),
                                 mpq_frame_due(segment, iter.offset, header));
        const struct mpq_scan_result item = {
            .segment = segment, .offset = iter.offset, .frame = iter.frame};
        const uint64_t deadline = mpq_delay_deadline(consumer, segment, iter.offset, header);
        if (deadline != 0 && consumer->ready.count != 0)
            add(consumer, copies,
                (struct delayed_copy){original_seq, deadline, mpq_attempts_inherited(&item)});
    }
}

static mpq_status find_unread(struct mpq_consumer *consumer, struct delayed_copies *copies,
                              struct mpq_error *error)
{
    const struct mpq_control *control = consumer->queue->control;
    const uint64_t start =
        mpq_max64(consumer->read_position, MPQ_POSITION(mpq_load(control->oldest_generation), 0));
    const uint64_t end = mpq_min64(mpq_tail_position(control), mpq_load(control->delayed_end));
    for (uint64_t at = start; at < end && at - start < MPQ_POSITION(MPQ_RING, 0);
         at = MPQ_POSITION(MPQ_POSITION_GEN(at) + 1, 0)) {
        struct mpq_segment *segment =
            mpq_segment_acquire(consumer->queue, MPQ_POSITION_GEN(at), error);
        if (segment == nullptr && mpq_error_is_inconclusive(error))
            return error->status;
        if (segment == nullptr)
            continue;
        struct mpq_frame_iter iter = mpq_frames_below(segment, end);
        iter.next = MPQ_POSITION_OFF(at);
        find_in_segment(consumer, iter, segment, copies);
        mpq_segment_release(segment);
    }
    return MPQ_OK;
}

static void find_held(struct mpq_consumer *consumer, struct delayed_copies *copies)
{
    for (uint32_t i = 1; i <= consumer->delays.count; i++) {
        const struct mpq_heap_node node = consumer->delays.nodes[i];
        if (node.entry->copied)
            add(consumer, copies,
                (struct delayed_copy){mpq_entry_original_seq(consumer, node.entry), node.rank,
                                      node.entry->attempts});
    }
}

static int compare(const void *left, const void *right)
{
    const struct delayed_copy *a = left, *b = right;
    return (a->original_seq > b->original_seq) - (a->original_seq < b->original_seq);
}

/* Finds each ready item that has a delayed copy, and delays it until the copy is due (I2). Also
 * raises the item's attempt count to that of the copy. Returns false if out of memory. */
static bool delay_originals(struct mpq_consumer *consumer, struct delayed_copies *copies)
{
    qsort(copies->list, copies->count, sizeof *copies->list, compare);
    for (struct mpq_entry *entry = mpq_entry_next(consumer, 0, true); entry != nullptr;
         entry = mpq_entry_next(consumer, entry->seq + 1, true)) {
        const struct delayed_copy wanted = {.original_seq =
                                                mpq_entry_original_seq(consumer, entry)};
        const struct delayed_copy *copy =
            bsearch(&wanted, copies->list, copies->count, sizeof wanted, compare);
        if (copy == nullptr)
            continue;
        if (!mpq_heap_reserve(consumer->queue->io, &consumer->delays))
            return false;
        mpq_tree_remove(&consumer->ready, entry);
        mpq_delay_begin(consumer, entry, copy->deadline);
        entry->attempts = (uint16_t)mpq_max64(entry->attempts, copy->attempts);
        entry->attributed = true;
        mpq_entry_store(consumer, entry);
    }
    return true;
}

mpq_status mpq_copies_load(struct mpq_consumer *consumer, struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    /* Skip the search if compaction cannot have copied any item, which is certain only if both
     * counters are 0. moved_items alone can be 0 although copies exist, because a power cut can
     * lose its latest value. However, moved_items is saved together with the acks of the originals,
     * so such a power cut loses those acks too. The originals then count as held items, and
     * held_items is not 0. */
    if (mpq_load(consumer->queue->control->moved_items) == 0 && consumer->record.held_items == 0)
        return MPQ_OK;
    struct delayed_copies copies = {};
    mpq_status status = find_unread(consumer, &copies, error);
    if (consumer->ready.count != 0)
        find_held(consumer, &copies);
    if (status == MPQ_OK &&
        (copies.incomplete || (copies.count != 0 && !delay_originals(consumer, &copies))))
        status = mpq_fail_memory(consumer, error);
    consumer->queue->io->free(consumer->queue->io, copies.list);
    return status;
}
