/* count_held.c - Count the held items below the window start during a rebuild.
 *
 * A held item is one that the window start has passed although it is not resolved. The cursor slot
 * records how many items are held, and a mark in each item's frame identifies them (see
 * ack/held.c).
 *
 * I1. A segment that may contain a held item is not removed.
 * I2. Held items that cannot be found still count as unresolved, so that the consumer reports the
 *     loss. During a repair, this step counts them as lost instead.
 * I3. Without a valid cursor slot, the marks alone decide which items are held. */
#include "base/error.h"
#include "log/flush.h"
#include "log/frame.h"
#include "log/mark.h"
#include "log/segment.h"
#include "recovery/rebuild_control.h"

/* Saves a corrupt held item in corrupt/ and durably removes it from the queue. mpq_rebuild_held()
 * then counts it as lost. A rebuild that discards items scans twice (see interrupted_rebuild.c), so
 * the item is saved during the first scan and removed during the second. */
static mpq_status discard(struct mpq_rebuild_state *r, struct mpq_segment *segment,
                          const struct mpq_frame_iter *iter, struct mpq_error *error)
{
    mpq_io *io = r->queue->io;
    if (!mpq_rebuild_lose_key(r, segment, iter->offset, iter->next, iter->frame.header.seq))
        return mpq_rebuild_check(r, error);
    mpq_rebuild_quarantine(r, segment, iter->offset, iter->next);
    r->lost_bytes += iter->frame.extent;
    if (!mpq_rebuild_may_write(r))
        return MPQ_OK;
    mpq_store(*mpq_frame_state((void *)(segment->base + iter->offset)), mpq_mark_resolved(0));
    return io->msync(io, segment->base, iter->next) == 0
               ? MPQ_OK
               : mpq_fail_errno(error, "%s: cannot flush segment %llu", r->queue->path,
                                (unsigned long long)segment->generation);
}

static mpq_status scan_segment(struct mpq_rebuild_state *r, struct mpq_segment *segment,
                               struct mpq_error *error)
{
    const uint64_t committed_mark_number =
        r->valid != 0 || r->bounds.window_start != 0 ? r->committed_mark_number : UINT64_MAX;
    struct mpq_frame_iter iter = mpq_frames_below(segment, r->window_position);
    bool needed = false;
    mpq_status status = MPQ_OK;
    while (status == MPQ_OK && mpq_frame_next(r->queue, &iter)) {
        const struct mpq_frame *header = &iter.frame.header;
        if (committed_mark_number == UINT64_MAX) {
            r->committed_mark_number =
                mpq_max64(r->committed_mark_number, mpq_mark_decode(header->state).number);
            r->next = r->window_start = mpq_max64(r->window_start, header->seq + 1);
        }
        /* After a failed flush, the kernel may treat a page as written although the mark in this
         * frame's header never reached the disk. Make the frame's pages dirty again, so that the
         * next consumer's sync writes them. */
        if (r->options->poisoned && !r->options->dry_run && mpq_mark_code(header->state) != 0)
            mpq_redirty(segment, iter.offset, iter.next);
        if (!mpq_mark_is_held(header->state, committed_mark_number))
            continue;
        if (r->options->repair && !mpq_body_is_valid(r->queue, segment, iter.offset, header)) {
            status = discard(r, segment, &iter, error);
            continue;
        }
        needed = true;
        if (r->held_items++ == 0)
            r->first_held = header->seq;
        r->unresolved_bytes += iter.frame.extent;
        r->delayed_end = MPQ_POSITION(segment->generation, iter.next);
    }
    if (needed && r->options->poisoned && !r->options->dry_run)
        mpq_redirty(segment, 0, MPQ_SEGMENT_FIRST);
    if (status == MPQ_OK && (needed || iter.corrupt_to != 0) &&
        !mpq_generations_add(&r->held, segment->generation))
        status = mpq_fail_alloc(error, r->queue->path);
    return status;
}

/* Saves the corrupt parts of the segments in r->held in corrupt/. A repair calls this when it finds
 * fewer held items than expected, because the missing items may have been in those parts. Also
 * releases the deduplication key of the first item in each segment's corrupt part. */
static void quarantine_corrupt(struct mpq_rebuild_state *r)
{
    for (uint32_t i = 0; i < r->held.count; i++) {
        struct mpq_segment *segment = mpq_rebuild_borrow(r, r->held.list[i]);
        if (segment == nullptr)
            continue;
        struct mpq_frame_iter iter = mpq_frames_below(segment, r->window_position);
        struct mpq_roll roll;
        uint64_t seq = mpq_roll_read(r->queue, segment, &roll) ? roll.base_seq : 0;
        while (mpq_frame_next(r->queue, &iter))
            if (iter.corrupt_to == 0)
                seq = iter.frame.header.seq + 1;
        if (iter.corrupt_to != 0 &&
            mpq_rebuild_lose_key(r, segment, iter.corrupt_from, iter.corrupt_to, seq))
            mpq_rebuild_quarantine(r, segment, iter.corrupt_from, iter.corrupt_to);
    }
}

mpq_status mpq_rebuild_held(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                            struct mpq_error *error)
{
    const uint64_t expected = r->held_items;
    mpq_status status = MPQ_OK;
    r->held_items = 0;
    for (uint32_t i = 0; i < found->count && status == MPQ_OK; i++) {
        if ((expected == 0 && r->valid != 0) ||
            MPQ_POSITION(found->list[i], MPQ_SEGMENT_FIRST) >= r->window_position)
            break;
        struct mpq_segment *segment = mpq_rebuild_map(r, found->list[i], &status, error);
        if (segment != nullptr)
            status = scan_segment(r, segment, error);
        mpq_segment_release(segment);
    }
    const uint64_t missing = mpq_excess(expected, r->held_items);
    r->report->items += r->held_items;
    r->accounted += r->held_items + missing;
    if (r->options->repair && missing != 0) {
        quarantine_corrupt(r);
        r->lost += missing;
    } else {
        r->held_items += missing;
    }
    r->unresolved += r->held_items;
    return status;
}
