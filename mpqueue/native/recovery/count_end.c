/* count_end.c - Count the items that are missing from the end of the log during a rebuild.
 *
 * A loss in the middle of the log leaves a jump in the sequence numbers. A loss at the end does
 * not, so it must be inferred from the queue's totals and from the traces of missing segment files.
 *
 * I1. Every item that is known to have been accepted is resolved, found by the scan, or counted
 *     here.
 * I2. A repair counts these items as lost. Otherwise they stay unresolved, so that the consumer
 *     reports the loss. */
#include "shm/handle.h"
#include "shm/meta.h"
#include "log/segment.h"
#include "recovery/rebuild_control.h"

/* Returns true if all segment files from the window start on have disappeared. Two things must be
 * true. First, the scan found no frame and no valid segment header. Second,
 * meta->generation_high_water shows that a segment was created beyond both the window start and the
 * durable watermark. */
static bool all_segments_missing(const struct mpq_rebuild_state *r,
                                 const struct mpq_meta_slot *meta)
{
    const uint64_t known = MPQ_POSITION_GEN(mpq_max64(r->durable, r->window_position));
    return r->last == 0 && !r->any_file && meta->generation_high_water > MPQ_GENERATION_BLOCK &&
           known < meta->generation_high_water - MPQ_GENERATION_BLOCK;
}

static bool is_intact(struct mpq_rebuild_state *r, uint64_t generation)
{
    const struct mpq_segment *segment =
        generation != 0 ? mpq_rebuild_borrow(r, generation) : nullptr;
    return segment != nullptr &&
           mpq_segment_header_check(r->queue, segment->base, segment->bytes, generation) == MPQ_OK;
}

/* Returns true if the log continues after the last scanned frame in a segment that is missing or
 * invalid. A power cut cannot cause that, because a segment is durable before its first use. */
static bool newest_segment_missing(struct mpq_rebuild_state *r, const struct mpq_meta_slot *meta)
{
    uint64_t newest = MPQ_POSITION_GEN(r->scanned);
    /* The scan may have ended at offset 0 of a generation that has no intact file. That alone is
     * not a loss, because a rebuild that finds no items places the window start in a generation
     * that never gets a file. Check instead whether the next generation, G, ever had a file.
     * Creating that file would have set generation_high_water to exactly G + MPQ_GENERATION_BLOCK.
     * If the field has any other value, no file is known to be missing. */
    if (MPQ_POSITION_OFF(r->scanned) == 0 && !is_intact(r, newest) &&
        ++newest + MPQ_GENERATION_BLOCK != meta->generation_high_water)
        return false;
    while (mpq_segment_has_successor(r->queue, mpq_rebuild_borrow(r, newest)))
        newest++;
    /* If the newest segment's file was truncated and an earlier repair has counted the loss, that
     * repair placed the tail at the file's new end. Do not count the same loss again. */
    const struct mpq_segment *file = mpq_rebuild_borrow(r, newest);
    const uint64_t tail = ((const struct mpq_cursor_slot *)(void *)r->slots[0])->durable_position;
    if (file != nullptr && MPQ_POSITION(newest, file->bytes) - tail < MPQ_FRAME_HEADER)
        return false;
    return newest != MPQ_POSITION_GEN(r->scanned) && newest < meta->generation_high_water &&
           !is_intact(r, newest);
}

/* Saves in corrupt/ any data after the last readable item that was flushed but is now unreadable.
 * The rebuild is about to replace that data with padding. Only the last flushed segment is
 * examined. */
static void quarantine_end(struct mpq_rebuild_state *r)
{
    /* Find the position up to which data was flushed. A real repair has already saved the current
     * durable watermark in the cursor. A dry run writes nothing, so its cursor may be out of date,
     * and it must also consult the previous control file. */
    const uint64_t durable = mpq_max64(r->durable, r->options->dry_run ? r->bounds.position : 0);
    /* Examine the segment that contains the last flushed byte. If that segment was truncated, the
     * durable watermark itself may be at the start of the next segment. */
    const uint64_t generation = MPQ_POSITION_GEN(mpq_excess(durable, 1));
    struct mpq_segment *segment = mpq_rebuild_borrow(r, generation);
    if (segment == nullptr || (generation != r->last && !r->options->repair))
        /* remove_unused_segments() quarantines the whole file if it has no readable frame. */
        return;
    const uint64_t start = mpq_max64(r->scanned, MPQ_POSITION(generation, MPQ_SEGMENT_FIRST));
    const uint64_t end = mpq_min64(durable, MPQ_POSITION(generation, segment->bytes));
    if (start < end)
        mpq_rebuild_quarantine(r, segment, MPQ_POSITION_OFF(start), MPQ_POSITION_OFF(end));
}

/* Corrects an overcount of missing items. Every rebuild skips a range of sequence numbers, and the
 * scan can mistake such a range for missing items. The counts then add up to more items than were
 * ever put, and this function subtracts the excess.
 *
 * The number of items ever put is the cursor's claimed_items, plus the items put since the cursor
 * was written. The latter can be counted by their sequence numbers, which have no skipped range:
 * only a rebuild skips numbers, and every rebuild also rewrites the cursor. */
static void discount_unissued(struct mpq_rebuild_state *r, uint64_t resolved)
{
    const struct mpq_cursor_slot *head = (void *)r->slots[0];
    const uint64_t claimed = head->claimed_items + r->next - mpq_min64(r->next, head->next_seq);
    /* A backup made by an earlier mpqueue release does not record the number of items ever put, so
     * `claimed` is 0 for such a backup. */
    if (r->valid == 0 || claimed == 0 || resolved + r->accounted <= claimed)
        return;
    const uint64_t unissued = mpq_min64(resolved + r->accounted - claimed, r->uncertain);
    r->accounted -= unissued;
    if (r->options->repair)
        r->lost -= unissued;
    else
        r->unresolved -= unissued;
}

/* Returns true if the scan has ended in a segment that once existed, but is missing or invalid. */
static bool last_scanned_missing(struct mpq_rebuild_state *r)
{
    return MPQ_POSITION_OFF(r->scanned) != 0 && !is_intact(r, MPQ_POSITION_GEN(r->scanned));
}

void mpq_rebuild_count_end(struct mpq_rebuild_state *r, const struct mpq_meta_slot *meta)
{
    uint64_t accepted = r->bounds.accepted, resolved = r->bounds.resolved;
    for (int i = 0; i < r->valid; i++) {
        const struct mpq_cursor_slot *slot = (void *)r->slots[i];
        accepted = mpq_max64(accepted, slot->durable_items);
        /* The last segment of a backup is numbered generation_high_water - 1. If that file is
         * missing or invalid, count every claimed item as accepted, because a backup has no
         * unflushed items. */
        if (mpq_meta_is_unopened_backup(meta) && !is_intact(r, meta->generation_high_water - 1))
            accepted = mpq_max64(accepted, slot->claimed_items);
    }
    if (r->valid != 0)
        resolved = ((const struct mpq_cursor_slot *)(void *)r->slots[0])->totals.resolved_items;
    if (r->bounds.window_start != 0)
        resolved = mpq_max64(resolved, r->bounds.resolved);
    discount_unissued(r, resolved);
    uint64_t count = 0;
    if ((r->valid != 0 || r->bounds.resolved_known) && accepted > resolved + r->accounted)
        count = accepted - resolved - r->accounted;
    /* If the cursor file is lost, the scan cannot tell which items were acked, so r->accounted
     * includes the acked items that it found. `resolved` includes the same items. Subtracting both
     * values from `accepted` can thus make `count` too low. Compute a second estimate from the
     * sequence numbers, and use the larger one. */
    if (r->valid == 0 && r->bounds.resolved_known && r->bounds.window_start == 0) {
        const uint64_t window = r->queue->initial_options.window_items;
        count = mpq_max64(count, mpq_loss_bounds_items_from(&r->bounds, r->next, window));
    }
    /* An interrupted rebuild may have removed the files or frames that revealed a loss. Before
     * doing so, that rebuild saved the number of accepted items in the intent record (see
     * interrupted_rebuild.c). Compare the saved number with this rebuild's count to find how many
     * items are missing. */
    if (r->resumed.accepted != 0)
        count = mpq_max64(count, mpq_excess(r->resumed.accepted, mpq_rebuild_items_counted(r)));
    else if (count == 0 && (all_segments_missing(r, meta) ||
                            (!r->bounds.resolved_known && newest_segment_missing(r, meta))))
        count = 1;
    count = mpq_min64(count, mpq_excess(MPQ_SEQ_MAX, r->next));
    if (count == 0 && !r->bounds.same_boot)
        r->end_unknown = last_scanned_missing(r) || newest_segment_missing(r, meta);
    r->accounted += count;
    if (count != 0)
        quarantine_end(r);
    if (r->options->repair) {
        /* A repair counts the loss itself. It leaves r->next unchanged, because the consumer would
         * otherwise find these seqs missing and count them as lost a second time. */
        r->lost += count;
        r->lost_segments += count != 0;
        return;
    }
    r->missing_end = count;
    /* Record the generation of the missing file for the consumer's error message. A position at
     * offset 0 does not prove that its generation ever had a file. */
    const uint64_t end = mpq_max64(r->durable, r->bounds.position);
    const bool known = count != 0 && end > r->scanned && MPQ_POSITION_OFF(end) != 0 &&
                       !is_intact(r, MPQ_POSITION_GEN(end));
    mpq_store(r->queue->control->missing_generation, known ? MPQ_POSITION_GEN(end) : 0);
    r->unresolved += count;
    /* Advance r->next past the seqs of the `count` missing items, skipping resolved seqs. Only seqs
     * within the ack window can be resolved, so only those are checked one by one. The rest of
     * `count`, which may be huge, is added in one step. */
    const uint64_t window_end = r->window_start + (uint64_t)r->queue->window_words * 32;
    for (; count != 0 && r->next < window_end; r->next++)
        count -= !mpq_rebuild_is_resolved(r, r->next);
    r->next += count;
}
