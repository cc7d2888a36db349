/* corruption.c - Skip corrupt data, count the items that it contained, and report the loss once.
 *
 * Sequence numbers jump forward whenever the control file is rebuilt, as after a reboot. The
 * control file records only the latest jump. If the segment that recorded an earlier jump is lost,
 * the skipped numbers look like lost items. A "long range" is a range of missing numbers that may
 * contain an earlier jump: it starts before the latest jump and is larger than the ack window.
 *
 * I1. Each missing sequence number counts as one lost item, unless it was already resolved or was
 *     never issued. In a long range, it is not known which numbers were issued, so the count is
 *     limited to the number of items that are not accounted for elsewhere (but at least 1). For
 *     example, if 100 items were put, 60 are resolved and 30 are still readable, the range has lost
 *     10. If there are several long ranges, each one after the first is assumed to have lost one
 *     item.
 * I2. The window start does not pass the start of a lost range until the whole range is counted.
 * I3. Corrupt bytes are quarantined (copied to corrupt/), if space allows, before the consumer
 *     skips them.
 * I4. A lost item stays unresolved until the consumer reports it, because the queue's totals may be
 *     the only evidence of the loss. If items are lost in a long range or at the end of the log,
 *     the sequence numbers around them do not show how many there were. Only the difference between
 *     the number of unresolved items and the number of readable items does. */
#include "ack/corruption.h"

#include "base/error.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "shm/sigbus.h"
#include "log/frame.h"
#include "log/quarantine.h"
#include "log/segment.h"
#include "producer/dedup.h"
#include "ack/ack.h"
#include "ack/inflight.h"
#include "ack/window.h"

static void format_loss(struct mpq_queue *queue, uint64_t generation, uint64_t offset,
                        uint64_t items, uint64_t bytes, struct mpq_error *error)
{
    const char *noun = items == 1 ? "item" : "items";
    char name[MPQ_NAME_MAX];
    mpq_segment_name(generation, name);
    if (offset == 0)
        mpq_fail(error, MPQ_CORRUPT,
                 "%s: %s is missing or corrupt: %llu %s lost. Put the lost items again, or recover "
                 "them from a backup. The next read continues with the following item",
                 queue->path, generation != 0 ? name : "a segment with unacked items",
                 (unsigned long long)items, noun);
    else
        mpq_fail(error, MPQ_CORRUPT,
                 "%s: corruption in segment %llu at offset %llu: %llu %s lost. The corrupt bytes "
                 "were saved in corrupt/ if space allowed. The next read continues with the "
                 "following item",
                 queue->path, (unsigned long long)generation, (unsigned long long)offset,
                 (unsigned long long)items, noun);
    if (error != nullptr) {
        error->generation = generation;
        error->offset = offset;
        error->lost_items = items;
        error->lost_bytes = bytes;
    }
}

static void post_loss(struct mpq_queue *queue, uint64_t items, uint64_t bytes)
{
    queue->event_info.lost_items += items;
    queue->event_info.lost_bytes += bytes;
    mpq_event_post(queue, MPQ_EVENT_LOSS);
}

mpq_status mpq_report_corruption(struct mpq_consumer *consumer, uint64_t generation,
                                 uint64_t offset, uint64_t items, uint64_t bytes,
                                 struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_queue *queue = consumer->queue;
    mpq_counter_add(queue->control->loss_events, 1);
    post_loss(queue, items, bytes);
    format_loss(queue, generation, offset, items, bytes, error);
    return MPQ_CORRUPT;
}

mpq_status mpq_fail_peek_corrupt(struct mpq_queue *queue, struct mpq_error *error)
{
    return mpq_fail(error, MPQ_CORRUPT,
                    "%s: the next item is corrupt; call reserve() to record the loss and skip it",
                    queue->path);
}

void mpq_segment_set_corrupt(struct mpq_queue *queue, uint64_t generation)
{
    struct mpq_ring_entry *entry = mpq_ring_at(queue, generation);
    if (mpq_load(entry->generation) == generation)
        atomic_fetch_or(&entry->bytes, MPQ_RING_CORRUPT);
}

/* Sequence numbers jump forward when the control file is rebuilt, for example after a reboot.
 * Returns how many numbers in [first, upto) the latest jump skipped. Earlier jumps are not counted,
 * because the control file records only the latest one. */
static uint64_t count_unissued(const struct mpq_queue *queue, uint64_t first, uint64_t upto)
{
    const uint64_t from = mpq_max64(first, mpq_load(queue->control->epoch_previous_seq));
    const uint64_t to = mpq_min64(upto, mpq_load(queue->control->epoch_first_seq));
    return mpq_excess(to, from);
}

/* Returns the sequence number that follows the last item of segment `generation`. That segment may
 * be corrupt, so the sequence number is read from a later segment or from the tail. Returns
 * UINT64_MAX and sets `error` if a later segment cannot be mapped but may be intact. */
static uint64_t seq_at_end(struct mpq_queue *queue, uint64_t generation, uint64_t seq,
                           const struct mpq_tail_snapshot *tail, struct mpq_error *error)
{
    for (uint64_t next = generation + 1; next <= MPQ_POSITION_GEN(tail->position); next++) {
        struct mpq_roll roll;
        mpq_guarded_lock(queue);
        struct mpq_segment *segment = mpq_segment_map(queue, next, error);
        bool found = segment != nullptr && mpq_roll_read(queue, segment, &roll);
        const uint64_t limit = next == MPQ_POSITION_GEN(tail->position)
                                   ? MPQ_POSITION_OFF(tail->position)
                                   : UINT64_MAX;
        struct mpq_frame_info info;
        if (!found && segment != nullptr &&
            (mpq_frame_read(queue, segment, MPQ_SEGMENT_FIRST, seq, &info) == MPQ_FRAME_VALID ||
             mpq_frame_search(queue, segment, MPQ_SEGMENT_FIRST, limit, seq, true, &info) != 0)) {
            roll.previous_seq = info.header.seq;
            found = true;
        }
        mpq_guarded_unlock(queue);
        if (found)
            return roll.previous_seq;
        if (segment == nullptr && error->status != MPQ_CORRUPT)
            return UINT64_MAX;
    }
    return mpq_issued_seq_end(queue->control, tail->next_seq);
}

bool mpq_segment_is_truncated(struct mpq_queue *queue, const struct mpq_segment *segment,
                              uint64_t seq)
{
    const struct mpq_tail_snapshot tail = mpq_tail_read(queue->control);
    /* If the last segment's file ends before the tail, it counts as truncated even if the missing
     * items were already recorded as lost. Otherwise the consumer would take the end of the file
     * for the end of the segment, and would reclaim a segment to which producers are still
     * appending. */
    if (segment->generation == MPQ_POSITION_GEN(tail.position))
        return MPQ_POSITION_OFF(tail.position) > segment->bytes;
    /* If seq_at_end() fails, mpq_skip_corruption() calls it again and reports the error. */
    struct mpq_error ignored;
    return mpq_segment_header_check(queue, segment->base, segment->bytes, segment->generation) !=
               MPQ_OK &&
           seq_at_end(queue, segment->generation, seq, &tail, &ignored) > seq;
}

/* Counts the consecutive missing or unusable segment files from `generation` up to the tail. The
 * caller has found that the first one is missing or unusable, so the result is at least 1. */
static uint64_t count_missing_segments(struct mpq_queue *queue, uint64_t generation,
                                       uint64_t tail_position)
{
    uint64_t count = 0;
    bool missing = true;
    struct mpq_error error;
    mpq_guarded_lock(queue);
    while (missing) {
        count++;
        missing = MPQ_POSITION(generation + count, MPQ_SEGMENT_FIRST) < tail_position &&
                  mpq_segment_map(queue, generation + count, &error) == nullptr &&
                  error.status == MPQ_CORRUPT;
    }
    mpq_guarded_unlock(queue);
    return count;
}

/* The items [first, next_seq), which were stored at the unreadable positions [from, to). */
struct lost_range {
    uint64_t first, next_seq, from, to;
};

/* Returns the range that starts at the unreadable position `from`, where item `seq` was expected.
 * `segment` is NULL if the file is missing. If seq_at_end() fails, next_seq is UINT64_MAX. */
static struct lost_range find_range(struct mpq_queue *queue, struct mpq_segment *segment,
                                    uint64_t from, uint64_t seq,
                                    const struct mpq_tail_snapshot *tail, struct mpq_error *error)
{
    const uint64_t generation = MPQ_POSITION_GEN(from), offset = MPQ_POSITION_OFF(from);
    const bool last = MPQ_POSITION_GEN(tail->position) == generation;
    const uint64_t limit = last ? MPQ_POSITION_OFF(tail->position) : UINT64_MAX;
    struct lost_range range = {.first = seq, .from = from};
    /* The expected item `seq` may not exist, because sequence numbers can jump forward at the start
     * of a segment or after a rebuild of the control file. In that case, start the range after the
     * jump. The skipped numbers were never issued or were already counted as lost. */
    struct mpq_roll roll;
    if (offset == MPQ_SEGMENT_FIRST && segment != nullptr && mpq_roll_read(queue, segment, &roll) &&
        roll.base_seq > seq)
        range.first = roll.base_seq;
    else if (count_unissued(queue, seq, seq + 1) != 0)
        range.first = mpq_load(queue->control->epoch_first_seq);
    struct mpq_frame_info info;
    uint64_t found = 0;
    if (segment != nullptr)
        found = mpq_frame_search(queue, segment, offset + MPQ_FRAME_ALIGN, limit, seq, true, &info);
    if (found != 0) {
        range.next_seq = info.header.seq;
        const uint64_t pads = mpq_frame_pads_before(queue, segment, offset + MPQ_FRAME_ALIGN, found,
                                                    seq, &range.next_seq);
        range.to = MPQ_POSITION(generation, pads != 0 ? pads : found);
    } else {
        /* Skip consecutive missing files in one step. Skipping them one at a time would take
         * quadratic time, because each call of seq_at_end() tries to open all the others. */
        const uint64_t files =
            segment != nullptr ? 1 : count_missing_segments(queue, generation, tail->position);
        range.to = mpq_min64(MPQ_POSITION(generation + files, 0), tail->position);
        range.next_seq = seq_at_end(queue, generation, seq, tail, error);
    }
    return range;
}

static uint64_t count_issued(const struct mpq_queue *queue, const struct lost_range *range)
{
    return range->next_seq - range->first - count_unissued(queue, range->first, range->next_seq);
}

static bool is_long(const struct mpq_queue *queue, const struct lost_range *range)
{
    return count_issued(queue, range) > queue->initial_options.window_items &&
           range->first < mpq_load(queue->control->epoch_previous_seq);
}

/* The result of counting the unresolved items, including the lost items that have not been reported
 * yet (I4). */
struct backlog {
    uint64_t items; /* A lost range whose size is unknown (see I1) counts as one item. */
    /* The total size of the readable items. The size of lost items is not estimated, because too
     * high an estimate could make the queue look full forever. */
    uint64_t bytes;
    uint64_t seq; /* the sequence number expected in the next frame */
    /* True if the count may be too low, because a segment that may be intact cannot be mapped. */
    bool incomplete;
    bool has_long_range;
};

static void count_range(struct mpq_consumer *consumer, const struct lost_range *range,
                        struct backlog *found)
{
    found->seq = range->next_seq;
    if (is_long(consumer->queue, range)) {
        found->has_long_range = true;
        found->items++;
        return;
    }
    found->items += count_issued(consumer->queue, range);
    for (uint64_t seq = range->first; seq < range->next_seq && mpq_in_window(consumer, seq); seq++)
        found->items -= mpq_is_acked(consumer->queue, seq);
}

/* Returns true if skipping the range would lose an unresolved item. The result is false if, for
 * example, a repair has already counted the range's items as lost. */
static bool has_unresolved(struct mpq_consumer *consumer, const struct lost_range *range)
{
    struct backlog found = {};
    if (range->next_seq <= range->first)
        return false;
    count_range(consumer, range, &found);
    return found.items != 0 || !mpq_is_acked(consumer->queue, range->first);
}

/* Counts the items from `position` to the end of its segment, and returns the next generation to
 * count. This function must find the same lost ranges as step() in consumer/ordered_scan.c. */
static uint64_t count_segment(struct mpq_consumer *consumer, uint64_t position,
                              const struct mpq_tail_snapshot *tail, struct backlog *found)
{
    struct mpq_queue *queue = consumer->queue;
    const uint64_t generation = MPQ_POSITION_GEN(position);
    struct mpq_error error;
    struct mpq_segment *segment = mpq_segment_acquire(queue, generation, &error);
    found->incomplete |= segment == nullptr && error.status != MPQ_CORRUPT;
    while (position < tail->position && MPQ_POSITION_GEN(position) == generation) {
        const uint64_t offset = MPQ_POSITION_OFF(position);
        struct mpq_frame_info frame;
        const enum mpq_frame_result result =
            segment == nullptr ? MPQ_FRAME_CORRUPT
                               : mpq_frame_read(queue, segment, offset, found->seq, &frame);
        if (result == MPQ_FRAME_VALID) {
            position += frame.extent >> 5;
            if (frame.code == MPQ_PAD)
                continue;
            found->seq = frame.header.seq + 1;
            if (!mpq_is_acked(queue, frame.header.seq)) {
                found->items++;
                found->bytes += frame.extent;
            }
            continue;
        }
        if (result == MPQ_FRAME_END && offset + MPQ_FRAME_ALIGN >= segment->bytes &&
            !mpq_segment_is_truncated(queue, segment, found->seq))
            break;
        const struct lost_range range =
            find_range(queue, segment, position, found->seq, tail, &error);
        if (range.next_seq == UINT64_MAX)
            found->incomplete = true;
        else if (range.next_seq > range.first)
            count_range(consumer, &range, found);
        position = range.to;
    }
    mpq_segment_release(segment);
    return mpq_max64(generation + 1, MPQ_POSITION_GEN(position));
}

static struct backlog count_backlog(struct mpq_consumer *consumer,
                                    const struct mpq_tail_snapshot *tail)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const struct mpq_consumer_snapshot *record = &consumer->record;
    struct backlog found = {.items = record->held_items, .seq = record->window_start};
    for (uint32_t i = 0; i < consumer->held.count; i++)
        found.bytes += consumer->held.segments[i].bytes;
    uint64_t generation = mpq_max64(MPQ_POSITION_GEN(record->window_position),
                                    mpq_load(consumer->queue->control->oldest_generation));
    while (generation <= MPQ_POSITION_GEN(tail->position)) {
        const uint64_t start = MPQ_POSITION(generation, MPQ_SEGMENT_FIRST);
        generation =
            count_segment(consumer, mpq_max64(start, record->window_position), tail, &found);
    }
    return found;
}

/* Returns an upper bound on the items lost in a range of unknown size (a "long range", see I1). The
 * bound is the number of items ever put, minus the resolved items and the unresolved items that
 * were found outside the range. It is at least 1. Returns UINT64_MAX if the tail cannot be read. */
static uint64_t long_range_limit(struct mpq_consumer *consumer)
{
    struct mpq_tail_snapshot tail;
    if (!mpq_tail_read_verified(consumer->queue->control, &tail))
        return UINT64_MAX;
    const uint64_t known =
        consumer->record.totals.resolved_items + count_backlog(consumer, &tail).items;
    return 1 + tail.items - mpq_min64(known, tail.items);
}

/* Commits the totals of resolved items and bytes after they changed without an ack, as when a loss
 * is counted. Also requests a write of the cursor file. Without that write, the next rebuild would
 * restore the old totals and the loss would be reported twice. */
static void commit_totals(struct mpq_consumer *consumer)
{
    consumer->record_changed = consumer->cursor_dirty = true;
    mpq_resolve_commit(consumer);
}

void mpq_recount(struct mpq_consumer *consumer)
{
    struct mpq_tail_snapshot tail;
    if (!mpq_tail_read_verified(consumer->queue->control, &tail))
        return;
    struct mpq_totals *totals = &consumer->record.totals;
    const struct backlog found = count_backlog(consumer, &tail);
    const uint64_t resolved = mpq_excess(tail.items, found.items);
    /* `resolved` is too high if count_backlog() missed unresolved items, which can happen in two
     * ways:
     * - It could not map a segment. Leave resolved_items unchanged in that case.
     * - It counted a lost range of unknown size as a single item. `resolved` is then only an upper
     *   bound, so use it to lower resolved_items but never to raise it. */
    if (!found.incomplete && (!found.has_long_range || resolved < totals->resolved_items))
        totals->resolved_items = resolved;
    totals->resolved_bytes = mpq_excess(tail.bytes, found.bytes);
    commit_totals(consumer);
}

/* Forgets the deduplication keys of the unresolved items in a lost range, so that producers can put
 * those items again. */
static void release_keys(struct mpq_consumer *consumer, const struct mpq_segment *segment,
                         const struct lost_range *range)
{
    uint64_t seq = range->first;
    const uint64_t offset = MPQ_POSITION_OFF(range->from);
    const uint64_t end = offset + ((range->to - range->from) << 5);
    if (!mpq_is_acked(consumer->queue, seq))
        mpq_dedup_release_lost(consumer->queue,
                               mpq_dedup_identify(consumer->queue, segment, offset, end, seq));
    for (; seq < range->next_seq && mpq_in_window(consumer, seq); seq++)
        if (!mpq_is_acked(consumer->queue, seq))
            mpq_dedup_release_range(consumer->queue, seq, seq + 1);
    mpq_dedup_release_range(consumer->queue, seq, range->next_seq);
}

/* Returns the generation of the missing file that held the items of `range`, or 0 if it is unknown.
 * This is normally the generation in which the range starts.
 *
 * The exception is a "placeholder", which is a generation number that never had a file or a ring
 * entry. When a rebuild of the control file finds items missing at the end of the log, it skips one
 * generation number on purpose, so that the consumer will find no file there and report the loss.
 * The placeholder's number is not that of the lost file. A placeholder can be recognized because
 * the segment after it starts a new epoch. If the range starts in a placeholder, the result depends
 * on which rebuild created the placeholder:
 * - For the latest rebuild, it is the generation that the rebuild saved in
 *   control->missing_generation.
 * - For an earlier rebuild, it is 0. */
static uint64_t missing_generation(struct mpq_queue *queue, const struct lost_range *range)
{
    const uint64_t generation = MPQ_POSITION_GEN(range->from);
    struct mpq_roll next;
    if (mpq_load(mpq_ring_at(queue, generation)->generation) == generation)
        return generation;
    if (range->next_seq == mpq_load(queue->control->epoch_previous_seq))
        return mpq_load(queue->control->missing_generation);
    const bool same_epoch = mpq_roll_read_file(queue, MPQ_POSITION_GEN(range->to), &next) &&
                            next.previous_seq == next.base_seq;
    return same_epoch ? generation : 0;
}

/* Resolves the items of a range as lost, and resumes the scan after the range. Seqs that were
 * already resolved, or that the latest rebuild skipped, are not counted. Returns MPQ_CORRUPT if any
 * item was lost, and MPQ_OK if none was.
 *
 * The first item of the range is resolved last, so the window start stays there until the whole
 * range is counted. If this process dies partway through, the next consumer finds the range again
 * and counts the remaining items. */
static mpq_status record_loss(struct mpq_consumer *consumer, const struct lost_range *range,
                              const struct mpq_segment *segment, struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_queue *queue = consumer->queue;
    const uint64_t first = range->first, next_seq = range->next_seq;
    const uint64_t from = range->from, to = range->to;
    const uint64_t extent = MPQ_POSITION_GEN(from) == MPQ_POSITION_GEN(to) ? (to - from) << 5 : 0;
    uint64_t lost = 0;
    if (next_seq > first) {
        const mpq_status status = mpq_window_make_room(consumer, next_seq - 1, error);
        if (status != MPQ_OK)
            return status;
        release_keys(consumer, segment, range);
        const bool first_lost = !mpq_is_acked(queue, first);
        const uint64_t limit = is_long(queue, range) ? long_range_limit(consumer) : UINT64_MAX;
        const struct mpq_scan_result unreadable = {.frame.header.seq = first};
        struct mpq_entry *entry = mpq_window_append(consumer, &unreadable, MPQ_ENTRY_LOST);
        uint64_t seq = first + 1;
        for (; seq < next_seq && mpq_in_window(consumer, seq); seq++) {
            if (lost + first_lost == limit || mpq_is_acked(queue, seq) ||
                count_unissued(queue, seq, seq + 1) != 0)
                continue;
            lost++;
            mpq_resolve(consumer, seq, !first_lost && lost == 1 ? extent : 0, MPQ_RESOLVE_LOST);
        }
        if (first_lost) {
            lost++;
            mpq_resolve(consumer, first, extent, MPQ_RESOLVE_LOST);
        }
        /* The ack window has no bits for the remaining lost items, so add them directly to the
         * totals. */
        const uint64_t beyond =
            mpq_min64(next_seq - seq - count_unissued(queue, seq, next_seq), limit - lost);
        lost += beyond;
        consumer->record.totals.resolved_items += beyond;
        consumer->record.totals.lost_items += beyond;
        entry->state = MPQ_ENTRY_RESOLVED;
        consumer->read_seq = next_seq;
        /* The lost range extends beyond the ack window, and every item in the window is now
         * resolved. Move the window to the end of the range. */
        if (seq < next_seq)
            consumer->record.window_start = next_seq - 1;
    }
    consumer->read_position = to;
    mpq_resolve_commit(consumer);
    if (lost == 0)
        return MPQ_OK;
    mpq_segment_set_corrupt(queue, MPQ_POSITION_GEN(from));
    /* The sizes of the lost items are unknown, so recompute the totals of resolved items and bytes
     * from the items that remain. */
    mpq_recount(consumer);
    const uint64_t at =
        segment == nullptr ? MPQ_POSITION(missing_generation(queue, range), 0) : from;
    return mpq_report_corruption(consumer, MPQ_POSITION_GEN(at), MPQ_POSITION_OFF(at), lost, extent,
                                 error);
}

mpq_status mpq_skip_corruption(struct mpq_consumer *consumer, struct mpq_segment *segment,
                               struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_queue *queue = consumer->queue;
    /* Validate the control file first, because the corrupt range may end at the tail position that
     * is stored there. */
    mpq_status status = mpq_check_control(queue, error);
    if (status != MPQ_OK)
        return status;
    const struct mpq_tail_snapshot tail = mpq_tail_read(queue->control);
    const uint64_t from = consumer->read_position;
    const uint64_t generation = MPQ_POSITION_GEN(from), offset = MPQ_POSITION_OFF(from);
    const struct lost_range range =
        find_range(queue, segment, from, consumer->read_seq, &tail, error);
    if (range.next_seq == UINT64_MAX)
        return error->status;
    if (consumer->peeking && has_unresolved(consumer, &range))
        return mpq_fail_peek_corrupt(queue, error);
    if (segment != nullptr)
        mpq_quarantine(queue, segment, offset,
                       mpq_min64(offset + ((range.to - from) << 5), segment->bytes));
    status = record_loss(consumer, &range, segment, error);
    if (status == MPQ_CORRUPT && segment == nullptr)
        mpq_counter_add(queue->control->lost_segments,
                        count_missing_segments(queue, generation, tail.position));
    return status;
}

void mpq_defer_error_locked(struct mpq_consumer *consumer, const struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_error *pending = &consumer->pending_error;
    if (consumer->has_pending_error && error->status != MPQ_CORRUPT)
        return;
    /* If an earlier loss has not been reported yet, combine the two losses into one error. */
    if (consumer->has_pending_error && pending->status == MPQ_CORRUPT) {
        const uint64_t items = pending->lost_items + error->lost_items;
        const uint64_t bytes = pending->lost_bytes + error->lost_bytes;
        *pending = *error;
        format_loss(consumer->queue, error->generation, error->offset, items, bytes, pending);
    } else {
        *pending = *error;
    }
    consumer->has_pending_error = true;
}

void mpq_defer_error(struct mpq_consumer *consumer, const struct mpq_error *error)
{
    mpq_mutex_lock(&consumer->mutex);
    mpq_defer_error_locked(consumer, error);
    mpq_mutex_unlock(&consumer->mutex);
}

void mpq_defer_held_loss(struct mpq_consumer *consumer, uint64_t position, uint64_t items)
{
    struct mpq_error error;
    consumer->record.held_items += items;
    consumer->held.missing = items;
    consumer->held.file_missing = position == 0;
    post_loss(consumer->queue, items, 0);
    format_loss(consumer->queue, MPQ_POSITION_GEN(position), MPQ_POSITION_OFF(position), items, 0,
                &error);
    mpq_defer_error_locked(consumer, &error);
}

void mpq_commit_held_loss(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const uint64_t items = consumer->held.missing;
    if (items == 0)
        return;
    mpq_counter_add(consumer->queue->control->loss_events, 1);
    mpq_counter_add(consumer->queue->control->lost_segments, consumer->held.file_missing);
    consumer->held.missing = 0;
    consumer->record.held_items -= items;
    consumer->record.totals.lost_items += items;
    consumer->record.totals.resolved_items += items;
    commit_totals(consumer);
}

static mpq_status take_loss_guarded(struct mpq_consumer *consumer, bool *taken,
                                    struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, nullptr);
    *taken = consumer->has_pending_error && consumer->pending_error.status == MPQ_CORRUPT;
    if (*taken) {
        *error = consumer->pending_error;
        consumer->has_pending_error = false;
        mpq_commit_held_loss(consumer);
    }
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

bool mpq_take_pending_loss(struct mpq_consumer *consumer, struct mpq_error *error)
{
    bool taken = false;
    (void)take_loss_guarded(consumer, &taken, error);
    return taken;
}
