/* upgrade.c - Convert the attempts of a format 1 queue to marks.
 *
 * Format 1 lists the attempts of retried items in the cursor slot, without their inherited
 * attempts. The rebuild has loaded that list into the attempts table.
 *
 * I1. The marks are written after meta, so software that reads only format 1 never sees them.
 * I2. The marks are durable before the list is overwritten, and a repeated upgrade keeps them. */
#include "base/error.h"
#include "log/frame.h"
#include "log/mark.h"
#include "log/segment.h"
#include "ack/attempts.h"
#include "recovery/rebuild.h"

/* Marks the listed items of one segment. Returns false once it has passed the ack window. */
static bool mark_segment(struct mpq_rebuild_state *r, struct mpq_segment *segment)
{
    struct mpq_frame_iter iter = {.segment = segment, .limit = UINT64_MAX};
    while (mpq_frame_next(r->queue, &iter)) {
        const uint64_t seq = iter.frame.header.seq;
        if (seq >= r->window_start + r->queue->initial_options.window_items)
            return false;
        const uint16_t listed = (uint16_t)mpq_attempts_word(r->queue, seq);
        if (listed == 0 || MPQ_STATE_CODE(iter.frame.header.state) != MPQ_READY)
            continue;
        const struct mpq_scan_result item = {
            .segment = segment, .offset = iter.offset, .frame = iter.frame};
        const uint64_t total = (uint64_t)listed + mpq_attempts_inherited(&item);
        mpq_store(*mpq_frame_state((void *)(segment->base + iter.offset)),
                  mpq_mark_held((uint16_t)mpq_min64(total, UINT16_MAX), true, 0));
    }
    return true;
}

mpq_status mpq_rebuild_upgrade(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                               struct mpq_error *error)
{
    mpq_io *io = r->queue->io;
    mpq_status status = MPQ_OK;
    bool more = ((const struct mpq_cursor_slot *)(void *)r->slots[0])->attempts_count != 0;
    for (uint32_t i = 0; more && status == MPQ_OK && i < found->count; i++) {
        const uint64_t generation = found->list[i];
        if (generation < MPQ_POSITION_GEN(r->window_position) || generation > r->last)
            continue;
        struct mpq_segment *segment = mpq_rebuild_map(r, generation, &status, error);
        if (segment == NULL)
            continue;
        more = mark_segment(r, segment);
        if (io->msync(io, segment->base, segment->bytes) != 0)
            status = mpq_fail_errno(error, "%s: cannot flush segment %llu", r->queue->path,
                                    (unsigned long long)generation);
        mpq_segment_release(segment);
    }
    return status;
}
