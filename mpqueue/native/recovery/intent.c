/* intent.c - Keep an interrupted rebuild from hiding the items that it has discarded.
 *
 * A rebuild discards items while it scans the segments, but adds them to the totals in the cursor
 * file only at the end. The intent record in the meta file covers the time in between.
 *
 * I1. The record is durable before the first item is discarded, and stays until the totals are.
 * I2. While the record is set, an open rebuilds the control file. The old one would still count the
 *     items that a repair has discarded as queued. The rebuild finds them missing instead.
 * I3. A discarded torn item looks like a failed put, so it cannot be counted again. Torn items are
 *     therefore quarantined and counted in a first scan, and discarded in a second one. */
#include "base/error.h"
#include "shm/handle.h"
#include "shm/meta.h"
#include "recovery/rebuild_control.h"

static mpq_status save_intent(struct mpq_rebuild_state *r, struct mpq_meta_slot *meta,
                              uint64_t torn, struct mpq_error *error)
{
    const struct mpq_cursor_slot *head = (void *)r->slots[0];
    meta->intent.active = 1;
    meta->intent.torn_items = torn;
    meta->intent.torn_before = head->totals.torn_items;
    r->intent = meta->intent;
    return mpq_meta_write(r->queue, meta, error);
}

/* Scans the segments, and scans them again if the first scan has left torn items in place. */
static mpq_status scan_and_discard(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                                   struct mpq_meta_slot *meta, struct mpq_error *error)
{
    mpq_io *io = r->queue->io;
    if ((r->initial = io->alloc(io, sizeof *r)) == NULL)
        return mpq_fail_alloc(error, r->queue->path);
    *r->initial = *r;
    mpq_status status = mpq_rebuild_scan(r, found, meta, error);
    if (status == MPQ_OK)
        status = mpq_rebuild_check(r, error);
    const uint64_t torn = r->torn;
    if (status != MPQ_OK || mpq_rebuild_may_write(r))
        return status;
    io->free(io, r->held.list);
    *r = *r->initial;
    status = save_intent(r, meta, torn, error);
    return status == MPQ_OK ? mpq_rebuild_scan(r, found, meta, error) : status;
}

mpq_status mpq_rebuild_scan_with_intent(struct mpq_rebuild_state *r,
                                        const struct mpq_generations *found,
                                        struct mpq_meta_slot *meta, struct mpq_error *error)
{
    mpq_status status = MPQ_OK;
    if (r->valid == 0) /* Without the cursor, the lifetime totals start again at zero. */
        meta->intent.accepted = 0;
    r->bounds.accepted = mpq_max64(r->bounds.accepted, meta->intent.accepted);
    r->bounds.position = mpq_max64(r->bounds.position, meta->intent.position);
    if (meta->intent.torn_items != 0) {
        r->intent = meta->intent;
        if (!r->options->dry_run) /* The interrupted rebuild may not have synced the record. */
            status = mpq_meta_write(r->queue, meta, error);
    } else if (r->options->repair && !r->options->dry_run) {
        status = save_intent(r, meta, 0, error);
    }
    /* A repair scans only once. Unless the queue could not be opened, no torn items remain. */
    if (status == MPQ_OK)
        status = r->options->repair ? mpq_rebuild_scan(r, found, meta, error)
                                    : scan_and_discard(r, found, meta, error);
    if (r->intent.torn_items != 0) {
        /* The interrupted rebuild may already have added its torn items to the total. */
        struct mpq_cursor_slot *head = (void *)r->slots[0];
        head->totals.torn_items = r->intent.torn_before;
        r->torn = r->intent.torn_items;
    }
    /* mpq_rebuild_commit() writes a new epoch to meta, which invalidates the old control file. Save
     * what only that file shows in the same write. The segments are synced before it. */
    if (r->missing_end + r->lost != 0 || r->bounds.position > r->durable) {
        meta->intent.active = 1;
        meta->intent.accepted = r->valid != 0 ? r->bounds.accepted : 0;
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
    cleared.intent = (struct mpq_rebuild_intent){0};
    const mpq_status status = mpq_meta_write(r->queue, &cleared, error);
    meta->number = cleared.number;
    return status;
}
