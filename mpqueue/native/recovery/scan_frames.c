/* scan_frames.c - Scan every frame from the durable window start on during a rebuild.
 *
 * The durable watermark is the position up to which the log is known to have been flushed. A
 * segment's roll record stores its first sequence number and where the previous segment ended. To
 * close a segment is to account for any items that are missing after its last readable frame.
 *
 * I1. A frame with valid checksums is kept even if its state is still CLAIMED, unless its batch
 *     is incomplete.
 * I2. Corruption below the watermark stays in place for the consumer to report. During a repair,
 *     the scan counts the affected items as lost instead.
 * I3. Above the watermark a torn write looks the same as corruption. The affected items and the
 *     rest of their batches are counted as torn, quarantined, and turned into gaps or padding. If
 *     the machine has not rebooted, no write can be torn, so invalid data is treated as corruption
 *     (I2). */
#include <string.h>

#include "base/error.h"
#include "shm/handle.h"
#include "shm/meta.h"
#include "log/frame.h"
#include "log/mark.h"
#include "log/segment.h"
#include "log/segment_epoch.h"
#include "log/watermark.h"
#include "ack/inflight.h"
#include "log/generations.h"
#include "recovery/rebuild_control.h"

/* Returns true if recovery can skip the body checksum of a published item at this position, because
 * the item is known to have been flushed. A repair skips no checksums. */
static bool is_trusted(const struct mpq_rebuild_state *r, uint64_t generation, uint64_t offset)
{
    return !r->options->repair && MPQ_POSITION(generation, offset) < r->durable;
}

/* Returns true if a power cut cannot have damaged the data at this position, because the data was
 * flushed or the machine has not rebooted since it was written. Invalid data at such a position is
 * corruption rather than a torn write. */
static bool is_guaranteed(const struct mpq_rebuild_state *r, uint64_t generation, uint64_t offset)
{
    return MPQ_POSITION(generation, offset) < mpq_max64(r->durable, r->bounds.position);
}

/* ---- changes to segments */

static void set_state(struct mpq_rebuild_state *r, struct mpq_segment *segment, uint64_t offset,
                      unsigned code)
{
    if (!mpq_rebuild_may_write(r))
        return;
    struct mpq_frame *frame = (void *)(segment->base + offset);
    uint64_t now = mpq_load(*mpq_frame_state(frame));
    if (MPQ_STATE_CODE(now) != code && !(code == MPQ_READY && mpq_mark_code(now) != 0))
        mpq_store(*mpq_frame_state(frame), MPQ_STATE(MPQ_STATE_INC(now), code));
}

void mpq_rebuild_pad(struct mpq_rebuild_state *r, struct mpq_segment *segment, uint64_t from,
                     uint64_t to)
{
    if (!mpq_rebuild_may_write(r) || to < from + MPQ_FRAME_HEADER)
        return;
    struct mpq_frame header = {
        .state = MPQ_STATE(0, MPQ_PAD),
        .seq = r->next,
        .length = (uint32_t)(to - from - MPQ_FRAME_HEADER),
        .flags = MPQ_FLAG_PAD,
    };
    mpq_frame_header_write(r->queue, segment, from, &header);
}

#define TORN_SPAN_MAX (4u << 20)

static void quarantine_torn(struct mpq_rebuild_state *r, struct mpq_segment *segment)
{
    if (r->torn_to != 0)
        mpq_rebuild_quarantine(r, segment, r->torn_from, r->torn_to);
    r->torn_to = 0;
}

/* Records that a power cut left the bytes [from, to) partly written, so that quarantine_torn()
 * saves them in corrupt/. Nearby ranges are merged, because that directory keeps only a limited
 * number of files. */
static void note_torn(struct mpq_rebuild_state *r, struct mpq_segment *segment, uint64_t from,
                      uint64_t to)
{
    if (to > r->torn_from + TORN_SPAN_MAX)
        quarantine_torn(r, segment);
    r->torn_from = r->torn_to == 0 ? from : mpq_min64(r->torn_from, from);
    r->torn_to = mpq_max64(r->torn_to, to);
}

/* ---- scanning */

static void add_to_batch(struct mpq_rebuild_state *r, uint64_t offset,
                         const struct mpq_frame_info *info)
{
    r->batch_ready[r->batch_count] = info->code == MPQ_READY;
    r->batch[r->batch_count++] = offset;
    r->batch_end = offset + info->extent;
}

static void drop_batch(struct mpq_rebuild_state *r, struct mpq_segment *segment)
{
    const uint64_t torn_before = r->torn;
    while (r->batch_count > 0) {
        r->batch_count--;
        r->torn += r->batch_ready[r->batch_count];
        set_state(r, segment, r->batch[r->batch_count], MPQ_GAP);
        r->report->gaps++;
        r->report->items--;
    }
    if (r->torn != torn_before)
        note_torn(r, segment, r->batch[0], r->batch_end);
    r->batch_seq = 0;
}

/* Keeps the items of a partly scanned batch whose next frame is unreadable. Called when the scan
 * reaches corrupt data or the end of the segment, at a position that a power cut cannot have torn.
 *
 * Unlike a torn write, corruption does not invalidate the rest of a batch, so the intact items are
 * kept. The batch is discarded only if its producer never published it. `upto` is the sequence
 * number at which the batch may continue after the corrupt data. */
static void keep_batch(struct mpq_rebuild_state *r, struct mpq_segment *segment, uint64_t upto)
{
    if (memchr(r->batch_ready, false, r->batch_count) != nullptr) {
        drop_batch(r, segment);
        return;
    }
    r->batch_count = 0;
    r->batch_complete = true;
    r->batch_seq = upto;
}

static void count_frame(struct mpq_rebuild_state *r, const struct mpq_frame_info *info, bool item)
{
    if (mpq_rebuild_is_resolved(r, info->header.seq))
        return;
    r->unresolved++;
    r->accounted++;
    r->unresolved_bytes += info->extent;
    if (item)
        r->report->items++;
    else
        r->report->gaps++;
}

/* Keeps batches atomic after a crash. Called for each item that may not have been flushed, this
 * discards the item's whole batch if part of it is missing. A batch with a resolved item is always
 * kept, because the consumer could have received that item only after the whole batch was written.
 * `item` is false if the frame is a gap. */
static void track_batch(struct mpq_rebuild_state *r, struct mpq_segment *segment, uint64_t offset,
                        const struct mpq_frame_info *info, bool item)
{
    const uint16_t flags = info->header.flags;
    const uint64_t seq = info->header.seq;
    const bool part = (flags & MPQ_FLAG_BATCH) != 0;
    const bool first = (flags & MPQ_FLAG_BATCH_FIRST) != 0;
    const bool follows = part && !first && seq == r->batch_seq;
    const bool was_complete =
        part && !first && ((follows && r->batch_complete) || mpq_rebuild_is_resolved(r, seq - 1));
    const bool continues = follows && (item || was_complete);
    if (!continues) {
        drop_batch(r, segment);
        r->batch_complete = was_complete;
    }
    r->batch_seq = 0;
    if (!part || !(item || was_complete))
        return;
    if (mpq_rebuild_is_resolved(r, seq)) {
        r->batch_complete = true;
        r->batch_count = 0;
    }
    if (!continues && !first && !r->batch_complete) { /* The start of the batch is missing. */
        add_to_batch(r, offset, info);
        drop_batch(r, segment);
        return;
    }
    if (!r->batch_complete)
        add_to_batch(r, offset, info);
    r->batch_seq = seq + 1;
    if ((flags & MPQ_FLAG_BATCH_LAST) != 0 || r->batch_count == MPQ_BATCH_MAX) {
        r->batch_count = 0;
        r->batch_seq = 0;
    }
}

/* Estimates the sequence number of the first unflushed item from the counts in the cursor file.
 * Only numbers from there on can be torn items. Missing numbers below it may have been skipped by
 * the last rebuild, and must not be counted as torn.
 *
 * Use this estimate only if the segment's roll record, which has the exact value, is unreadable.
 * The estimate is too high if a put was still in progress when later items were flushed. */
static uint64_t first_unflushed_seq(const struct mpq_rebuild_state *r)
{
    const struct mpq_cursor_slot *head = (void *)r->slots[0];
    /* Unflushed items are all from one epoch, so their sequence numbers are consecutive. */
    const uint64_t unflushed = mpq_excess(head->claimed_items, head->durable_items);
    return r->valid != 0 ? mpq_excess(head->next_seq, unflushed) : 0;
}

static bool has_torn_roll(const struct mpq_rebuild_state *r, const struct mpq_segment *segment)
{
    struct mpq_roll roll;
    return !is_guaranteed(r, segment->generation, MPQ_SEGMENT_FIRST) &&
           !mpq_roll_read(r->queue, segment, &roll);
}

/* Returns the first sequence number that may be counted as missing from the segment. That is
 * normally r->next. If a power cut tore the segment's roll record, the result is
 * first_unflushed_seq(), limited to the range [r->next, upto]. */
static uint64_t first_torn_seq(const struct mpq_rebuild_state *r, const struct mpq_segment *segment,
                               uint64_t upto)
{
    const uint64_t first = has_torn_roll(r, segment) ? first_unflushed_seq(r) : 0;
    return mpq_max64(r->next, mpq_min64(first, upto));
}

/* Counts the unresolved items with sequence numbers in [first, upto) as missing, and returns how
 * many it counted.
 * - If `guaranteed` is true, a power cut cannot explain their absence. A repair counts them as
 *   lost, and normal recovery leaves them for the consumer to report.
 * - Otherwise they count as torn items, up to a limit of MPQ_SEQ_BLOCK. */
static uint64_t count_missing(struct mpq_rebuild_state *r, bool guaranteed, uint64_t first,
                              uint64_t upto)
{
    uint64_t count = 0, seq = first;
    const uint64_t window = r->queue->initial_options.window_items;
    for (; seq < upto && seq - first < MPQ_SEQ_BLOCK; seq++)
        if (!mpq_rebuild_is_resolved(r, seq) || seq - r->window_start >= window)
            count++;
    if (guaranteed && seq < upto)
        count += upto - seq;
    if (guaranteed && count > window)
        r->uncertain += count - 1;
    r->accounted += count;
    if (!guaranteed)
        r->torn += count;
    else if (r->options->repair)
        r->lost += count;
    else
        r->unresolved += count;
    return count;
}

/* Counts the items with sequence numbers in [r->next, upto) as missing. They were stored in the
 * unreadable bytes [from, to). Torn bytes are replaced with padding. Corrupt bytes are replaced
 * only during a repair. Otherwise they stay in place, so that the consumer reports the loss. */
static void handle_missing(struct mpq_rebuild_state *r, struct mpq_segment *segment, uint64_t from,
                           uint64_t to, uint64_t upto)
{
    const bool guaranteed = is_guaranteed(r, segment->generation, from);
    if (guaranteed && upto > r->next)
        keep_batch(r, segment, upto);
    else
        drop_batch(r, segment);
    /* If the corrupt bytes interrupt a batch, keep_batch() has set r->batch_seq, so that the frame
     * after those bytes is accepted as the rest of the batch. Clear r->batch_seq again if that
     * frame is unpublished or a power cut may have torn it. Such a frame may belong to a different
     * batch that is incomplete and must be discarded. */
    struct mpq_frame_info after;
    if (mpq_frame_read(r->queue, segment, to, upto, &after) == MPQ_FRAME_VALID &&
        (after.code == MPQ_CLAIMED || !is_guaranteed(r, segment->generation, to)))
        r->batch_seq = 0;
    const uint64_t count = count_missing(r, guaranteed, first_torn_seq(r, segment, upto), upto);
    if (guaranteed && !r->options->repair)
        return;
    if (guaranteed) {
        if (count != 0 && !mpq_rebuild_is_resolved(r, r->next) &&
            !mpq_rebuild_lose_key(r, segment, from, to, r->next))
            return;
        mpq_rebuild_quarantine(r, segment, from, to);
        r->lost_bytes += count != 0 ? to - from : 0;
    } else if (count != 0) {
        note_torn(r, segment, from, to);
    }
    mpq_rebuild_pad(r, segment, from, to);
}

/* Decides whether a stored item with a valid header is intact, an unfinished put or corrupt.
 * Updates the frame's state word and the item counts in `r` accordingly. `verified` means that the
 * caller has already found the body checksum valid. */
static void recover_frame(struct mpq_rebuild_state *r, struct mpq_segment *segment, uint64_t offset,
                          const struct mpq_frame_info *info, bool verified)
{
    const uint64_t seq = info->header.seq;
    const bool trust = is_trusted(r, segment->generation, offset);
    const bool guaranteed =
        is_guaranteed(r, segment->generation, offset) && info->code != MPQ_CLAIMED;
    bool item = info->code != MPQ_GAP;
    if (item && (!trust || info->code != MPQ_READY)) {
        if (verified || mpq_body_is_valid(r->queue, segment, offset, &info->header)) {
            set_state(r, segment, offset, MPQ_READY);
        } else if (guaranteed && !r->options->repair) {
            /* Leave the corrupt frame in place. The consumer records the loss when it gets
             * there. */
        } else if (info->code == MPQ_READY && mpq_rebuild_is_resolved(r, seq)) {
            /* The corrupt item was already resolved, so leave it unchanged. Treating it as an
             * unfinished put would discard the other items of its batch too. */
        } else if (!mpq_rebuild_is_resolved(r, seq) && guaranteed) {
            mpq_rebuild_quarantine(r, segment, offset, offset + info->extent);
            r->lost++;
            r->accounted++;
            r->lost_bytes += info->extent;
            if (mpq_rebuild_lose_key(r, segment, offset, offset + info->extent, seq))
                mpq_rebuild_pad(r, segment, offset, offset + info->extent);
            r->next = seq + 1;
            keep_batch(r, segment, r->next);
            return;
        } else {
            if (info->code == MPQ_READY && !mpq_rebuild_is_resolved(r, seq)) {
                r->torn++;
                note_torn(r, segment, offset, offset + info->extent);
            }
            set_state(r, segment, offset, MPQ_GAP);
            item = false;
        }
    }
    count_frame(r, info, item);
    if ((info->header.flags & MPQ_FLAG_DELAYED) != 0 || mpq_mark_code(info->header.state) != 0)
        r->delayed_end = MPQ_POSITION(segment->generation, offset + info->extent);
    if (MPQ_POSITION(segment->generation, offset) >= r->durable)
        track_batch(r, segment, offset, info, item);
    r->kept_end = r->next = seq + 1;
}

/* Returns the offset of a valid frame that lies within the frame `outer`, or 0 if there is none.
 * Frames can appear to overlap if a producer was killed after it wrote a header but before it
 * advanced the tail. That header may remain, with a length that covers items that other producers
 * wrote later. */
static uint64_t find_nested_frame(struct mpq_rebuild_state *r, struct mpq_segment *segment,
                                  uint64_t offset, const struct mpq_frame_info *outer)
{
    struct mpq_frame_info info;
    return mpq_frame_search(r->queue, segment, offset + MPQ_FRAME_ALIGN, offset + outer->extent,
                            r->next, false, &info);
}

#define READ_AHEAD (1024u * 1024u)
/* The scan reads ahead only after frames up to this size. For larger frames, it usually needs just
 * the page that contains the header. */
#define SMALL_EXTENT (32u * 1024u)

/* Reads ahead the segment's pages from `offset` on, because the page cache is empty after a reboot.
 * Returns the offset at which the requested range ends. */
static uint64_t read_ahead(const struct mpq_segment *segment, uint64_t offset)
{
    const uint64_t from = offset & ~(uint64_t)(MPQ_PAGE - 1);
    const uint64_t to = mpq_min64(from + READ_AHEAD, segment->bytes);
    if (to > from)
        mpq_segment_prefetch(segment, from, to);
    return to;
}

/* Quickly counts consecutive items that are complete, flushed and unresolved, which make up most of
 * a backlog. Stops at any other item or at offset `end`, and returns the offset after the last
 * counted item. */
static uint64_t scan_fast(struct mpq_rebuild_state *r, const struct mpq_segment *segment,
                          uint64_t from, uint64_t end)
{
    struct mpq_frame header;
    uint64_t offset = from, seq = r->next;
    for (; is_trusted(r, segment->generation, offset) && !mpq_rebuild_is_resolved(r, seq) &&
           mpq_frame_read_fast(r->queue, segment, offset, end, seq, &header);
         seq++) {
        mpq_prefetch_frame(segment->base + offset + MPQ_PAGE);
        offset += MPQ_FRAME_EXTENT(header.ext_length, header.length);
    }
    if (offset == from)
        return from;
    r->unresolved += seq - r->next;
    r->accounted += seq - r->next;
    r->report->items += seq - r->next;
    r->unresolved_bytes += offset - from;
    r->next = seq;
    r->last = segment->generation;
    r->end = offset;
    r->scanned = MPQ_POSITION(segment->generation, offset);
    return offset;
}

static void scan_segment(struct mpq_rebuild_state *r, struct mpq_segment *segment, uint64_t offset)
{
    struct mpq_queue *queue = r->queue;
    struct mpq_frame_info info = {.extent = 0};
    uint64_t prefetch_end = 0;
    for (;;) {
        if (offset >= prefetch_end && info.extent <= SMALL_EXTENT)
            prefetch_end = read_ahead(segment, offset);
        offset = scan_fast(r, segment, offset, prefetch_end);
        enum mpq_frame_result result = mpq_frame_read(queue, segment, offset, r->next, &info);
        if (result == MPQ_FRAME_END)
            break;
        mpq_prefetch_frame(segment->base + offset + MPQ_PAGE);
        uint64_t found = 0;
        bool verified = false;
        if (result == MPQ_FRAME_CORRUPT) {
            found = mpq_frame_search(queue, segment, offset + MPQ_FRAME_ALIGN, UINT64_MAX, r->next,
                                     false, &info);
        } else if (info.code != MPQ_GAP && !is_trusted(r, segment->generation, offset)) {
            verified = mpq_body_is_valid(queue, segment, offset, &info.header);
            found = verified ? 0 : find_nested_frame(r, segment, offset, &info);
        }
        if (found != 0) {
            (void)mpq_frame_read(queue, segment, found, r->next, &info);
            uint64_t upto = info.header.seq;
            const uint64_t pads = mpq_frame_pads_before(queue, segment, offset + MPQ_FRAME_ALIGN,
                                                        found, r->next, &upto);
            found = pads != 0 ? pads : found;
            handle_missing(r, segment, offset, found, upto);
            r->next = upto;
            offset = found;
            continue;
        }
        if (result == MPQ_FRAME_CORRUPT)
            break;
        if (info.code != MPQ_PAD) {
            recover_frame(r, segment, offset, &info, verified);
            r->last = segment->generation;
            r->end = offset + info.extent;
        }
        offset += info.extent;
        r->scanned = MPQ_POSITION(segment->generation, offset);
    }
    if (is_guaranteed(r, segment->generation, offset))
        keep_batch(r, segment, r->next);
    drop_batch(r, segment);
    quarantine_torn(r, segment);
}

/* Counts the items that are missing after a segment's last readable item, and pads the unused space
 * if necessary. `upto` is the sequence number at which the segment should have ended, according to
 * the next segment. */
static void close_segment(struct mpq_rebuild_state *r, struct mpq_segment *segment, uint64_t upto)
{
    uint64_t end = MPQ_SEGMENT_FIRST;
    if (r->last == segment->generation)
        end = r->end;
    else if (segment->generation == MPQ_POSITION_GEN(r->window_position))
        end = mpq_max64(end, MPQ_POSITION_OFF(r->window_position));
    if (end + MPQ_FRAME_HEADER > segment->bytes) {
        /* No further frame fits in the file. If the segment header does not match the file, the
         * file was truncated and the remaining items are missing. */
        if (mpq_segment_header_check(r->queue, segment->base, segment->bytes,
                                     segment->generation) != MPQ_OK)
            (void)count_missing(r, is_guaranteed(r, segment->generation, end),
                                first_torn_seq(r, segment, upto), upto);
        return;
    }
    struct mpq_frame_info info;
    bool padded = mpq_frame_read(r->queue, segment, end, r->next, &info) == MPQ_FRAME_VALID &&
                  info.code == MPQ_PAD;
    /* If padding already follows the segment's last readable item, there is nothing to do. Any
     * items that are missing below `upto` were counted by the recovery that wrote the padding. */
    if (padded)
        return;
    if (upto > r->next)
        handle_missing(r, segment, end, segment->bytes, upto);
    else if (!is_guaranteed(r, segment->generation, end) || r->options->repair)
        mpq_rebuild_pad(r, segment, end, segment->bytes);
    quarantine_torn(r, segment);
}

/* Returns the index in found->list at which the scan starts if the cursor is lost. That is the
 * index after the newest detached segment, or 0 if no segment is detached. The files after a
 * detached segment may have been reclaimed, so starting earlier would report them as lost. */
static uint32_t first_in_ring(struct mpq_rebuild_state *r, const struct mpq_generations *found)
{
    for (uint32_t i = found->count; i > 0; i--) {
        struct mpq_roll roll;
        const struct mpq_segment *segment = mpq_rebuild_borrow(r, found->list[i - 1]);
        if (segment != nullptr && mpq_roll_read(r->queue, segment, &roll) && roll.detached != 0)
            return i;
    }
    return 0;
}

static void init_scan(struct mpq_rebuild_state *r, const struct mpq_generations *found)
{
    const struct mpq_cursor_slot *head = (void *)r->slots[0];
    const uint32_t first = r->valid != 0 ? 0 : first_in_ring(r, found);
    if (r->valid != 0) {
        r->window_start = head->window_start;
        r->window_position = head->window_position;
        r->durable = head->durable_position;
        r->held_items = head->held_items;
        r->committed_mark_number = head->committed_mark_number;
    } else {
        const uint64_t after = first != 0 ? found->list[first - 1] + 1 : 0;
        r->window_start = 1;
        r->window_position = MPQ_POSITION(first < found->count ? found->list[first] : after, 0);
    }
    if (r->bounds.window_start >= r->window_start) {
        r->window_start = r->bounds.window_start;
        r->window_position = r->bounds.window_position;
        r->held_items = r->bounds.held_items;
        r->committed_mark_number = r->bounds.committed_mark_number;
    }
    /* Segment headers also record how far the queue was flushed, and may be more recent than the
     * cursor file. */
    for (uint32_t i = 0; i < found->count; i++) {
        struct mpq_roll roll;
        struct mpq_segment *segment = mpq_rebuild_borrow(r, found->list[i]);
        if (segment == nullptr)
            continue;
        const struct mpq_watermark flushed = mpq_watermark_read(r->queue, segment);
        r->durable = mpq_max64(r->durable, flushed.position);
        if (r->valid != 0 && flushed.epoch == head->epoch)
            r->bounds.accepted = mpq_max64(r->bounds.accepted, flushed.items);
        if (!mpq_roll_read(r->queue, segment, &roll))
            continue;
        r->durable = mpq_max64(r->durable, roll.durable_position);
        if (r->valid == 0 && i == first)
            r->window_start = roll.base_seq;
    }
    r->next = r->window_start;
    r->scanned = r->window_position;
}

/* Returns the sequence number that follows the previous segment's last item, as recorded in the
 * roll record of segment `to`. Returns 0 if that record cannot be read. */
static uint64_t previous_end_seq(struct mpq_rebuild_state *r, struct mpq_segment *to)
{
    struct mpq_roll roll;
    return to != nullptr && mpq_roll_read(r->queue, to, &roll) ? roll.previous_seq : 0;
}

/* Advances the next expected sequence number to the segment's first one, if all earlier items are
 * accounted for. An earlier recovery may have skipped some numbers, which must not be counted as
 * missing items. */
static void skip_to_base(struct mpq_rebuild_state *r, struct mpq_segment *segment,
                         uint64_t first_seq)
{
    struct mpq_roll roll;
    if (mpq_roll_read(r->queue, segment, &roll) && r->next >= roll.previous_seq)
        r->next = mpq_max64(r->next, mpq_min64(roll.base_seq, first_seq));
}

/* Returns the sequence number at which the segment starts. That is normally `first_seq`, the seq of
 * its first readable item.
 *
 * A power cut may have torn both the segment's roll record and its first frame. If the previous
 * segment is readable up to its end, any items that are missing before `first_seq` must have been
 * in this segment. The result is then the seq of the first missing item. */
static uint64_t infer_base_seq(struct mpq_rebuild_state *r, struct mpq_segment *segment,
                               uint64_t first_seq)
{
    struct mpq_frame_info info;
    const uint64_t previous = segment->generation - 1, end = MPQ_POSITION_OFF(r->scanned);
    if (r->valid == 0 || !has_torn_roll(r, segment) || MPQ_POSITION_GEN(r->scanned) != previous ||
        mpq_frame_read(r->queue, segment, MPQ_SEGMENT_FIRST, r->next, &info) != MPQ_FRAME_CORRUPT)
        return first_seq;
    const struct mpq_segment *before = mpq_rebuild_borrow(r, previous);
    const bool complete = before != nullptr ? end + MPQ_FRAME_HEADER > before->bytes : end == 0;
    return complete ? first_torn_seq(r, segment, first_seq) : first_seq;
}

/* Builds a replacement for the unreadable roll record of a segment that starts at sequence number
 * `first_seq`. On failure, returns false, and mpq_rebuild_check() reports the error.
 *
 * The record needs the epoch in which the segment was written. Every rebuild flushes the segments
 * that it keeps, so an unflushed segment must be from the latest epoch. For an older segment, the
 * epoch is inferred from the segments after it. */
static bool infer_roll(struct mpq_rebuild_state *r, uint64_t generation, uint64_t first_seq,
                       struct mpq_roll *roll)
{
    /* The segment is from the latest epoch if it is unflushed, or if its first sequence number is
     * at least r->bounds.skipped_to. That field is the first sequence number of the latest epoch,
     * as read from the previous control file, or 0 if it is unknown. */
    const bool recent = !is_guaranteed(r, generation, MPQ_SEGMENT_FIRST) ||
                        (r->bounds.skipped_to != 0 && first_seq >= r->bounds.skipped_to);
    *roll = (struct mpq_roll){.base_seq = first_seq,
                              .previous_seq = first_seq,
                              .previous_end = r->scanned,
                              .epoch = r->last_epoch};
    return recent || mpq_segment_infer_epoch(r->queue, generation, r->last_epoch, &roll->epoch,
                                             &r->map_error) == MPQ_OK;
}

/* Replaces a roll record that did not reach the disk. The record stores the epoch in which the
 * segment was written, and that epoch is part of each item's ID. Without the record, the IDs of the
 * segment's items would change with every rebuild. */
static void restore_torn_roll(struct mpq_rebuild_state *r, struct mpq_segment *segment,
                              uint64_t first_seq)
{
    if (!has_torn_roll(r, segment) || !mpq_rebuild_may_write(r))
        return;
    struct mpq_roll roll;
    if (infer_roll(r, segment->generation, first_seq, &roll))
        mpq_roll_write(r->queue, segment, &roll);
}

/* Rewrites the roll record of segment `to` to say that the previous segment ended just before
 * sequence number `next`. Recovery has already counted the missing items from `next` on, and the
 * change keeps the consumer or a later recovery from counting them again. */
static void resolve_before(struct mpq_rebuild_state *r, struct mpq_segment *to, uint64_t next,
                           uint64_t first_seq)
{
    struct mpq_roll roll;
    if (!mpq_roll_read(r->queue, to, &roll) && !infer_roll(r, to->generation, first_seq, &roll))
        return;
    if (roll.previous_seq <= next || !mpq_rebuild_may_write(r))
        return;
    roll.previous_seq = next;
    mpq_roll_write(r->queue, to, &roll);
}

/* Calls close_segment() for the segments found->list[from] to found->list[to - 1], to count the
 * items that are missing at their ends. The segment at index `to` contains an item, so its roll
 * record reliably states where the previous segment ended. If segment files are missing directly
 * before that segment, the caller counts their items. */
static mpq_status close_up_to(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                              uint32_t from, uint32_t to, uint64_t first_seq,
                              struct mpq_error *error)
{
    mpq_status status = MPQ_OK;
    for (uint32_t i = from; i < to && status == MPQ_OK; i++) {
        struct mpq_segment *segment = mpq_rebuild_map(r, found->list[i], &status, error);
        if (segment == nullptr)
            continue;
        /* Count the items of any missing files before this segment, as the consumer would. The
         * segment's roll record shows where those items ended, even if the segment has no readable
         * item itself. */
        struct mpq_roll roll;
        if (mpq_roll_read(r->queue, segment, &roll) && r->next < roll.previous_seq &&
            roll.previous_seq <= first_seq &&
            found->list[i] != MPQ_POSITION_GEN(r->window_position)) {
            (void)count_missing(r, true, r->next, roll.previous_seq);
            if (r->options->repair)
                resolve_before(r, segment, r->next, first_seq);
            r->next = roll.previous_seq;
        }
        skip_to_base(r, segment, first_seq);
        uint64_t upto = r->next;
        if (found->list[i + 1] == found->list[i] + 1) {
            struct mpq_segment *after = mpq_rebuild_map(r, found->list[i + 1], &status, error);
            const uint64_t ended = previous_end_seq(r, after);
            if (ended != 0)
                upto = mpq_min64(ended, first_seq);
            else if (i + 1 == to)
                upto = first_seq;
            mpq_segment_release(after);
        }
        if (status == MPQ_OK)
            close_segment(r, segment, upto);
        r->next = mpq_max64(r->next, upto);
        mpq_segment_release(segment);
    }
    return status;
}

/* Counts the items that are missing between the last scanned frame and segment found->list[i],
 * which starts at sequence number `first_seq`. `open` is the index in found->list of the first
 * segment for which close_segment() has not been called. */
static mpq_status enter_segment(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                                uint32_t open, uint32_t i, uint64_t first_seq,
                                struct mpq_error *error)
{
    const uint64_t next = r->options->repair ? r->kept_end : r->next, unresolved = r->unresolved;
    mpq_status status = close_up_to(r, found, open, i, first_seq, error);
    struct mpq_segment *segment =
        status == MPQ_OK ? mpq_rebuild_map(r, found->list[i], &status, error) : nullptr;
    if (segment == nullptr)
        return status;
    uint64_t ended = previous_end_seq(r, segment);
    if (ended == 0 || ended > first_seq)
        ended = first_seq;
    /* Segment 1 is the first that the queue ever had. If its first frame is readable, no earlier
     * item can be missing, even if its roll record is lost. */
    struct mpq_frame_info info;
    if (found->list[i] == 1 &&
        mpq_frame_read(r->queue, segment, MPQ_SEGMENT_FIRST, r->next, &info) == MPQ_FRAME_VALID)
        ended = r->next;
    if (found->list[i] != MPQ_POSITION_GEN(r->window_position) && ended > r->next) {
        /* The items from r->next up to `ended` are missing. Normally their segment file has
         * disappeared. A power cut cannot cause that, so they count as lost rather than torn.
         *
         * The variable `here` is true in the one case in which no file has disappeared. If the
         * previous rebuild found no items, it placed the window start in a generation that never
         * gets a file. If that generation directly precedes this segment, the missing items were at
         * the start of this segment, and a power cut may have torn them. */
        const bool here = r->last == 0 && r->window_position == MPQ_POSITION(found->list[i] - 1, 0);
        const bool guaranteed = !here || is_guaranteed(r, found->list[i], MPQ_SEGMENT_FIRST);
        const uint64_t first = here ? first_torn_seq(r, segment, ended) : r->next;
        const bool missing = count_missing(r, guaranteed, first, ended) != 0 && guaranteed;
        /* A repair adds the missing segment files to r->lost_segments here. Any other rebuild
         * leaves them for the consumer to count. */
        if (missing && r->options->repair)
            r->lost_segments +=
                found->list[i] -
                (r->last == 0 ? MPQ_POSITION_GEN(r->window_position) : found->list[i - 1] + 1);
        r->next = ended;
    }
    r->missing_head |= r->last == 0 && r->unresolved != unresolved;
    const bool resolved = r->next > next && r->unresolved == unresolved;
    for (uint32_t k = open + 1; resolved && k < i && status == MPQ_OK; k++) {
        struct mpq_segment *between = mpq_rebuild_map(r, found->list[k], &status, error);
        if (between != nullptr)
            resolve_before(r, between, next, first_seq);
        mpq_segment_release(between);
    }
    if (resolved)
        resolve_before(r, segment, next, first_seq);
    restore_torn_roll(r, segment, first_seq);
    mpq_segment_release(segment);
    return status;
}

/* Returns true if the segment contains an item at or after `offset`, and describes the first one in
 * *info. Besides an intact item, the following frames count if they are exactly at `offset`:
 * - A frame whose header has a single flipped bit, which can be corrected.
 * - A published frame with a corrupt body, because its loss must be reported.
 * - An unfinished put, if is_guaranteed() is true at `offset`. The scan then records the put as a
 *   gap. If the segment were skipped instead, the put would be reported as a lost item. */
static bool has_item(struct mpq_rebuild_state *r, struct mpq_segment *segment, uint64_t offset,
                     struct mpq_frame_info *info)
{
    if (mpq_frame_read(r->queue, segment, offset, r->next, info) == MPQ_FRAME_VALID &&
        info->code != MPQ_PAD && info->code != MPQ_GAP &&
        (info->code == MPQ_READY || is_guaranteed(r, segment->generation, offset) ||
         mpq_body_is_valid(r->queue, segment, offset, &info->header)))
        return true;
    return mpq_frame_search(r->queue, segment, offset, UINT64_MAX, r->next, false, info) != 0;
}

mpq_status mpq_rebuild_scan(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                            const struct mpq_meta_slot *meta, struct mpq_error *error)
{
    init_scan(r, found);
    r->last_epoch = meta->epoch;
    mpq_status status = mpq_rebuild_check(r, error);
    if (status == MPQ_OK)
        status = mpq_rebuild_held(r, found, error);
    r->kept_end = r->next;
    uint32_t open = 0; /* the first segment not yet checked for missing items at its end */
    while (open < found->count && found->list[open] < MPQ_POSITION_GEN(r->window_position))
        open++;
    for (uint32_t i = open; i < found->count && status == MPQ_OK; i++) {
        const uint64_t generation = found->list[i];
        struct mpq_segment *segment = mpq_rebuild_map(r, generation, &status, error);
        if (segment == nullptr)
            continue;
        uint64_t offset = MPQ_SEGMENT_FIRST;
        if (generation == MPQ_POSITION_GEN(r->window_position))
            offset = mpq_max64(offset, MPQ_POSITION_OFF(r->window_position));
        r->any_file |=
            mpq_segment_header_check(r->queue, segment->base, segment->bytes, generation) == MPQ_OK;
        struct mpq_frame_info info;
        if (has_item(r, segment, offset, &info)) {
            const uint64_t base_seq = infer_base_seq(r, segment, info.header.seq);
            status = enter_segment(r, found, open, i, base_seq, error);
            open = i;
            skip_to_base(r, segment, info.header.seq);
            if (status == MPQ_OK)
                scan_segment(r, segment, offset);
        } else if (offset > MPQ_SEGMENT_FIRST) {
            scan_segment(r, segment, offset);
        }
        mpq_segment_release(segment);
    }
    if (status == MPQ_OK)
        mpq_rebuild_count_end(r, meta);
    return status;
}
