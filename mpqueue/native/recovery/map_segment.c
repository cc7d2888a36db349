/* map_segment.c - Map a segment, or quarantine part of it, for any step of a rebuild.
 *
 * I1. A missing or corrupt file does not fail the rebuild. Any other error does, because the file
 *     may still contain items. */
#include "recovery/rebuild_control.h"

#include "base/error.h"
#include "log/quarantine.h"
#include "log/segment.h"

struct mpq_segment *mpq_rebuild_map(struct mpq_rebuild_state *r, uint64_t generation,
                                    mpq_status *status, struct mpq_error *error)
{
    struct mpq_error local;
    struct mpq_segment *segment = mpq_segment_map(r->queue, generation, &local);
    if (segment == nullptr && local.status != MPQ_CORRUPT) {
        if (error != nullptr)
            *error = local;
        *status = local.status;
    }
    if (segment != nullptr)
        mpq_segment_retain(segment);
    return segment;
}

struct mpq_segment *mpq_rebuild_borrow(struct mpq_rebuild_state *r, uint64_t generation)
{
    struct mpq_error local;
    struct mpq_segment *segment = mpq_segment_map(r->queue, generation, &local);
    /* Save only errors that may be transient. A permanent one, such as a denied permission, is
     * reported by mpq_rebuild_map() if recovery needs the file's items. */
    if (segment == nullptr && mpq_error_is_inconclusive(&local))
        r->map_error = local;
    return segment;
}

mpq_status mpq_rebuild_check(const struct mpq_rebuild_state *r, struct mpq_error *error)
{
    if (r->map_error.status != MPQ_OK && error != nullptr)
        *error = r->map_error;
    return r->map_error.status;
}

void mpq_rebuild_quarantine(struct mpq_rebuild_state *r, struct mpq_segment *segment, uint64_t from,
                            uint64_t to)
{
    if (r->discarding || (r->resumed.torn_items != 0 && !r->options->repair))
        return; /* An earlier scan has already quarantined these bytes. */
    if (r->options->dry_run ? from < to : mpq_quarantine(r->queue, segment, from, to))
        r->report->quarantined++;
}
