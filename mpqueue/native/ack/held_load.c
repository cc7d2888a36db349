/* held_load.c - Find the held items that previous consumers left, by reading the marks of all
 * frames below the window start.
 *
 * I1. The previous consumer may have marked an item as resolved and died before committing the
 *     mark's serial number (see held.c). This consumer marks such an item as held again. Otherwise
 *     it would reuse the serial number for another item, and committing that number would resolve
 *     both items.
 * I2. The previous consumer may have died before it synced its marks, so they are synced before
 *     the next cursor write.
 * I3. Each held item that the consumer record counts is either found or reported as lost. */
#include "ack/held_load.h"

#include <errno.h>

#include "base/error.h"
#include "base/linux.h"
#include "shm/meta.h"
#include "log/generations.h"
#include "log/mark.h"
#include "log/quarantine.h"
#include "log/segment.h"
#include "producer/dedup.h"
#include "ack/attempts.h"
#include "ack/corruption.h"
#include "ack/inflight.h"
#include "ack/fairness.h"
#include "ack/timer.h"

static mpq_status load_item(struct mpq_consumer *consumer, struct mpq_scan_result *item,
                            uint64_t position, struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    const struct mpq_frame *header = &item->frame.header;
    /* The item's due time can be trusted only if its checksum is valid. Do not delay a corrupt
     * item, so that the next reserve reports it as lost. */
    const bool intact =
        header->ext_length == 0 || mpq_body_is_valid(queue, item->segment, item->offset, header);
    uint64_t deadline = 0;
    if (intact) {
        mpq_attempts_read(queue, item);
        deadline = mpq_delay_deadline(consumer, item->segment, item->offset, header);
    }
    struct mpq_entry found = mpq_entry_from_frame(item, position, MPQ_ENTRY_READY);
    if (!mpq_make_room(consumer, deadline != 0))
        return mpq_fail_memory(consumer, error);
    if (deadline != 0) {
        mpq_delay_begin(consumer, &found, deadline);
    } else {
        const uint64_t rank = mpq_fairness_inherit(consumer, item);
        mpq_tree_set(&consumer->ready, &found, rank != 0 ? rank : mpq_ready_rank(consumer, &found));
    }
    return mpq_held_add(consumer, &found) != nullptr ? MPQ_OK : mpq_fail_memory(consumer, error);
}

/* Loads the held items that previous consumers left in this segment. If there are any, sets
 * *next_seq to one more than the highest seq among them. */
static mpq_status load_segment(struct mpq_consumer *consumer, struct mpq_held_segment *segment,
                               uint64_t *next_seq, struct mpq_error *error)
{
    struct mpq_frame_iter iter =
        mpq_frames_below(segment->mapping, consumer->record.window_position);
    mpq_status status = MPQ_OK;
    while (status == MPQ_OK && mpq_frame_next(consumer->queue, &iter)) {
        const struct mpq_frame *header = &iter.frame.header;
        const struct mpq_mark mark = mpq_mark_decode(header->state);
        const uint64_t position = MPQ_POSITION(segment->generation, iter.offset);
        if (!mark.present || header->seq == 0 || header->seq < *next_seq ||
            header->seq >= consumer->record.window_start)
            continue;
        mpq_held_dirty(consumer, segment, position);
        if (!mpq_mark_is_held(header->state, consumer->record.committed_mark_number)) {
            segment->last_mark_number = mpq_max64(segment->last_mark_number, mark.number);
            continue;
        }
        if (mark.number != 0)
            mpq_attempts_restore(consumer, &iter.frame.header, position);
        struct mpq_scan_result item = {.segment = segment->mapping,
                                       .offset = iter.offset,
                                       .frame = iter.frame,
                                       .marked = true};
        status = load_item(consumer, &item, position, error);
        *next_seq = header->seq + 1;
    }
    return status;
}

/* If `iter` has skipped corrupt data where item `seq` was expected, releases that item's
 * deduplication key. The caller also releases keys by seq, but that misses an item that was moved
 * to the tail, whose key is still listed under the seq that the item had before the move. */
static void release_corrupt(struct mpq_queue *queue, const struct mpq_frame_iter *iter,
                            uint64_t seq)
{
    if (iter->corrupt_to != 0)
        mpq_dedup_release_lost(queue, mpq_dedup_identify(queue, iter->segment, iter->corrupt_from,
                                                         iter->corrupt_to, seq));
}

/* Releases the deduplication keys of missing items below the window start, and returns how many
 * sequence numbers were treated as missing. If `all` is false, an item counts as missing only if a
 * file has corrupt data in its place. If `all` is true, the items of deleted files count too. */
static uint64_t release_unreadable(struct mpq_consumer *consumer, bool all)
{
    struct mpq_queue *queue = consumer->queue;
    const uint64_t end = consumer->record.window_start;
    uint64_t next = 0, count = 0;
    bool release = all;
    for (uint32_t i = 0; i < consumer->held.count; i++) {
        struct mpq_segment *mapping = consumer->held.segments[i].mapping;
        struct mpq_roll roll;
        if (mapping == nullptr)
            continue;
        if (!release && mpq_roll_read(queue, mapping, &roll))
            next = roll.base_seq;
        struct mpq_frame_iter iter = mpq_frames_below(mapping, consumer->record.window_position);
        for (; mpq_frame_next(queue, &iter); iter.corrupt_from = iter.corrupt_to = 0) {
            const uint64_t seq = iter.frame.header.seq;
            if (next < seq)
                release_corrupt(queue, &iter, next);
            if ((release || iter.corrupt_to != 0) && next < seq) {
                mpq_dedup_release_range(queue, next, seq);
                count += seq - next;
            }
            next = seq + 1;
            release = all;
        }
        if (next < end)
            release_corrupt(queue, &iter, next);
        release |= iter.corrupt_to != 0;
    }
    if (!release || next >= end)
        return count;
    mpq_dedup_release_range(queue, next, end);
    return count + end - next;
}

/* Reports the loss of `items` held items, which the previous consumer counted but this one cannot
 * find. Saves any corrupt data that may have contained them in corrupt/. */
static void report_missing(struct mpq_consumer *consumer, uint64_t items)
{
    struct mpq_queue *queue = consumer->queue;
    uint64_t position = 0;
    for (uint32_t i = 0; i < consumer->held.count; i++) {
        struct mpq_segment *mapping = consumer->held.segments[i].mapping;
        if (mapping == nullptr)
            continue;
        struct mpq_frame_iter iter = mpq_frames_below(mapping, consumer->record.window_position);
        while (mpq_frame_next(queue, &iter))
            ;
        if (iter.corrupt_to == 0)
            continue;
        mpq_quarantine(queue, mapping, iter.corrupt_from, iter.corrupt_to);
        mpq_segment_set_corrupt(queue, mapping->generation);
        position = position != 0 ? position : MPQ_POSITION(mapping->generation, iter.corrupt_from);
    }
    /* Release the deduplication keys of the lost items, so that producers can put them again. It is
     * not known which items were lost, so there are two steps:
     * - Release the keys of all items in corrupt data.
     * - If the corrupt data cannot account for all the lost items, a whole file is missing. A lost
     *   file looks the same as a reclaimed one, so release the keys of all items that are no longer
     *   on disk. */
    if (queue->dedup != nullptr && release_unreadable(consumer, false) < items)
        (void)release_unreadable(consumer, true);
    mpq_defer_held_loss(consumer, position, items);
}

/* Syncs the segments in which the previous consumer may have stored retry delays for items in the
 * ack window. Poisons the queue if a sync fails.
 *
 * A retry delay must be as durable as an ack. The next cursor write makes the previous consumer's
 * acks durable, and it can happen before this consumer reads the delayed items. The delays must
 * therefore be synced now. */
static mpq_status sync_window_delays(struct mpq_consumer *consumer, struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    const struct mpq_control *control = queue->control;
    const uint64_t start = consumer->record.window_position;
    const uint64_t read = mpq_min64(mpq_load(control->read_position), mpq_tail_position(control));
    const uint64_t end = mpq_min64(read, mpq_load(control->delayed_end));
    uint64_t generation = mpq_max64(MPQ_POSITION_GEN(start), mpq_load(control->oldest_generation));
    for (; start < end && generation <= MPQ_POSITION_GEN(end); generation++) {
        struct mpq_segment *segment = mpq_segment_acquire(queue, generation, error);
        if (segment == nullptr && mpq_error_is_inconclusive(error))
            return error->status;
        if (segment != nullptr && queue->io->msync(queue->io, segment->base, segment->bytes) != 0)
            mpq_poison(queue, errno, MPQ_STAGE_SEGMENT);
        mpq_segment_release(segment);
    }
    return MPQ_OK;
}

/* Returns the put time of the first item in the ack window, or 0 if it cannot be read. */
static uint64_t oldest_unread_at(const struct mpq_consumer *consumer)
{
    struct mpq_queue *queue = consumer->queue;
    const uint64_t tail = mpq_tail_position(queue->control);
    uint64_t position = consumer->record.window_position, time = 0;
    /* The window can start at the end of a segment, so the item may be in the next one. */
    for (int tries = 0; tries < 2 && time == 0 && position < tail; tries++) {
        struct mpq_error ignored;
        struct mpq_segment *segment =
            mpq_segment_acquire(queue, MPQ_POSITION_GEN(position), &ignored);
        if (segment != nullptr) {
            struct mpq_frame_iter iter = mpq_frames_below(segment, tail);
            iter.next = mpq_max64(iter.next, MPQ_POSITION_OFF(position));
            if (mpq_frame_next(queue, &iter))
                time = iter.frame.header.enqueued_at;
        }
        mpq_segment_release(segment);
        position = MPQ_POSITION(MPQ_POSITION_GEN(position) + 1, MPQ_SEGMENT_FIRST);
    }
    return time;
}

mpq_status mpq_held_load(struct mpq_consumer *consumer, struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_queue *queue = consumer->queue;
    struct mpq_consumer_snapshot *record = &consumer->record;
    const bool read_marks =
        record->held_items != 0 ||
        consumer->slot_committed_mark_number[0] != record->committed_mark_number ||
        consumer->slot_committed_mark_number[1] != record->committed_mark_number;
    if (sync_window_delays(consumer, error) != MPQ_OK)
        return error->status;
    if (!read_marks && mpq_load(queue->control->held_segments) == 0)
        return MPQ_OK;
    if (record->held_items != 0)
        consumer->fairness.oldest_unread_at = oldest_unread_at(consumer);
    struct mpq_generations found;
    mpq_status status = mpq_generations_list(queue, &found, error);
    record->held_items = record->first_held = 0;
    uint64_t next_seq = 0;
    for (uint32_t i = 0; i < found.count && status == MPQ_OK; i++) {
        const uint64_t generation = found.list[i];
        if (MPQ_POSITION(generation, MPQ_SEGMENT_FIRST) >= record->window_position ||
            mpq_ring_is_kept(queue, generation))
            continue;
        struct mpq_held_segment *segment =
            mpq_held_segment_add(consumer, generation, next_seq, error);
        if (segment == nullptr) {
            status = error->status;
            break;
        }
        segment->trimmed_bytes = mpq_segment_trimmed_bytes(queue, generation);
        /* A segment can be recorded as trimmed and still have all its disk blocks, if a crash
         * interrupted the trim or the file was copied. Unless the file is sparse, leave `holes`
         * unset so that the segment is trimmed again. */
        if (segment->trimmed_bytes != 0 && mpq_segment_is_sparse(queue, generation))
            segment->holes = MPQ_HOLES_LARGE;
        if (read_marks && segment->mapping != nullptr) {
            status = load_segment(consumer, segment, &next_seq, error);
            mpq_release_pages(queue->io, segment->mapping->base, segment->mapping->bytes);
        }
    }
    queue->io->free(queue->io, found.list);
    if (status != MPQ_OK)
        return status;
    mpq_held_count_detached(consumer);
    consumer->held.emptied = consumer->held.unfreed;
    return MPQ_OK;
}

void mpq_held_reconcile(struct mpq_consumer *consumer, uint64_t expected)
{
    struct mpq_consumer_snapshot *record = &consumer->record;
    const bool differs = record->held_items != expected;
    if (record->held_items < expected)
        report_missing(consumer, expected - record->held_items);
    else
        /* If more unresolved items were found than expected, corruption has erased some resolved
         * marks. Those items will be delivered again, so subtract them from the total of resolved
         * items. */
        record->totals.resolved_items -=
            mpq_min64(record->held_items - expected, record->totals.resolved_items);
    if (differs)
        mpq_recount(consumer);
}
