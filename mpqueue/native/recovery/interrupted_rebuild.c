/* interrupted_rebuild.c - Keep an interrupted rebuild from hiding the items that it has discarded.
 *
 * A rebuild discards items while it scans the segments, but adds them to the totals in the cursor
 * file only at the end. The intent record in the meta file covers the time in between.
 *
 * I1. The record is durable before the first item is discarded, and is cleared only after the
 *     totals are durable.
 * I2. If the record is set when the queue is opened, the control file is rebuilt. An interrupted
 *     repair may have discarded items that the old control file still counts as queued, and the
 *     rebuild detects that they are missing.
 * I3. Once an item has been discarded, it looks like a failed put or like unused space, so a later
 *     scan cannot count it. A first scan therefore only quarantines and counts the items, and a
 *     second scan discards them. */
#include "base/error.h"
#include "shm/handle.h"
#include "shm/meta.h"
#include "recovery/rebuild_control.h"

/* Loads the intent record of an interrupted rebuild. `intent` is all zeros if no rebuild was
 * interrupted. */
static void resume(struct mpq_rebuild_state *r, const struct mpq_rebuild_intent *intent)
{
    const struct mpq_cursor_slot *head = (void *)r->slots[0];
    r->resumed = *intent;
    r->bounds.position = mpq_max64(r->bounds.position, intent->position);
    /* If the cursor file was lost after the interrupted rebuild, the queue's total of resolved
     * items has restarted at zero. The intent record's count of accepted items includes the old
     * total, so ignore that count. */
    if (head->totals.resolved_items < intent->resolved_before)
        r->resumed.accepted = 0;
}

static mpq_status scan(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                       const struct mpq_meta_slot *meta, struct mpq_error *error)
{
    const mpq_status status = mpq_rebuild_scan(r, found, meta, error);
    if (r->resumed.torn_items != 0) {
        /* The interrupted rebuild may or may not have added its torn items to totals.torn_items in
         * the cursor. Reset that total to its value from before the interrupted rebuild, so that
         * the items are added exactly once. */
        struct mpq_cursor_slot *head = (void *)r->slots[0];
        head->totals.torn_items = r->resumed.torn_before;
        r->torn = r->resumed.torn_items;
    }
    return status == MPQ_OK ? mpq_rebuild_check(r, error) : status;
}

static void record_counts(const struct mpq_rebuild_state *r, struct mpq_rebuild_intent *intent)
{
    const struct mpq_cursor_slot *head = (void *)r->slots[0];
    intent->active = 1;
    intent->torn_items = r->torn;
    intent->torn_before = head->totals.torn_items;
    intent->accepted = mpq_rebuild_items_counted(r);
    intent->resolved_before = head->totals.resolved_items;
}

/* Resets `r` to its contents from before the first scan, and scans the segments again, this time
 * discarding the torn or lost items. */
static mpq_status scan_and_discard(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                                   const struct mpq_meta_slot *meta, struct mpq_error *error)
{
    mpq_io *io = r->queue->io;
    io->free(io, r->held.list);
    io->free(io, r->lost_keys);
    *r = *r->initial;
    r->report->items = r->report->gaps = 0;
    r->discarding = true;
    const mpq_status status = scan(r, found, meta, error);
    /* Use the first scan's count of torn items, because the second scan's can be too high. When a
     * torn batch is discarded, only its published (READY) frames count as torn items. However, the
     * first scan changes intact CLAIMED frames to READY before it knows whether their batch is
     * torn. The second scan would mistake those frames for published ones. */
    r->torn = meta->intent.torn_items;
    return status;
}

mpq_status mpq_rebuild_scan_with_intent(struct mpq_rebuild_state *r,
                                        const struct mpq_generations *found,
                                        struct mpq_meta_slot *meta, struct mpq_error *error)
{
    mpq_io *io = r->queue->io;
    resume(r, &meta->intent);
    if (r->options->dry_run)
        return scan(r, found, meta, error);
    if ((r->initial = io->alloc(io, sizeof *r)) == nullptr)
        return mpq_fail_alloc(error, r->queue->path);
    *r->initial = *r;
    mpq_status status = MPQ_OK;
    /* Set the intent record for every repair (I2). Even if it discards nothing, a repair writes
     * padding to the segments, after which the old control file no longer matches them. */
    if (r->options->repair) {
        meta->intent.active = 1;
        status = mpq_meta_write(r->queue, meta, error);
    }
    if (status == MPQ_OK)
        status = scan(r, found, meta, error);
    const bool must_discard = !mpq_rebuild_may_write(r);
    const bool has_losses = must_discard || r->missing_end != 0;
    if (status == MPQ_OK && has_losses) {
        record_counts(r, &meta->intent);
        status = mpq_meta_write(r->queue, meta, error);
    }
    if (status == MPQ_OK && must_discard)
        status = scan_and_discard(r, found, meta, error);
    /* Put the item counts and r->bounds.position in the intent record, so that a crash cannot lose
     * them. They may be stored nowhere else but in the old control file, which becomes invalid when
     * mpq_rebuild_commit() writes the new epoch to meta. No write is needed here. The intent record
     * is part of meta, so the write of the new epoch also saves the record.
     *
     * A later rebuild assumes that all data before the saved position is on disk. That assumption
     * is safe, because mpq_rebuild_commit() syncs the segments before it writes meta. */
    if (status == MPQ_OK && (has_losses || r->bounds.position > r->durable)) {
        record_counts(r, &meta->intent);
        meta->intent.position = r->bounds.position;
    }
    return status;
}

mpq_status mpq_rebuild_clear_intent(struct mpq_rebuild_state *r, struct mpq_meta_slot *meta,
                                    struct mpq_error *error)
{
    if (!meta->intent.active)
        return MPQ_OK;
    struct mpq_meta_slot cleared = *meta;
    cleared.intent = (struct mpq_rebuild_intent){};
    const mpq_status status = mpq_meta_write(r->queue, &cleared, error);
    meta->number = cleared.number;
    return status;
}
