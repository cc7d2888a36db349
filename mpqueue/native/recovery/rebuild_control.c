/* rebuild_control.c - Rebuild the control file from the durable files: meta, cursor and segments.
 *
 * A rebuild loads the cursor, scans the segments (scan_frames.c) and makes the result durable
 * (write_files.c). It starts a new epoch, whose first claim uses a new segment. If the disk has
 * no room for a second control file, the rebuild is repeated in memory and the result overwrites
 * the previous control file. A rebuild therefore needs free space only if one of the queue's files
 * is missing, truncated or sparse.
 *
 * A rebuild also upgrades a queue of format 1, whose segments are valid as they are. The upgrade
 * takes effect when meta is written. The rebuild accepts a cursor slot of either format, so it can
 * resume an interrupted upgrade.
 *
 * I1. Unreadable data is not destroyed.
 * I2. The result is durable before the new control file is installed. After a crash during the
 *     rebuild, the next open either finds the old state or reaches the same result.
 * I3. No sequence number is issued twice. The next number is higher than that of every scanned
 *     frame, and no lower than the limits recorded in meta and the cursor file. */
#include "recovery/rebuild_control.h"

#include <errno.h>
#include <fcntl.h>
#include <string.h>

#include "base/error.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "shm/meta.h"
#include "shm/sigbus.h"
#include "log/segment.h"
#include "ack/cursor.h"
#include "log/generations.h"
#include "recovery/loss_bounds.h"

/* A backup gives both cursor slots this number. Opening a queue always writes a higher one. */
#define BACKUP_CURSOR_NUMBER 1

/* ---- reading the cursor file */

static mpq_status load_cursor(struct mpq_rebuild_state *r, struct mpq_error *error)
{
    struct mpq_queue *queue = r->queue;
    mpq_status status = MPQ_OK;
    /* The new control file is built in memory only if the disk is full. A missing or short cursor
     * file is then recreated later, by mpq_rebuild_commit(), which first frees space for it. */
    if (queue->control_buffer != nullptr)
        r->cursor_missing_bytes = mpq_cursor_missing_bytes(queue);
    /* Open the cursor file without creating or extending it in a dry run, or if the disk is full
     * and the file is missing or short. */
    if (r->options->dry_run || r->cursor_missing_bytes != 0) {
        r->cursor_fd = queue->io->open(queue->io, mpq_dir_fd(queue), "cursor", O_RDWR, 0);
        if (r->cursor_fd < 0 && errno != ENOENT)
            status = mpq_fail_errno(error, "%s: cannot open the cursor file", queue->path);
    } else {
        status = mpq_cursor_open(queue, &r->cursor_fd, error);
    }
    if (status != MPQ_OK)
        return status;
    const uint64_t bytes = MPQ_CURSOR_SLOT_BYTES(queue->initial_options.window_items);
    bool slot_valid[2];
    for (int i = 0; i < 2; i++) {
        r->slots[i] = queue->io->alloc(queue->io, bytes);
        if (r->slots[i] == nullptr)
            return mpq_fail_alloc(error, queue->path);
        int rc = r->cursor_fd < 0 ? 1 : mpq_cursor_read(queue, r->cursor_fd, i, r->slots[i]);
        if (rc < 0)
            return mpq_fail_errno(error, "%s: cannot read the cursor file", queue->path);
        slot_valid[i] = rc == 0;
        r->valid += slot_valid[i];
    }
    const struct mpq_cursor_slot *a = (void *)r->slots[0], *b = (void *)r->slots[1];
    r->newest_index = slot_valid[1] && (!slot_valid[0] || b->number > a->number) ? 1 : 0;
    if (r->newest_index == 1) {
        uint8_t *swap = r->slots[0];
        r->slots[0] = r->slots[1];
        r->slots[1] = swap;
    }
    if (r->valid == 0)
        memset(r->slots[0], 0, bytes);
    return MPQ_OK;
}

static void restore_window(struct mpq_rebuild_state *r)
{
    struct mpq_queue *queue = r->queue;
    const struct mpq_cursor_slot *head = (void *)r->slots[0];
    const uint32_t *bitmap = (const void *)(r->slots[0] + MPQ_CURSOR_HEADER);
    const uint64_t first = head->window_start >> 5;
    for (uint32_t i = 0; i < head->window / 32; i++) {
        struct mpq_window_word *word = mpq_window_word_at(queue, (first + i) << 5);
        uint64_t value = (first + i) << 32 | bitmap[i];
        mpq_store(word->value, value);
        mpq_store(word->complement, ~value);
    }
}

/* ---- running the rebuild */

/* Returns true if the segment belongs to another queue, which means that both copies of its header
 * are identical and contain a different UUID. */
static bool is_foreign(const struct mpq_rebuild_state *r, const struct mpq_segment *segment)
{
    struct mpq_segment_header a, b;
    memcpy(&a, segment->base + MPQ_SEGMENT_HEADER_A, sizeof a);
    memcpy(&b, segment->base + MPQ_SEGMENT_HEADER_B, sizeof b);
    return a.magic == MPQ_SEGMENT_MAGIC && memcmp(&a, &b, sizeof a) == 0 &&
           memcmp(a.uuid, r->queue->uuid, 16) != 0;
}

/* Fails if every segment belongs to a different queue than the meta file does. The meta file is
 * then probably the wrong one, and a rebuild would discard all the segments. */
static mpq_status check_owner(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                              struct mpq_error *error)
{
    uint32_t ours = 0, theirs = 0;
    for (uint32_t i = 0; i < found->count; i++) {
        struct mpq_segment *segment = mpq_rebuild_borrow(r, found->list[i]);
        if (segment == nullptr)
            continue;
        if (is_foreign(r, segment))
            theirs++;
        else
            ours++;
    }
    if (theirs == 0 || ours != 0 || r->map_error.status != MPQ_OK)
        return mpq_rebuild_check(r, error);
    return mpq_fail(
        error, MPQ_FORMAT,
        "%s: all segments belong to another queue, not the one that `meta` describes; nothing was "
        "changed. Restore the correct meta file, or move the segments elsewhere",
        r->queue->path);
}

/* Fails if the copying of a backup was interrupted before the cursor file was complete. Without
 * that file, a rebuild could not count the items of the segments that are missing too. */
static mpq_status check_backup_has_cursor(const struct mpq_rebuild_state *r,
                                          const struct mpq_meta_slot *meta, struct mpq_error *error)
{
    if (!mpq_meta_is_unopened_backup(meta) || r->options->repair ||
        mpq_cursor_missing_bytes(r->queue) == 0)
        return MPQ_OK;
    return mpq_fail(error, MPQ_FORMAT,
                    "%s: this copy of a backup is incomplete, because the file `cursor` is missing "
                    "or too short; nothing was changed. Copy the backup again, or run `mpqueue "
                    "repair` to continue with the remaining items",
                    r->queue->path);
}

/* Fails if the meta file was restored from a backup, but the cursor file was not. A rebuild would
 * take the queue's newer segments for leftovers, although their items may be unacked. */
static mpq_status check_cursor_is_from_backup(const struct mpq_rebuild_state *r,
                                              const struct mpq_meta_slot *meta,
                                              struct mpq_error *error)
{
    const struct mpq_cursor_slot *head = (void *)r->slots[0];
    if (!mpq_meta_is_unopened_backup(meta) || head->number <= BACKUP_CURSOR_NUMBER)
        return MPQ_OK;
    return mpq_fail(error, MPQ_FORMAT,
                    "%s: the file `meta` is from a backup, but `cursor` is not; nothing was "
                    "changed. To keep the queue's items, delete `meta` and run `mpqueue repair`. "
                    "To replace them, copy all of the backup's files over the closed queue",
                    r->queue->path);
}

static uint64_t new_epoch(struct mpq_queue *queue, const struct mpq_meta_slot *meta)
{
    uint32_t salt = 0;
    (void)queue->io->random(queue->io, &salt, sizeof salt);
    return mpq_max64(meta->epoch + 1 + (salt & 0xFFFFF), queue->io->wall_ns(queue->io) / 1000);
}

static mpq_status run_rebuild(struct mpq_rebuild_state *r, struct mpq_meta_slot *meta,
                              const char *boot_id, struct mpq_generations *found,
                              struct mpq_error *error)
{
    mpq_status status = check_backup_has_cursor(r, meta, error);
    if (status == MPQ_OK)
        status = load_cursor(r, error);
    if (status == MPQ_OK)
        status = check_cursor_is_from_backup(r, meta, error);
    if (status == MPQ_OK)
        status = mpq_rebuild_load_format_1(r, boot_id, error);
    if (status == MPQ_OK)
        status = mpq_quarantine_abandoned(r->queue, meta, found, r->options->dry_run, error);
    if (status == MPQ_OK) {
        restore_window(r);
        if (r->options->dry_run)
            status = mpq_loss_bounds_load_acks(r->queue, meta, boot_id, &r->bounds, error);
    }
    if (status == MPQ_OK)
        status = check_owner(r, found, error);
    if (status == MPQ_OK)
        status = mpq_rebuild_scan_with_intent(r, found, meta, error);
    if (status == MPQ_OK)
        status = r->options->dry_run ? mpq_rebuild_preview(r, found, error)
                                     : mpq_rebuild_commit(r, meta, found, error);
    r->report->torn_items = r->torn;
    r->report->lost_items = r->lost;
    r->report->lost_bytes = r->lost_bytes;
    r->report->cleared_poison = status == MPQ_OK && r->options->poisoned;
    return status;
}

/* Allocates disk space for the holes in sparse segment files, which cp can create. Doing so before
 * the files are mapped makes a full disk cause an error instead of SIGBUS. Trimmed segments are
 * skipped, because their holes are never accessed. */
static mpq_status fill_holes(struct mpq_queue *queue, const struct mpq_generations *found,
                             struct mpq_error *error)
{
    mpq_io *io = queue->io;
    for (uint32_t i = 0; i < found->count; i++) {
        char name[MPQ_NAME_MAX];
        struct stat now;
        mpq_segment_name(found->list[i], name);
        if (io->stat(io, mpq_dir_fd(queue), name, &now) != 0 || !S_ISREG(now.st_mode) ||
            (uint64_t)now.st_blocks * 512 >= (uint64_t)now.st_size ||
            mpq_segment_trimmed_bytes(queue, found->list[i]) != 0)
            continue;
        const int fd = io->open(io, mpq_dir_fd(queue), name, O_RDWR, 0);
        /* Skip a file that cannot be opened. mpq_rebuild_scan() reports the error later. */
        if (fd < 0)
            continue;
        const int failed = io->allocate(io, fd, (uint64_t)now.st_size) != 0 ? errno : 0;
        io->close(io, fd);
        errno = failed;
        if (failed == ENOSPC || failed == EDQUOT)
            return mpq_fail_errno(
                error, "%s: cannot allocate disk space for the holes in the sparse file %s",
                queue->path, name);
    }
    return MPQ_OK;
}

/* Calls run_rebuild() and turns a SIGBUS into an error status, so that mpq_rebuild() can still
 * release its resources. */
static mpq_status run_rebuild_guarded(struct mpq_rebuild_state *r, struct mpq_meta_slot *meta,
                                      const char *boot_id, struct mpq_generations *found,
                                      struct mpq_error *error)
{
    MPQ_GUARD_OR_RETURN(guard, r->queue, error);
    mpq_status status = run_rebuild(r, meta, boot_id, found, error);
    MPQ_GUARD_DISARM(&guard);
    return status;
}

static mpq_status attempt_rebuild(struct mpq_queue *queue, struct mpq_meta_slot *meta,
                                  const char *boot_id, const struct mpq_rebuild_options *options,
                                  bool in_memory, struct mpq_repair_report *report,
                                  struct mpq_error *error)
{
    mpq_io *io = queue->io;
    memset(report, 0, sizeof *report);
    struct mpq_rebuild_state *r = io->alloc(io, sizeof *r);
    struct mpq_generations found;
    mpq_status status = mpq_generations_list(queue, &found, error);
    if (r == nullptr)
        status = mpq_fail_alloc(error, queue->path);
    else
        r->cursor_fd = -1;
    if (status == MPQ_OK && !options->dry_run)
        status = fill_holes(queue, &found, error);
    if (status == MPQ_OK) {
        struct mpq_meta_slot next = *meta;
        next.epoch = new_epoch(queue, meta);
        r->queue = queue;
        r->options = options;
        r->report = report;
        r->held.io = r->keyed.io = io;
        status = mpq_loss_bounds_read(queue, meta, boot_id, &r->bounds, error);
        if (status == MPQ_OK)
            status = mpq_control_create(queue, &next, boot_id, in_memory, error);
    }
    if (status == MPQ_OK)
        status = run_rebuild_guarded(r, meta, boot_id, &found, error);
    if (status != MPQ_OK || options->dry_run) {
        mpq_segments_evict_all(queue);
        mpq_control_unmap(queue);
        (void)io->unlink(io, mpq_dir_fd(queue), "control-new");
    }
    if (r != nullptr) {
        if (r->cursor_fd >= 0)
            io->close(io, r->cursor_fd);
        io->free(io, r->held.list);
        io->free(io, r->keyed.list);
        io->free(io, r->lost_keys);
        io->free(io, r->initial);
        io->free(io, r->slots[0]);
        io->free(io, r->slots[1]);
        io->free(io, r);
    }
    io->free(io, found.list);
    return status;
}

mpq_status mpq_rebuild(struct mpq_queue *queue, struct mpq_meta_slot *meta, const char *boot_id,
                       const struct mpq_rebuild_options *options, struct mpq_repair_report *report,
                       struct mpq_error *error)
{
    MPQ_ASSERT_FILE_LOCKED(queue, MPQ_LOCKED_EXCLUSIVE);
    /* The queue's creator may have died before it synced the directory entry of meta, so sync it
     * before creating other files. Otherwise a power cut could keep those files but lose meta, and
     * the directory could then be neither opened nor used for a new queue. */
    if (meta->epoch == 0 && !queue->created && queue->io->sync(queue->io, mpq_dir_fd(queue)) != 0)
        return mpq_fail_errno(error, "%s: cannot sync the directory", queue->path);
    mpq_status status = attempt_rebuild(queue, meta, boot_id, options, false, report, error);
    if (status != MPQ_NO_SPACE)
        return status;
    /* The rebuild ran out of disk space, so repeat it with the control file built in memory. The
     * failed attempt may have changed the files, but only as a crash would have, so it is enough to
     * read the meta file again. Keep the intent record even if the failed attempt has cleared it,
     * so that the torn items are still logged. */
    const struct mpq_rebuild_intent intent = meta->intent;
    status = mpq_meta_read(queue, meta, error);
    if (status != MPQ_OK)
        return status;
    meta->intent = intent;
    mpq_load_identity(queue, meta);
    const struct mpq_repair_report first = *report;
    status = attempt_rebuild(queue, meta, boot_id, options, true, report, error);
    /* Report the larger of the two attempts' counts, not their sum. The second attempt counts the
     * same losses again, unless the first attempt has already repaired them. */
    report->torn_items = mpq_max64(report->torn_items, first.torn_items);
    report->lost_items = mpq_max64(report->lost_items, first.lost_items);
    report->lost_bytes = mpq_max64(report->lost_bytes, first.lost_bytes);
    report->quarantined = mpq_max64(report->quarantined, first.quarantined);
    return status;
}
