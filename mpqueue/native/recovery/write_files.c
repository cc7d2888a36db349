/* write_files.c - Make the result of a rebuild durable.
 *
 * I1. The segments, meta and the cursor are made durable, in that order, before the new control
 *     file is installed.
 * I2. A segment that contains deduplication keys is removed only after they are durable in the
 *     `keys` file, even if the disk is full and removing it would make room for that file. */

#include <errno.h>
#include <string.h>

#include "base/error.h"
#include "base/linux.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "shm/meta.h"
#include "log/flush.h"
#include "log/segment.h"
#include "log/quarantine.h"
#include "producer/dedup_file.h"
#include "ack/cursor.h"
#include "log/generations.h"
#include "recovery/rebuild_control.h"
#include "recovery/segment_sweep.h"

/* When a rebuild keeps old segments for the `retain` option, it stays this many segments below
 * max_segments. That leaves room for one segment for the tail, one preallocated segment and one for
 * compaction. */
#define RETAIN_MARGIN 3u

/* Dirties the segment's unflushed pages, so that the next sync writes them. This is needed if the
 * control file is lost, because that file may have been the only record of a failed flush. After
 * such a failure, the kernel treats the unwritten pages as clean, and a sync would skip them. */
static void redirty_unflushed(const struct mpq_rebuild_state *r, struct mpq_segment *segment)
{
    const uint64_t generation = segment->generation;
    const uint64_t end = generation == r->last ? r->end : segment->bytes;
    if (MPQ_POSITION(generation, end) <= r->durable)
        return;
    const uint64_t from = MPQ_POSITION_OFF(mpq_max64(r->durable, MPQ_POSITION(generation, 0)));
    mpq_redirty(segment, from & ~(uint64_t)(MPQ_PAGE - 1), end);
}

static mpq_status sync_segments(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                                struct mpq_error *error)
{
    struct mpq_queue *queue = r->queue;
    for (uint32_t i = 0; i < found->count; i++) {
        const uint64_t generation = found->list[i];
        if (generation < MPQ_POSITION_GEN(r->window_position) || generation > r->last)
            continue;
        mpq_status status = MPQ_OK;
        struct mpq_segment *segment = mpq_rebuild_map(r, generation, &status, error);
        if (segment == nullptr) {
            if (status != MPQ_OK)
                return status;
            continue;
        }
        mpq_roll_repair(queue, segment);
        if (generation == r->last && r->end >= MPQ_SEGMENT_FIRST)
            mpq_rebuild_pad(r, segment, r->end, segment->bytes);
        /* Clear the last segment's successor flag, which states that the log continues in the next
         * segment. remove_unused_segments() removes the later files, and if the flag stayed set,
         * the next rebuild could report them as lost. */
        if (generation == r->last)
            mpq_segment_set_successor(queue, segment, false);
        if (r->options->poisoned)
            mpq_redirty(segment, 0, segment->bytes);
        else if (!r->bounds.resolved_known)
            redirty_unflushed(r, segment);
        int rc = queue->io->msync(queue->io, segment->base, segment->bytes);
        int failed = errno;
        mpq_segment_release(segment);
        if (rc != 0) {
            /* After a failed msync, the kernel may treat unwritten pages as clean. Record the
             * failure so that the next open writes them again. */
            mpq_poison(queue, failed, MPQ_STAGE_SEGMENT);
            mpq_fail(
                error, MPQ_FLUSH_FAILED,
                "%s: flushing segment %llu failed: %s. Check the disk and open the queue again",
                queue->path, (unsigned long long)generation, strerror(failed));
            if (error != nullptr)
                error->os_errno = failed;
            return MPQ_FLUSH_FAILED;
        }
    }
    return MPQ_OK;
}

static mpq_status write_cursor(struct mpq_rebuild_state *r, const struct mpq_tail_snapshot *tail,
                               uint64_t epoch, struct mpq_error *error)
{
    struct mpq_queue *queue = r->queue;
    mpq_io *io = queue->io;
    const uint64_t bytes = MPQ_CURSOR_SLOT_BYTES(queue->initial_options.window_items);
    struct mpq_cursor_slot *head = (void *)r->slots[0];
    head->window_start = r->window_start;
    head->window_position = r->window_position;
    head->held_items = r->held_items;
    head->committed_mark_number = r->committed_mark_number;
    head->next_seq = tail->next_seq;
    head->durable_position = tail->position;
    head->epoch = epoch;
    head->written_at = io->wall_ns(io);
    head->totals.torn_items += r->torn;
    head->totals.lost_items += r->lost;
    head->totals.lost_bytes += r->lost_bytes;
    head->totals.resolved_items += r->lost;
    head->lost_segments += r->lost_segments;
    head->totals.resolved_bytes += r->lost_bytes;
    head->claimed_items = head->durable_items = tail->items;
    head->claimed_bytes = tail->bytes;
    if ((r->last != 0 || r->valid != 0) && !r->restored && !r->upgraded)
        head->recoveries++;
    /* Overwrite the older of the two cursor slots first, so that a crash always leaves one
     * intact. */
    for (int i = 0; i < 2; i++) {
        int slot = i == 0 ? 1 - r->newest_index : r->newest_index;
        head->number++;
        const uint64_t used = mpq_cursor_finalize(queue, r->slots[0]);
        if (mpq_io_write(io, r->cursor_fd, r->slots[0], used, (uint64_t)slot * bytes) != 0 ||
            io->datasync(io, r->cursor_fd) != 0)
            return mpq_fail_errno(error, "%s: cannot write the cursor file", queue->path);
    }
    return MPQ_OK;
}

/* Computes the tail after recovery. If the newest items are missing, one generation is skipped, so
 * that the consumer finds a file missing and reports the loss. */
static struct mpq_tail_snapshot compute_tail(struct mpq_rebuild_state *r,
                                             const struct mpq_meta_slot *meta,
                                             const struct mpq_generations *found)
{
    const struct mpq_cursor_slot *head = (void *)r->slots[0];
    struct mpq_tail_snapshot tail = {.next_seq = mpq_max64(r->next, 1)};
    if (r->last != 0 && r->missing_end != 0) {
        tail.position = MPQ_POSITION(r->last + 2, 0);
    } else if (r->last != 0) {
        struct mpq_segment *segment = mpq_rebuild_borrow(r, r->last);
        /* The rest of the last segment becomes padding, so the tail is at the segment's end. If
         * there is no room for a padding frame, the tail directly follows the last frame. */
        uint64_t end = r->end;
        if (segment != nullptr && r->end + MPQ_FRAME_HEADER <= segment->bytes)
            end = segment->bytes;
        tail.position = MPQ_POSITION(r->last, end);
    } else {
        uint64_t used =
            mpq_max64(MPQ_POSITION_GEN(r->window_position), meta->generation_high_water - 1);
        /* The consumer has nothing left to read, so it will resume where the next put goes. Choose
         * a position after every existing file, so that old items which are kept on disk are not
         * read as new ones. */
        if (found->count != 0)
            used = mpq_max64(used, found->list[found->count - 1] + 1);
        tail.position = MPQ_POSITION(used + (r->missing_end != 0 ? 2 : 0), 0);
    }
    if (r->valid != 0)
        tail.next_seq = mpq_max64(tail.next_seq, head->next_seq);
    if (meta->epoch != 0)
        tail.next_seq = mpq_max64(tail.next_seq, meta->seq_high_water);
    tail.items = head->totals.resolved_items + r->lost + r->unresolved;
    tail.bytes = head->totals.resolved_bytes + r->lost_bytes + r->unresolved_bytes;
    return tail;
}

static void fill_control(struct mpq_rebuild_state *r, const struct mpq_meta_slot *meta,
                         const struct mpq_tail_snapshot *tail, uint64_t oldest)
{
    struct mpq_control *control = r->queue->control;
    const struct mpq_cursor_slot *head = (void *)r->slots[0];
    struct mpq_consumer_snapshot record = {.window_start = r->window_start,
                                           .window_position = r->window_position,
                                           .held_items = r->held_items,
                                           .first_held = r->first_held,
                                           .committed_mark_number = r->committed_mark_number,
                                           .totals = head->totals};
    mpq_tail_write(r->queue, tail);
    mpq_consumer_record_write(control, &record);
    mpq_store(control->sealed, meta->sealed);
    mpq_store(control->seq_high_water, meta->seq_high_water);
    mpq_store(control->generation_high_water, meta->generation_high_water);
    mpq_store(control->oldest_generation, oldest);
    mpq_count_detached(r->queue, &r->held, oldest);
    mpq_store(control->delayed_end, r->delayed_end);
    mpq_store(control->epoch_first_seq, tail->next_seq);
    mpq_store(control->epoch_previous_seq,
              mpq_max64(r->options->repair ? r->kept_end : r->next, 1));
    mpq_store(control->delivered_items, head->delivered_items);
    mpq_store(control->redelivered_items, head->redelivered_items);
    mpq_store(control->nacked_items, head->nacked_items);
    mpq_store(control->loss_events, head->loss_events);
    mpq_store(control->lost_segments, head->lost_segments);
    mpq_store(control->retired.full, head->full_items);
    mpq_store(control->retired.dropped_items, head->dropped_items);
    mpq_store(control->expired_leases, head->expired_leases);
    mpq_store(control->dead_items, head->dead_items);
    mpq_store(control->moved_items, head->moved_items);
    mpq_store(control->durable_position, tail->position);
    mpq_store(control->durable_items, tail->items);
    mpq_store(control->durable_bytes, tail->bytes);
    mpq_store(control->torn_items, head->totals.torn_items);
    mpq_store(control->flushed_at_ns, r->queue->io->monotonic_ns(r->queue->io));
    mpq_store(control->next_incarnation, meta->epoch);
    mpq_store(control->read_seq, r->window_start);
    if (r->last != 0 || r->valid != 0) {
        mpq_store(control->recoveries, head->recoveries);
        mpq_store(control->recovered_at_most, meta->options.durability == MPQ_DURABILITY_INTERVAL
                                                  ? mpq_max64(meta->options.interval_items, r->torn)
                                                  : r->torn);
    }
}

/* Returns true if the segment is past the end of the log and has only zeros in place of frames. */
static bool is_blank(const struct mpq_rebuild_state *r, const struct mpq_segment *segment)
{
    if (segment->generation <= mpq_max64(r->last, MPQ_POSITION_GEN(r->durable)))
        return false;
    for (uint64_t offset = MPQ_SEGMENT_FIRST; offset < segment->bytes; offset++)
        if (segment->base[offset] != 0)
            return false;
    return true;
}

/* Removes the unused segment files after the last item, except for those in r->held. Such a file is
 * quarantined instead of deleted if it may contain lost data, which is so in two cases:
 * - Its header is invalid.
 * - Items are missing at the end of the log, and the file may have contained them (see is_blank()).
 *
 * Also quarantines the files between the window start and the last item that cannot be mapped. A
 * file of size 0 is never quarantined. A dry run only counts the files that it would quarantine. */
static void remove_unused_segments(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                                   uint64_t window_generation)
{
    struct mpq_queue *queue = r->queue;
    for (uint32_t i = 0; i < found->count; i++) {
        const uint64_t generation = found->list[i];
        if (generation < window_generation || mpq_generations_contain(&r->held, generation))
            continue;
        char name[MPQ_NAME_MAX];
        mpq_segment_name(generation, name);
        struct mpq_segment *segment = mpq_rebuild_borrow(r, generation);
        if (r->map_error.status != MPQ_OK)
            break;
        struct stat now;
        bool empty = segment == nullptr &&
                     queue->io->stat(queue->io, mpq_dir_fd(queue), name, &now) == 0 &&
                     S_ISREG(now.st_mode) && now.st_size == 0;
        bool well_formed =
            segment != nullptr && (r->missing_end == 0 || is_blank(r, segment)) &&
            mpq_segment_header_check(queue, segment->base, segment->bytes, generation) == MPQ_OK;
        const bool unused = generation > r->last, dry_run = r->options->dry_run;
        if (!empty && (unused ? !well_formed : segment == nullptr))
            r->report->quarantined += dry_run || mpq_segment_quarantine(queue, generation);
        else if (unused && !dry_run)
            (void)queue->io->unlink(queue->io, mpq_dir_fd(queue), name);
    }
    mpq_segments_evict_all(queue);
}

/* Adds the fully resolved segments below `oldest` to r->held, so that a rebuild does not delete
 * segments that the `retain` option should keep. They become detached segments, which the consumer
 * frees when their retention period has ended.
 *
 * The queue must stay RETAIN_MARGIN segments below max_segments, to leave room for new items and
 * compaction. If the resolved segments do not all fit within that limit, only the newest are
 * kept. */
static mpq_status retain_resolved(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                                  uint64_t oldest, uint32_t max_segments, struct mpq_error *error)
{
    const uint64_t whole = mpq_detached_bytes(r->queue, 0);
    uint64_t used = RETAIN_MARGIN * whole;
    for (uint32_t i = 0; i < found->count; i++) {
        const uint64_t generation = found->list[i];
        if (generation < oldest ? mpq_generations_contain(&r->held, generation)
                                : generation <= r->last)
            used += mpq_detached_file_bytes(r->queue, generation);
    }
    uint32_t first = found->count;
    for (; first > 0 && found->count - first < MPQ_RING / 2; first--) {
        const uint64_t generation = found->list[first - 1];
        if (generation < oldest && !mpq_generations_contain(&r->held, generation))
            used += mpq_detached_file_bytes(r->queue, generation);
        if (used > max_segments * whole)
            break;
    }
    struct mpq_generations kept = {.io = r->queue->io};
    for (uint32_t i = 0; i < found->count; i++) {
        const uint64_t generation = found->list[i];
        bool keep = mpq_generations_contain(&r->held, generation);
        if (!keep && i >= first && generation < oldest &&
            MPQ_POSITION(generation, MPQ_SEGMENT_FIRST) < r->window_position) {
            struct mpq_roll roll;
            const struct mpq_segment *segment = mpq_rebuild_borrow(r, generation);
            keep = segment != nullptr && mpq_roll_read(r->queue, segment, &roll);
        }
        if (keep && !mpq_generations_add(&kept, generation)) {
            kept.io->free(kept.io, kept.list);
            return mpq_fail_alloc(error, r->queue->path);
        }
    }
    kept.io->free(kept.io, r->held.list);
    r->held = kept;
    return MPQ_OK;
}

static mpq_status detach_held(struct mpq_rebuild_state *r, uint64_t oldest, struct mpq_error *error)
{
    for (uint32_t i = 0; i < r->held.count && r->held.list[i] < oldest; i++) {
        struct mpq_segment *segment = mpq_rebuild_borrow(r, r->held.list[i]);
        if (mpq_roll_set_detached(r->queue, segment) &&
            r->queue->io->msync(r->queue->io, segment->base, MPQ_SEGMENT_FIRST) != 0)
            return mpq_fail_errno(error, "%s: cannot flush segment %llu", r->queue->path,
                                  (unsigned long long)segment->generation);
    }
    return MPQ_OK;
}

static void fill_ring(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                      uint64_t oldest, uint64_t tail_generation)
{
    struct mpq_queue *queue = r->queue;
    for (uint32_t i = 0; i < found->count; i++) {
        const uint64_t generation = found->list[i];
        struct stat now;
        char name[MPQ_NAME_MAX];
        mpq_segment_name(generation, name);
        if (generation < oldest || generation > tail_generation ||
            queue->io->stat(queue->io, mpq_dir_fd(queue), name, &now) != 0)
            continue;
        struct mpq_ring_entry *entry = mpq_ring_at(queue, generation);
        mpq_store(entry->generation, generation);
        mpq_store(entry->bytes, (uint64_t)now.st_size);
        mpq_store(entry->state, MPQ_STATE(0, MPQ_RING_PREPARED));
    }
}

static uint64_t disk_usage(struct mpq_queue *queue, const char *name)
{
    struct stat now;
    return queue->io->stat(queue->io, mpq_dir_fd(queue), name, &now) == 0 && now.st_nlink == 1
               ? (uint64_t)now.st_blocks * 512
               : 0;
}

/* Checks that the disk has room to recreate a lost control file or cursor file. Segments without
 * unresolved items count as free space, because they will be deleted. Without this check, each
 * attempt to open the queue would write a new epoch to the meta file, and only then fail for lack
 * of space. */
static mpq_status check_space(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                              struct mpq_error *error)
{
    struct mpq_queue *queue = r->queue;
    uint64_t space = mpq_min64(mpq_filesystem_free_bytes(queue->io, mpq_dir_fd(queue)), INT64_MAX);
    uint64_t needed = r->cursor_missing_bytes;
    const bool control_lost = !mpq_control_can_overwrite(queue);
    if (control_lost) {
        space += disk_usage(queue, "control");
        needed += queue->control_bytes;
    }
    for (uint32_t i = 0; i < found->count; i++) {
        const uint64_t generation = found->list[i];
        char name[MPQ_NAME_MAX];
        mpq_segment_name(generation, name);
        if ((generation < MPQ_POSITION_GEN(r->window_position) || generation > r->last) &&
            !mpq_generations_contain(&r->held, generation))
            space += disk_usage(queue, name);
    }
    if (space >= needed)
        return MPQ_OK;
    const char *files = !control_lost                  ? "cursor file"
                        : r->cursor_missing_bytes == 0 ? "control file"
                                                       : "control and cursor files";
    errno = ENOSPC;
    return mpq_fail_errno(error, "%s: cannot allocate the %s without %llu more bytes of free space",
                          queue->path, files, (unsigned long long)(needed - space));
}

/* Removes the unused segments to free disk space, and then recreates the lost cursor file. */
static mpq_status replace_cursor(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                                 uint64_t window_generation, struct mpq_error *error)
{
    /* Save the deduplication keys first (I2). If the disk has no space for the `keys` file, the
     * segments that contain keys are kept. The caller then tries to save the keys again after the
     * other unused segments have been removed. */
    const mpq_status saved = r->keyed.count != 0 ? mpq_rebuild_save_keys(r, found, error) : MPQ_OK;
    if (saved != MPQ_OK && saved != MPQ_NO_SPACE)
        return saved;
    remove_unused_segments(r, found, window_generation);
    if (r->cursor_fd >= 0)
        r->queue->io->close(r->queue->io, r->cursor_fd);
    r->cursor_fd = -1;
    return mpq_cursor_open(r->queue, &r->cursor_fd, error);
}

mpq_status mpq_rebuild_preview(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                               struct mpq_error *error)
{
    remove_unused_segments(r, found, MPQ_POSITION_GEN(r->window_position));
    return mpq_rebuild_check(r, error);
}

mpq_status mpq_rebuild_commit(struct mpq_rebuild_state *r, struct mpq_meta_slot *meta,
                              const struct mpq_generations *found, struct mpq_error *error)
{
    struct mpq_queue *queue = r->queue;
    mpq_io *io = queue->io;
    const bool cursor_lost = r->cursor_missing_bytes != 0;
    const bool needs_space =
        cursor_lost || (queue->control_buffer != nullptr && !mpq_control_can_overwrite(queue));
    mpq_status status = mpq_rebuild_check(r, error);
    if (status == MPQ_OK && needs_space)
        status = check_space(r, found, error);
    if (status == MPQ_OK)
        status = sync_segments(r, found, error);
    if (status == MPQ_OK && meta->version == MPQ_FORMAT_VERSION)
        status = mpq_rebuild_shorten(r, found, error);
    const struct mpq_tail_snapshot tail = compute_tail(r, meta, found);
    if (status != MPQ_OK || (status = mpq_rebuild_check(r, error)) != MPQ_OK)
        return status;
    const uint64_t window_generation = MPQ_POSITION_GEN(r->window_position);
    const uint64_t tail_generation = MPQ_POSITION_GEN(tail.position);
    /* If the scan found no items, the consumer resumes where the next segment will begin. */
    if (r->last == 0)
        r->window_position =
            r->missing_end != 0 ? MPQ_POSITION(tail_generation - 1, 0) : tail.position;
    /* Each restored copy of a backup is a separate queue with its own UUID. */
    r->restored = mpq_meta_is_unopened_backup(meta);
    if (r->restored && mpq_uuid_generate(io, meta->own_uuid) != 0)
        return mpq_fail_errno(error, "%s: cannot get random bytes for the queue's UUID",
                              queue->path);
    r->upgraded = meta->version != MPQ_FORMAT_VERSION;
    meta->version = MPQ_FORMAT_VERSION;
    meta->epoch = queue->control->epoch;
    meta->inode = queue->meta_inode;
    meta->device = queue->meta_device;
    meta->directory_inode = mpq_directory_inode(queue);
    meta->seq_high_water = mpq_max64(meta->seq_high_water, tail.next_seq + MPQ_SEQ_BLOCK);
    meta->generation_high_water =
        mpq_max64(meta->generation_high_water, MPQ_POSITION_GEN(tail.position) + 1);
    meta->poison_errno = meta->poison_stage = 0;
    /* Write the meta file first. It records an upper bound on the sequence numbers that puts will
     * use next, so that they are not issued again after another crash. */
    status = mpq_meta_write(queue, meta, error);
    if (status == MPQ_OK) {
        mpq_load_identity(queue, meta);
        status = mpq_rebuild_upgrade(r, found, error);
    }
    /* Collect the deduplication keys before removing the segments that contain them. */
    if (status == MPQ_OK && queue->dedup != nullptr)
        status = mpq_rebuild_dedup(r, found, tail.next_seq, error);
    if (status == MPQ_OK && cursor_lost)
        status = replace_cursor(r, found, window_generation, error);
    if (status == MPQ_OK)
        status = write_cursor(r, &tail, meta->epoch, error);
    if (status == MPQ_OK && queue->dedup != nullptr)
        status = mpq_rebuild_save_keys(r, found, error);
    if (status != MPQ_OK)
        return status;
    uint64_t oldest = r->last == 0 ? tail_generation + 1 : tail_generation;
    if (r->last == 0 && r->missing_end != 0)
        oldest = tail_generation - 1;
    for (uint32_t i = found->count; i-- > 0;)
        if (found->list[i] >= window_generation && found->list[i] <= r->last)
            oldest = found->list[i];
    /* If the segment file at the window start is missing, include it in the ring anyway, so that
     * the consumer reports the loss.
     *
     * If the queue was new or an earlier rebuild found no items, that file may never have existed
     * (`no_file`). The file's absence is then no loss in itself, so include its generation only if
     * the scan found that items are missing before the first frame. */
    const bool no_file =
        window_generation == 0 || r->window_position == MPQ_POSITION(oldest - 1, 0);
    if (r->last != 0 && window_generation < oldest && (!no_file || r->missing_head))
        oldest = mpq_max64(window_generation, 1);
    if (meta->options.retain_ns != 0 && !needs_space && !r->upgraded)
        status = retain_resolved(r, found, oldest, meta->options.max_segments, error);
    if (status != MPQ_OK || (status = detach_held(r, oldest, error)) != MPQ_OK)
        return status;
    fill_control(r, meta, &tail, oldest);
    if (cursor_lost)
        mpq_segments_evict_all(queue);
    else
        remove_unused_segments(r, found, window_generation);
    if ((status = mpq_rebuild_check(r, error)) != MPQ_OK)
        return status;
    fill_ring(r, found, oldest, r->last);
    mpq_ring_count_extra(queue);
    mpq_sweep_segments(queue, found, &r->held, oldest,
                       needs_space || r->keys_unsaved ? 0 : meta->options.keep_segments);
    /* Puts are durable only if the queue directory's entry in its parent is on disk. The process
     * that created the directory may have died before syncing the parent. */
    status = mpq_sync_parent(queue, error);
    if (status == MPQ_OK)
        status = mpq_rebuild_clear_intent(r, meta, error);
    if (status == MPQ_OK)
        status = mpq_control_install(queue, error);
    if (status != MPQ_OK)
        return status;
    /* If there was no space for the `keys` file earlier, try again, because removing segments may
     * have freed enough. This comes after installing the control file, which needs the space more:
     * the queue cannot be opened without it. */
    struct mpq_error unsaved;
    if (r->keys_unsaved)
        (void)mpq_dedup_save(queue, &unsaved);
    /* files_stamp lets a later open detect that the files were replaced with copies. Compute it
     * only now, because it depends on the control file's inode. After a rebuild in memory, that
     * inode is not known until the file is installed. */
    mpq_store(queue->control->files_stamp, mpq_files_stamp(queue));
    r->report->rebuilt = 1;
    if (queue->dedup != nullptr && mpq_load(queue->dedup->corrupt) != 0)
        mpq_event_post(queue, MPQ_EVENT_KEYS_LOST);
    if (r->restored)
        mpq_event_post(queue, MPQ_EVENT_RESTORED);
    else if (r->end_unknown)
        mpq_event_post(queue, MPQ_EVENT_END_UNKNOWN);
    if (r->torn + r->lost + r->missing_end != 0 || (r->last != 0 && !r->restored && !r->upgraded)) {
        if (r->lost != 0) {
            queue->event_info.lost_items += r->lost;
            queue->event_info.lost_bytes += r->lost_bytes;
            mpq_event_post(queue, MPQ_EVENT_LOSS);
        }
        queue->event_info.torn_items = r->torn;
        queue->event_info.recovered_at_most = mpq_load(queue->control->recovered_at_most);
        mpq_event_post(queue, MPQ_EVENT_RECOVERED);
    }
    return MPQ_OK;
}
