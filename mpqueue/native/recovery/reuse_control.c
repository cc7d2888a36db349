/* reuse_control.c - Decide whether the first process to open a queue can reuse its control file.
 *
 * Each member (an open handle) locks one byte of a range in the meta file. The caller has locked
 * that whole range, so no other member is alive. The control file is current if it belongs to this
 * queue and this boot, its checksums are valid, and neither the segments nor the cursor file show
 * an item beyond its tail.
 *
 * A current control file means that the machine has not rebooted and the filesystem has stayed
 * mounted, so no write was lost and the segments need no scan. rebuild_control.c creates a new
 * control file if the old one is not current. It also does so if the queue is poisoned, was
 * restored from a copy, or has an intent record from an interrupted rebuild (see
 * interrupted_rebuild.c).
 *
 * I1. The result of recovery is durable before any process joins the queue. */
#include "recovery/reuse_control.h"

#include <errno.h>
#include <fcntl.h>
#include <string.h>

#include "base/error.h"
#include "base/names.h"
#include "shm/config.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "shm/member.h"
#include "shm/meta.h"
#include "shm/sigbus.h"
#include "log/flush.h"
#include "log/frame.h"
#include "log/segment.h"
#include "log/quarantine.h"
#include "log/segment_check.h"
#include "producer/dedup_file.h"
#include "ack/cursor.h"
#include "log/generations.h"
#include "recovery/rebuild_control.h"
#include "recovery/segment_sweep.h"
#include "recovery/refuse_newer.h"

/* ---- temporary files */

static int remove_temporary(void *argument, const char *name)
{
    struct mpq_queue *queue = argument;
    const enum mpq_name_kind kind = mpq_name_kind(name);
    if (kind == MPQ_NAME_NEW_META || kind == MPQ_NAME_NEW_SEGMENT || kind == MPQ_NAME_NEW_DATA)
        (void)queue->io->unlink(queue->io, mpq_dir_fd(queue), name);
    return 0;
}

/* ---- validating the control file */

static bool identity_matches(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                             const struct mpq_control *head, uint64_t file_bytes,
                             const char *boot_id)
{
    return mpq_control_has_identity(head, MPQ_FORMAT_VERSION, meta->uuid) &&
           head->meta_inode == queue->meta_inode && head->meta_device == queue->meta_device &&
           meta->inode == queue->meta_inode && meta->device == queue->meta_device &&
           mpq_control_is_same_boot(queue, head, boot_id) &&
           head->total_bytes == mpq_control_bytes(&meta->options) &&
           head->total_bytes <= file_bytes && head->ring_entries == MPQ_RING &&
           head->epoch == meta->epoch && !mpq_meta_is_unopened_backup(meta);
}

/* Returns true if the queue's files were replaced with an earlier copy of themselves. The restored
 * files are consistent, but without a full recovery, new items would reuse IDs that were issued
 * after the copy was made. */
static bool was_restored(struct mpq_queue *queue)
{
    const uint64_t recorded = mpq_load(queue->control->files_stamp), now = mpq_files_stamp(queue);
    return recorded != 0 && now != 0 && recorded != now;
}

/* Returns the offset at which the written part of a segment file ends, or UINT64_MAX if unknown.
 * The caller searches for frames only up to that offset, because reading the rest would fill the
 * page cache with zeros. */
static uint64_t data_end(struct mpq_queue *queue, uint64_t generation, uint64_t from)
{
    mpq_io *io = queue->io;
    char name[MPQ_NAME_MAX];
    mpq_segment_name(generation, name);
    const int fd = io->open(io, mpq_dir_fd(queue), name, O_RDONLY, 0);
    if (fd < 0)
        return UINT64_MAX;
    const uint64_t end = io->data_end(io, fd, from);
    io->close(io, fd);
    return end;
}

static bool has_item(struct mpq_queue *queue, const struct mpq_segment *segment, uint64_t offset,
                     uint64_t min_seq)
{
    struct mpq_frame_info info;
    const uint64_t end = data_end(queue, segment->generation, offset);
    /* Look for frames that start before `end`, but let them extend past it. In a sparse copy of the
     * file, a body that consists of zeros may be stored as a hole. */
    for (; (offset = mpq_frame_next_candidate(segment, offset, end, min_seq)) != 0;
         offset += MPQ_FRAME_ALIGN)
        if (mpq_frame_check_candidate(queue, segment, offset, segment->bytes, min_seq, false,
                                      &info) &&
            info.code != MPQ_GAP)
            return true;
    return false;
}

/* Returns true if the cursor file records sequence numbers that the control file has not issued.
 * New items would reuse those numbers, and the next rebuild would discard them as already acked.
 * Sets *status if the file cannot be read. */
static bool cursor_is_ahead(struct mpq_queue *queue, uint64_t next_seq, mpq_status *status,
                            struct mpq_error *error)
{
    mpq_io *io = queue->io;
    const int fd = io->open(io, mpq_dir_fd(queue), "cursor", O_RDWR, 0);
    if (fd < 0) {
        /* Do not report a missing or inaccessible cursor file here, because oldest_needed() handles
         * those cases later. */
        if (mpq_errno_is_inconclusive(errno))
            *status = mpq_fail_errno(error, "%s: cannot open the cursor file", queue->path);
        return false;
    }
    void *slot = io->alloc(io, MPQ_CURSOR_SLOT_BYTES(queue->initial_options.window_items));
    const struct mpq_cursor_slot *head = slot;
    bool ahead = false;
    for (int i = 0; i < 2 && !ahead; i++) {
        const int rc = slot == nullptr ? -1 : mpq_cursor_read(queue, fd, i, slot);
        if (rc < 0)
            *status = mpq_fail_errno(error, "%s: cannot read the cursor file", queue->path);
        ahead = rc == 0 && head->next_seq > next_seq;
    }
    io->free(io, slot);
    io->close(io, fd);
    return ahead;
}

/* Returns true if the control file is valid and up to date, which means that neither the segments
 * nor the cursor file show an item beyond its tail.
 *
 * Sets *active_gone if the tail's segment is missing or truncated. The result can still be true in
 * that case, because the control file shows which items were lost.
 *
 * Sets *status if an error prevents the check. The caller must then fail instead of rebuilding,
 * because a rebuild would discard the acks and attempts that only the control file records. */
static bool control_is_current(struct mpq_queue *queue, const struct mpq_generations *found,
                               bool *active_gone, mpq_status *status, struct mpq_error *error)
{
    struct mpq_control *control = queue->control;
    if (!mpq_tail_is_valid(control) || !mpq_consumer_record_is_valid(control) ||
        mpq_load(control->fault) != 0)
        return false;
    const struct mpq_tail_snapshot tail = mpq_tail_read(control);
    const struct mpq_consumer_snapshot consumer = mpq_consumer_record_read(control);
    const uint64_t active = MPQ_POSITION_GEN(tail.position);
    if (consumer.window_start > tail.next_seq || consumer.window_position > tail.position ||
        mpq_load(control->next_incarnation) > MPQ_INCARNATION_MAX / 2 ||
        cursor_is_ahead(queue, tail.next_seq, status, error) || *status != MPQ_OK)
        return false;
    const uint64_t offset = MPQ_POSITION_OFF(tail.position);
    *active_gone = offset >= MPQ_SEGMENT_FIRST;
    for (uint32_t i = 0; i < found->count; i++) {
        if (found->list[i] < active)
            continue;
        const struct mpq_segment *segment = mpq_segment_map(queue, found->list[i], error);
        if (segment == nullptr) {
            if (mpq_error_is_inconclusive(error))
                *status = error->status;
            if (*status != MPQ_OK || (found->list[i] == active && error->status != MPQ_CORRUPT))
                return false;
        } else if (found->list[i] > active) {
            if (has_item(queue, segment, MPQ_SEGMENT_FIRST, tail.next_seq))
                return false;
        } else if (offset >= MPQ_SEGMENT_FIRST && segment->bytes >= offset) {
            *active_gone = false;
            if (has_item(queue, segment, offset, tail.next_seq))
                return false;
        }
    }
    return true;
}

/* ---- reusing the control file */

/* Returns the generation at which the ring (the consecutive segments up to the tail) starts. Sets
 * *any_held if the segments below the window start may have held items, according to the control
 * file or either cursor slot. Also restores control->torn_items from the cursor file, and sets
 * *status if that file cannot be read. */
static uint64_t oldest_needed(struct mpq_queue *queue, const struct mpq_generations *found,
                              bool *any_held, mpq_status *status, struct mpq_error *error)
{
    uint64_t oldest = MPQ_POSITION_GEN(mpq_consumer_record_read(queue->control).window_position);
    uint64_t newest = 0;
    *any_held = mpq_consumer_record_read(queue->control).held_items != 0 ||
                mpq_load(queue->control->held_segments) != 0;
    uint8_t *slot =
        queue->io->alloc(queue->io, MPQ_CURSOR_SLOT_BYTES(queue->initial_options.window_items));
    int fd = queue->io->open(queue->io, mpq_dir_fd(queue), "cursor", O_RDWR, 0);
    if (slot == nullptr)
        *status = mpq_fail_alloc(error, queue->path);
    else if (fd < 0 && errno != ENOENT)
        *status = mpq_fail_errno(error, "%s: cannot open the cursor file", queue->path);
    for (int i = 0; i < 2 && *status == MPQ_OK; i++) {
        int rc = fd < 0 ? 1 : mpq_cursor_read(queue, fd, i, slot);
        if (rc < 0)
            *status = mpq_fail_errno(error, "%s: cannot read the cursor file", queue->path);
        const struct mpq_cursor_slot *head = (void *)slot;
        oldest = mpq_min64(oldest, rc == 0 ? MPQ_POSITION_GEN(head->window_position) : 0);
        *any_held |= rc == 0 && head->held_items != 0;
        /* Restore the count of items that power cuts left partly written. The value in the newest
         * cursor slot is up to date, because only recovery changes the count. */
        if (rc == 0 && head->number >= newest) {
            newest = head->number;
            mpq_store(queue->control->torn_items, head->totals.torn_items);
        }
    }
    if (fd >= 0)
        queue->io->close(queue->io, fd);
    queue->io->free(queue->io, slot);
    /* The result becomes the new oldest_generation. Two rules limit how that value may change:
     * - It must not decrease, because the earlier segments were already reclaimed or detached.
     * - If items are held or retained, it must not increase either, because only the consumer can
     *   tell which segments may be deleted. The `retain` option is not the only way to retain items
     *   (see mpq_retain_at_least()), so also check the oldest segment's freed_at, which is nonzero
     *   once that segment's retention period has started. */
    uint64_t previous_oldest = mpq_load(queue->control->oldest_generation);
    const bool keep_ring = *any_held || mpq_load(queue->control->retain_ns) != 0 ||
                           mpq_load(mpq_ring_at(queue, previous_oldest)->freed_at) != 0;
    const uint64_t start = mpq_consumer_record_read(queue->control).window_position;
    const uint64_t current = MPQ_POSITION_GEN(start);
    /* If the last rebuild found no items, it placed the window start in a generation that never
     * gets a file, and set oldest_generation to the next generation. If the window start has not
     * moved since then, leave oldest_generation unchanged. */
    if (MPQ_POSITION_OFF(start) == 0 && previous_oldest == current + 1 &&
        !mpq_generations_contain(found, current))
        return previous_oldest;
    if (previous_oldest <= mpq_max64(current, 1))
        oldest = keep_ring ? previous_oldest : mpq_max64(oldest, previous_oldest);
    for (uint32_t i = 0; i < found->count; i++) /* Find the lowest generation whose file exists. */
        if (found->list[i] >= oldest && found->list[i] < current)
            return found->list[i];
    return mpq_max64(mpq_max64(oldest, current), 1);
}

static void restore_ring(struct mpq_queue *queue, const struct mpq_generations *found,
                         uint64_t oldest)
{
    uint64_t corrupt[64];
    uint32_t corrupt_count = 0;
    for (uint32_t i = 0; i < MPQ_RING; i++) {
        struct mpq_ring_entry *entry = &queue->ring[i];
        if ((mpq_load(entry->bytes) & MPQ_RING_CORRUPT) != 0 && corrupt_count < 64)
            corrupt[corrupt_count++] = mpq_load(entry->generation);
        mpq_store(entry->state, 0);
        mpq_store(entry->bytes, 0);
    }
    for (uint32_t i = 0; i < found->count; i++) {
        const uint64_t generation = found->list[i];
        struct mpq_ring_entry *entry = mpq_ring_at(queue, generation);
        struct stat now;
        char name[MPQ_NAME_MAX];
        mpq_segment_name(generation, name);
        if (generation < oldest || queue->io->stat(queue->io, mpq_dir_fd(queue), name, &now) != 0)
            continue;
        uint64_t bytes = (uint64_t)now.st_size;
        for (uint32_t k = 0; k < corrupt_count; k++)
            if (corrupt[k] == generation)
                bytes |= MPQ_RING_CORRUPT;
        if (mpq_load(entry->generation) != generation)
            mpq_store(entry->freed_at, 0);
        mpq_store(entry->generation, generation);
        mpq_store(entry->bytes, bytes);
        mpq_store(entry->state, MPQ_STATE(0, MPQ_RING_PREPARED));
    }
}

/* Dirties and flushes the pages from the durable watermark to the tail. The kernel's background
 * writeback may have failed unnoticed while no process had the queue open. */
static mpq_status rewrite_unsynced(struct mpq_queue *queue, struct mpq_error *error)
{
    struct mpq_control *control = queue->control;
    const struct mpq_tail_snapshot tail = mpq_tail_read(control);
    uint64_t from = mpq_load(control->durable_position);
    const uint64_t window_start = mpq_consumer_record_read(control).window_position;
    if (from > tail.position) {
        from = window_start;
        mpq_store(control->durable_position, window_start);
    }
    const uint64_t oldest = mpq_load(control->oldest_generation);
    for (uint64_t generation = mpq_max64(MPQ_POSITION_GEN(from), oldest);
         from < tail.position && generation <= MPQ_POSITION_GEN(tail.position); generation++) {
        struct mpq_segment *segment = mpq_segment_map(queue, generation, error);
        if (segment == nullptr && error->status == MPQ_CORRUPT)
            continue;
        if (segment == nullptr)
            return error->status;
        uint64_t start =
            generation == MPQ_POSITION_GEN(from) ? MPQ_POSITION_OFF(from) & ~4095ULL : 0;
        uint64_t end = generation == MPQ_POSITION_GEN(tail.position)
                           ? mpq_max64(MPQ_POSITION_OFF(tail.position), MPQ_SEGMENT_FIRST)
                           : segment->bytes;
        mpq_redirty(segment, 0, MPQ_SEGMENT_FIRST);
        mpq_redirty(segment, start, end);
        if (queue->io->msync(queue->io, segment->base, end) != 0) {
            int failed = errno;
            mpq_poison(queue, failed, MPQ_STAGE_SEGMENT);
            return MPQ_OK; /* The queue still opens. It can be read, but refuses puts. */
        }
    }
    /* Advance the durable watermark to the window start if the watermark is lower. That can happen
     * if the policy was `none` or `interval` earlier, because the consumer then reads unflushed
     * items. This step must follow the flush above, because held items between the old watermark
     * and the window start may not have been on disk before that flush. */
    mpq_atomic_max(&control->durable_position, window_start);
    return MPQ_OK;
}

/* Removes the segments after the tail, which were preallocated but never used. */
static void remove_preallocated(struct mpq_queue *queue, const struct mpq_generations *found)
{
    const uint64_t active = MPQ_POSITION_GEN(mpq_tail_read(queue->control).position);
    for (uint32_t i = 0; i < found->count; i++)
        if (found->list[i] > active) {
            char name[MPQ_NAME_MAX];
            mpq_segment_name(found->list[i], name);
            if (queue->io->unlink(queue->io, mpq_dir_fd(queue), name) != 0)
                (void)mpq_segment_quarantine(queue, found->list[i]);
        }
    mpq_segments_evict_all(queue);
}

/* Called if the segment that producers were appending to is missing or truncated. Makes puts
 * continue in a new segment, and removes the preallocated ones. The consumer records the loss when
 * it reaches the missing data. */
static void skip_missing_active(struct mpq_queue *queue, const struct mpq_generations *found)
{
    struct mpq_tail_snapshot tail = mpq_tail_read(queue->control);
    const uint64_t active = MPQ_POSITION_GEN(tail.position);
    remove_preallocated(queue, found);
    tail.position = MPQ_POSITION(active + 1, 0);
    mpq_tail_write(queue, &tail);
}

/* Quarantines preallocated segments that are no longer intact, before producers write to them. */
static void check_preallocated(struct mpq_queue *queue, const struct mpq_generations *found)
{
    const uint64_t active = MPQ_POSITION_GEN(mpq_tail_read(queue->control).position);
    for (uint32_t i = 0; i < found->count; i++) {
        const uint64_t generation = found->list[i];
        if (generation <= active || mpq_segment_intact(queue, generation) != MPQ_INTACT_NO)
            continue;
        mpq_segment_evict(queue, generation);
        (void)mpq_segment_quarantine(queue, generation);
    }
}

/* Syncs the changes that a killed process made but did not sync, because this process is about to
 * rely on them. A power cut could otherwise remove a segment that contains flushed items. */
static void sync_interrupted_changes(struct mpq_queue *queue, const struct mpq_generations *found)
{
    mpq_io *io = queue->io;
    const uint64_t active = MPQ_POSITION_GEN(mpq_tail_read(queue->control).position);
    /* Either of two signs suggests that a process was killed before it synced a change:
     * - files_stamp is 0. The field is 0 during a rebuild or a write to meta, and is set only after
     *   the changes are synced.
     * - A segment file after the tail is not flagged as ready in the ring table, which means that
     *   its creation was interrupted. */
    bool interrupted = mpq_load(queue->control->files_stamp) == 0;
    for (uint32_t i = 0; i < found->count; i++)
        interrupted |= found->list[i] > active && !mpq_ring_ready(queue, found->list[i]);
    if (!interrupted)
        return;
    if (io->datasync(io, mpq_meta_fd(queue)) != 0)
        mpq_poison(queue, errno, MPQ_STAGE_META);
    else if (io->sync(io, mpq_dir_fd(queue)) != 0)
        mpq_poison(queue, errno, MPQ_STAGE_DIRECTORY);
}

static mpq_status reuse_control(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                                const struct mpq_generations *found, bool active_gone,
                                struct mpq_error *error)
{
    struct mpq_control *control = queue->control;
    mpq_status status = MPQ_OK;
    bool any_held;
    const uint64_t oldest = oldest_needed(queue, found, &any_held, &status, error);
    /* If the segments numbered below `oldest` may still have unresolved items, keep them all. The
     * next consumer reads them and frees those that have none. */
    struct mpq_generations held = {.io = queue->io};
    for (uint32_t i = 0; any_held && i < found->count && found->list[i] < oldest; i++)
        if (!mpq_ring_is_kept(queue, found->list[i]) && !mpq_generations_add(&held, found->list[i]))
            status = mpq_fail_alloc(error, queue->path);
    if (status != MPQ_OK) {
        queue->io->free(queue->io, held.list);
        return status;
    }
    sync_interrupted_changes(queue, found);
    mpq_count_detached(queue, &held, oldest);
    mpq_store(control->files_stamp, mpq_files_stamp(queue));
    if (control->mount_id == 0) /* The process that built the file could not see /sys. */
        control->mount_id = mpq_queue_mount_id(queue);
    mpq_store(control->owner, 0);
    mpq_store(control->flush_owner, 0);
    mpq_store(control->consumer, 0);
    mpq_store(control->reserved_items, 0);
    mpq_store(control->reserved_bytes, 0);
    mpq_store(control->blocked_on_claim, 0);
    mpq_store(control->futex_fallback, 0);
    mpq_store(control->semaphore_device, 0);
    mpq_store(control->semaphore_inode, 0);
    mpq_store(control->sealed, meta->sealed);
    mpq_store(control->seq_high_water, meta->seq_high_water);
    mpq_store(control->generation_high_water, meta->generation_high_water);
    /* Copy any flush error from meta to the control file. If meta has none, keep the control file's
     * error, because the attempt to record it in meta may have failed. */
    if (meta->poison_errno != 0) {
        mpq_store(control->poison_errno, meta->poison_errno);
        mpq_store(control->poison_stage, meta->poison_stage);
    }
    mpq_config_store(control, &meta->options);
    /* Each member takes its incarnation from this counter. Raise the counter to the current time in
     * microseconds, so that no incarnation is reused even if the counter is corrupt. The time
     * exceeds every earlier incarnation, because members join less often than once per
     * microsecond. */
    mpq_atomic_max(&control->next_incarnation,
                   mpq_max64(meta->epoch, queue->io->wall_ns(queue->io) / 1000));
    /* No process is waiting for a flush, so the flush counters can restart at 0. */
    mpq_store(control->flush_started, 0);
    mpq_store(control->flush_done, 0);
    mpq_store(control->oldest_generation, oldest);
    mpq_members_clear(queue);
    /* The next consumer must recreate a lost cursor file, even on a full disk. Free space for that
     * file by removing the preallocated segments and the files kept for reuse. */
    const bool cursor_lost = mpq_cursor_missing_bytes(queue) != 0;
    if (active_gone)
        skip_missing_active(queue, found);
    else if (cursor_lost)
        remove_preallocated(queue, found);
    check_preallocated(queue, found);
    restore_ring(queue, found, oldest);
    mpq_ring_count_extra(queue);
    /* Remove the unneeded segments only if their deduplication keys were saved in the `keys`
     * file. */
    struct mpq_error unsaved;
    if (mpq_dedup_save(queue, &unsaved) == MPQ_OK)
        mpq_sweep_segments(queue, found, &held, oldest,
                           cursor_lost ? 0 : meta->options.keep_segments);
    queue->io->free(queue->io, held.list);
    return mpq_visible_is_durable(queue) ? rewrite_unsynced(queue, error) : MPQ_OK;
}

/* ---- choosing between reuse and rebuild */

static mpq_status open_control(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                               const char *boot_id, bool *usable, struct mpq_error *error)
{
    struct mpq_control head;
    uint64_t bytes;
    int fd;
    *usable = false;
    mpq_status status = mpq_control_open(queue, &head, &bytes, &fd, error);
    if (fd < 0)
        return status;
    if (identity_matches(queue, meta, &head, bytes, boot_id)) {
        status = mpq_control_map(queue, fd, head.total_bytes, error);
        *usable = status == MPQ_OK;
    }
    queue->io->close(queue->io, fd);
    return status;
}

static mpq_status reuse_or_rebuild(struct mpq_queue *queue, struct mpq_meta_slot *meta,
                                   const char *boot_id, const struct mpq_generations *found,
                                   struct mpq_error *error)
{
    bool usable = false;
    mpq_status status = open_control(queue, meta, boot_id, &usable, error);
    if (status != MPQ_OK)
        return status;
    struct mpq_rebuild_options rebuild_options = {.poisoned = meta->poison_errno != 0};
    if (usable)
        rebuild_options.poisoned |= mpq_load(queue->control->poison_errno) != 0;
    bool active_gone = false;
    const bool current = usable && control_is_current(queue, found, &active_gone, &status, error);
    if (status != MPQ_OK)
        return status;
    /* Call was_restored() before removing the temporary files, because one of them can be a hard
     * link to meta. Removing that link changes the ctime of meta, which would look like a
     * restore. */
    const bool restored = current && was_restored(queue);
    (void)queue->io->list(queue->io, mpq_dir_fd(queue), remove_temporary, queue);
    if (current && !rebuild_options.poisoned && !meta->intent.active && !restored)
        return reuse_control(queue, meta, found, active_gone, error);
    mpq_segments_evict_all(queue);
    mpq_control_unmap(queue);
    struct mpq_repair_report report;
    status = mpq_rebuild(queue, meta, boot_id, &rebuild_options, &report, error);
    if (status != MPQ_FLUSH_FAILED || !current || !rebuild_options.poisoned)
        return status;
    /* The disk is still failing, so open the queue with its old control file. Items can then be
     * read, but puts are refused. The old control file is no longer usable if the rebuild has
     * already written a new epoch to meta, and the open then fails with the flush error. */
    struct mpq_error ignored;
    if (open_control(queue, meta, boot_id, &usable, &ignored) != MPQ_OK || !usable)
        return status;
    return reuse_control(queue, meta, found, active_gone, error);
}

/* Calls reuse_or_rebuild() and turns a SIGBUS into an error status, so that the caller can still
 * release the open lock. */
static mpq_status reuse_or_rebuild_guarded(struct mpq_queue *queue, struct mpq_meta_slot *meta,
                                           const char *boot_id, const struct mpq_generations *found,
                                           struct mpq_error *error)
{
    MPQ_GUARD_OR_RETURN(guard, queue, error);
    mpq_status status = reuse_or_rebuild(queue, meta, boot_id, found, error);
    MPQ_GUARD_DISARM(&guard);
    return status;
}

mpq_status mpq_recover(struct mpq_queue *queue, struct mpq_error *error)
{
    MPQ_ASSERT_FILE_LOCKED(queue, MPQ_LOCKED_EXCLUSIVE);
    struct mpq_meta_slot meta;
    char boot_id[40];
    mpq_status status = mpq_meta_read(queue, &meta, error);
    if (status != MPQ_OK)
        return status;
    mpq_load_identity(queue, &meta);
    if (queue->io->boot_id(queue->io, boot_id) != 0)
        return mpq_fail_boot_id(error, queue->path);
    struct mpq_generations found;
    status = mpq_generations_list(queue, &found, error);
    if (status == MPQ_OK)
        status = mpq_versions_check(queue, &found, error);
    if (status == MPQ_OK)
        status = reuse_or_rebuild_guarded(queue, &meta, boot_id, &found, error);
    queue->io->free(queue->io, found.list);
    return status;
}
