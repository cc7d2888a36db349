/* admin.c - Administrative operations: shut down, repair and destroy.
 *
 * I1. Repair and destroy require exclusive access. Each open handle locks one byte of the meta file
 *     (its membership lock). Repair and destroy hold the open lock and lock that whole byte range,
 *     so they fail if any handle has the queue open. */
#include "queue/admin.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>

#include "base/error.h"
#include "base/names.h"
#include "shm/control.h"
#include "shm/dead_process.h"
#include "shm/file_lock.h"
#include "shm/handle.h"
#include "shm/robust_lock.h"
#include "shm/member.h"
#include "shm/meta.h"
#include "shm/sigbus.h"
#include "shm/wait.h"
#include "log/flush.h"
#include "log/quarantine.h"
#include "retry/dead_letter.h"
#include "recovery/rebuild_control.h"
#include "recovery/refuse_newer.h"
#include "queue/open.h"

bool mpq_is_shut_down(const struct mpq_queue *queue)
{
    return mpq_load(queue->shutdown) != MPQ_SHUTDOWN_NONE;
}

mpq_status mpq_shutdown(struct mpq_queue *queue, bool immediate, const struct mpq_call *call,
                        struct mpq_error *error)
{
    mpq_status status = mpq_enter(queue, call, error);
    if (status != MPQ_OK)
        return status;
    if (immediate || mpq_load(queue->shutdown) == MPQ_SHUTDOWN_NONE)
        atomic_store(&queue->shutdown, immediate ? MPQ_SHUTDOWN_IMMEDIATE : MPQ_SHUTDOWN_DRAIN);
    /* Make the new shutdown state visible before mpq_wake checks for waiters. Otherwise a thread
     * that is about to sleep could miss both the state and the wake-up. */
    atomic_thread_fence(memory_order_seq_cst);
    mpq_wake(queue, &queue->control->space_event, &queue->control->space_waiting);
    mpq_wake(queue, &queue->control->items_event, &queue->control->items_waiting);
    mpq_exit(queue);
    return MPQ_OK;
}

/* ---- operations that need exclusive access */

struct exclusive {
    struct mpq_queue *queue;
    struct mpq_file_lock open_lock, members_lock;
};

static int64_t find_live_pid(struct mpq_queue *queue)
{
    struct mpq_control head;
    int fd = queue->io->open(queue->io, mpq_dir_fd(queue), "control", O_RDWR, 0);
    int64_t pid = -1;
    if (fd < 0)
        return pid;
    if (mpq_io_read(queue->io, fd, &head, sizeof head, 0) == 0 && head.magic == MPQ_CONTROL_MAGIC &&
        mpq_control_map(queue, fd, mpq_control_bytes(&queue->initial_options), nullptr) == MPQ_OK) {
        for (uint32_t i = 0; i < queue->initial_options.max_members && pid < 0; i++) {
            uint64_t incarnation = mpq_load(queue->members[i].incarnation);
            if (incarnation != 0 && !mpq_member_is_dead(queue, incarnation))
                pid = (int64_t)mpq_load(queue->members[i].pid);
        }
        mpq_control_unmap(queue);
    }
    queue->io->close(queue->io, fd);
    return pid;
}

static mpq_status fail_attached(struct mpq_queue *queue, const char *action,
                                struct mpq_error *error)
{
    int64_t pid = find_live_pid(queue);
    char holder[64] = "";
    if (pid > 0)
        snprintf(holder, sizeof holder, " (process %lld, and possibly others)", (long long)pid);
    mpq_fail(error, MPQ_ATTACHED,
             "%s: cannot %s the queue while it is open%s; "
             "nothing was changed. Close it in every process first",
             queue->path, action, holder);
    if (error != nullptr)
        error->pid = pid;
    return MPQ_ATTACHED;
}

/* Gains exclusive access to the queue without joining it, by acquiring the open lock and locking
 * the byte range of all membership locks. Returns MPQ_ATTACHED if any handle is open. */
static mpq_status acquire_exclusive(struct exclusive *exclusive, const struct mpq_open_args *args,
                                    const struct mpq_call *call, const char *action,
                                    struct mpq_error *error)
{
    exclusive->open_lock = MPQ_NO_FILE_LOCK;
    exclusive->members_lock = MPQ_NO_FILE_LOCK;
    mpq_guard_install();
    mpq_status status = mpq_handle_open(args, false, &exclusive->queue, error);
    if (status != MPQ_OK)
        return status;
    status = mpq_file_lock_acquire(exclusive->queue, MPQ_BYTE_OPEN, call, &exclusive->open_lock,
                                   "the open lock", error);
    if (status == MPQ_TIMEOUT)
        status = fail_attached(exclusive->queue, action, error);
    if (status != MPQ_OK)
        return status;
    int rc = mpq_file_lock_try(exclusive->queue, MPQ_BYTE_MEMBERS, 0, &exclusive->members_lock);
    if (rc < 0)
        return mpq_fail_errno(error, "%s: cannot lock the meta file to check for open handles",
                              args->path);
    return rc == 0 ? MPQ_OK : fail_attached(exclusive->queue, action, error);
}

static void release_exclusive(struct exclusive *exclusive)
{
    if (exclusive->queue == nullptr)
        return;
    mpq_file_lock_release(exclusive->queue, &exclusive->members_lock);
    mpq_file_lock_release(exclusive->queue, &exclusive->open_lock);
    mpq_free(exclusive->queue);
}

/* Saves the acks and the durable watermark to the cursor file before a repair, by opening and
 * closing a consumer. If the queue or the consumer cannot be opened, the repair uses the existing
 * cursor.
 *
 * Returns the losses that these steps found, for the caller to add to the repair's report. Opening
 * the queue can discard torn items, and opening the consumer can reveal that held items are
 * missing. */
static struct mpq_repair_report persist_acks(const struct mpq_open_args *args,
                                             const struct mpq_call *call)
{
    struct mpq_repair_report found = {};
    struct mpq_error loss;
    const struct mpq_call now = {0, call->check, call->arg};
    struct mpq_queue *queue;
    struct mpq_consumer *consumer;
    if (mpq_open(args, call, &queue, nullptr) != MPQ_OK)
        return found;
    /* Flush all items before the repair starts. If the repair is interrupted, the next open can
     * detect that an item was lost only if the item had been flushed. */
    (void)mpq_flush_now(queue, nullptr);
    found.torn_items = queue->event_info.torn_items;
    /* Keep all acked items that the `retain` option has preserved, because a forwarder that is not
     * running now may have to resend them later. The call below keeps every item whose retention
     * period ends after the given time, which is 1 ns after the start of 1970. */
    mpq_limit_retention(queue, 1);
    if (mpq_consumer_open(queue, &now, &consumer, nullptr) == MPQ_OK) {
        if (mpq_take_pending_loss(consumer, &loss))
            found.lost_items = loss.lost_items;
        (void)mpq_consumer_close(consumer, nullptr);
        mpq_consumer_free(consumer);
    }
    found.quarantined = mpq_load(queue->quarantined);
    (void)mpq_close(queue, call, nullptr);
    mpq_free(queue);
    return found;
}

/* Gains exclusive access, and checks that no file has a newer format. Changes nothing. */
static mpq_status begin_repair(struct exclusive *exclusive, const struct mpq_open_args *args,
                               const struct mpq_call *call, struct mpq_error *error)
{
    mpq_status status = acquire_exclusive(exclusive, args, call, "repair", error);
    if (status != MPQ_OK)
        return status;
    struct mpq_queue *queue = exclusive->queue;
    struct mpq_generations found;
    status = mpq_generations_list(queue, &found, error);
    if (status == MPQ_OK)
        status = mpq_versions_check(queue, &found, error);
    queue->io->free(queue->io, found.list);
    return status;
}

static mpq_status repair_one(const struct mpq_open_args *args, bool dry_run,
                             const struct mpq_call *call, struct mpq_repair_report *report,
                             struct mpq_error *error)
{
    struct exclusive exclusive = {.queue = nullptr};
    memset(report, 0, sizeof *report);
    const struct mpq_repair_report found = dry_run ? *report : persist_acks(args, call);
    mpq_status status = begin_repair(&exclusive, args, call, error);
    struct mpq_meta_slot meta;
    char boot_id[40];
    if (status == MPQ_OK)
        status = mpq_meta_read(exclusive.queue, &meta, error);
    if (status == MPQ_OK && exclusive.queue->io->boot_id(exclusive.queue->io, boot_id) != 0)
        status = mpq_fail_boot_id(error, args->path);
    if (status == MPQ_OK) {
        const struct mpq_rebuild_options options = {
            .repair = true, .dry_run = dry_run, .poisoned = meta.poison_errno != 0};
        status = mpq_rebuild(exclusive.queue, &meta, boot_id, &options, report, error);
    }
    release_exclusive(&exclusive);
    report->lost_items += found.lost_items;
    report->torn_items += found.torn_items;
    report->quarantined += found.quarantined;
    return status;
}

/* Checks that the main queue can be repaired, then repairs the dead-letter queue, and repairs the
 * main queue last. With this order, neither queue is repaired if one of them is open or has a file
 * with a newer format. */
mpq_status mpq_repair_queue(const char *path, const struct mpq_io *io, bool dry_run,
                            const struct mpq_call *call, struct mpq_repair_report *report,
                            struct mpq_error *error)
{
    struct mpq_repair_report inner = {};
    char name[PATH_MAX];
    const struct mpq_open_args args = {.path = path, .io = io};
    const struct mpq_open_args dead = {.path = name, .nested = true, .io = io};
    const int length = snprintf(name, sizeof name, "%s/" MPQ_DEAD_LETTER_DIR, path);
    struct exclusive exclusive = {.queue = nullptr};
    memset(report, 0, sizeof *report);
    mpq_status status = begin_repair(&exclusive, &args, call, error);
    release_exclusive(&exclusive);
    if (status != MPQ_OK)
        return status;
    if (length > 0 && (size_t)length < sizeof name)
        status = repair_one(&dead, dry_run, call, &inner, error);
    if (status != MPQ_OK && status != MPQ_NOT_A_QUEUE) {
        *report = inner;
        return status;
    }
    status = repair_one(&args, dry_run, call, report, error);
    report->items += inner.items;
    report->gaps += inner.gaps;
    report->lost_items += inner.lost_items;
    report->lost_bytes += inner.lost_bytes;
    report->torn_items += inner.torn_items;
    report->quarantined += inner.quarantined;
    report->cleared_poison |= inner.cleared_poison;
    report->rebuilt |= inner.rebuilt;
    return status;
}

struct removal {
    struct mpq_queue *queue;
    const char *directory;
    int dirfd;
    bool (*matches)(const char *name);
    mpq_status status; /* the status of the first removal that failed, or MPQ_OK */
    struct mpq_error *error;
};

static bool is_queue_file(const char *name)
{
    const enum mpq_name_kind kind = mpq_name_kind(name);
    return kind != MPQ_NAME_FOREIGN && kind != MPQ_NAME_META;
}

static int remove_if_matching(void *argument, const char *name)
{
    struct removal *r = argument;
    if (!r->matches(name) || r->queue->io->unlink(r->queue->io, r->dirfd, name) == 0)
        return 0;
    /* Ignore EISDIR. A directory that has the name of a queue file was not created by mpqueue, so
     * it is left in place. */
    if (errno != ENOENT && errno != EISDIR && r->status == MPQ_OK)
        r->status =
            mpq_fail_errno(r->error, "%s: cannot remove %s/%s", r->queue->path, r->directory, name);
    return 0;
}

/* Removes as many of the matching files as possible, and returns the first failure. `directory` is
 * the name of `dirfd` in error messages. */
static mpq_status remove_matching(struct mpq_queue *queue, const char *directory, int dirfd,
                                  bool (*matches)(const char *name), struct mpq_error *error)
{
    struct removal r = {queue, directory, dirfd, matches, MPQ_OK, error};
    if (queue->io->list(queue->io, dirfd, remove_if_matching, &r) != 0)
        return mpq_fail_errno(error, "%s: cannot list the directory %s/", queue->path, directory);
    return r.status;
}

/* Removes the matching files from the queue's subdirectory `name`, then removes that directory if
 * it is empty. Does nothing if `name` is not a directory. */
static mpq_status remove_directory(struct mpq_queue *queue, const char *name,
                                   bool (*matches)(const char *name), struct mpq_error *error)
{
    mpq_io *io = queue->io;
    const int dirfd = io->open(io, mpq_dir_fd(queue), name, O_RDONLY | O_DIRECTORY, 0);
    if (dirfd < 0)
        return errno == ENOENT || errno == ENOTDIR || errno == ELOOP
                   ? MPQ_OK
                   : mpq_fail_errno(error, "%s: cannot open the directory %s", queue->path, name);
    const mpq_status status = remove_matching(queue, name, dirfd, matches, error);
    io->close(io, dirfd);
    (void)io->rmdir(io, mpq_dir_fd(queue), name);
    return status;
}

/* Destroying a queue begins by renaming the file `meta` to this name, after which the queue counts
 * as destroyed. The process then removes the queue's other files, and removes the renamed file
 * last. It holds the open lock on the renamed file throughout.
 *
 * A process that wants to create a new queue in the directory waits for that lock. If the
 * destroying process dies, the next destroy or create removes the remaining files. */
#define DESTROYED "destroyed"

/* Stores the path of the dead-letter directory in `name`. Returns false if that directory does not
 * exist or its path is too long. */
static bool dead_path(struct mpq_queue *queue, char name[PATH_MAX])
{
    struct stat now;
    const int length = snprintf(name, PATH_MAX, "%s/" MPQ_DEAD_LETTER_DIR, queue->path);
    return length > 0 && length < PATH_MAX &&
           (queue->io->stat(queue->io, mpq_dir_fd(queue), MPQ_DEAD_LETTER_DIR, &now) == 0 ||
            errno != ENOENT);
}

/* Fails if the dead-letter queue is in use or cannot be checked. Ignores an entry named `dead` that
 * is not a queue. */
static mpq_status check_dead_letters_unused(struct mpq_queue *queue, struct mpq_error *error)
{
    struct exclusive exclusive = {.queue = nullptr};
    const struct mpq_call call = {mpq_monotonic_ns() + 1000 * MPQ_MS, nullptr, nullptr};
    char name[PATH_MAX];
    if (!dead_path(queue, name))
        return MPQ_OK;
    const struct mpq_open_args args = {.path = name, .nested = true, .io = queue->io};
    mpq_status status = acquire_exclusive(&exclusive, &args, &call, "destroy", error);
    release_exclusive(&exclusive);
    return status == MPQ_NOT_A_QUEUE ? MPQ_OK : status;
}

static mpq_status destroy(const struct mpq_open_args *args, const struct mpq_call *confirm,
                          char semaphore_name[48], struct mpq_error *error);

static mpq_status destroy_dead(struct mpq_queue *queue, struct mpq_error *error)
{
    char name[PATH_MAX], unused_semaphore[48];
    if (!dead_path(queue, name))
        return MPQ_OK;
    const struct mpq_open_args args = {.path = name, .nested = true, .io = queue->io};
    mpq_status status = destroy(&args, nullptr, unused_semaphore, error);
    if (status != MPQ_NOT_A_QUEUE)
        return status;
    /* dead/ exists but is not a queue, as when its creation was interrupted. Remove any queue files
     * that it contains. */
    return remove_directory(queue, MPQ_DEAD_LETTER_DIR, is_queue_file, error);
}

static mpq_status remove_files(struct mpq_queue *queue, struct mpq_error *error)
{
    mpq_io *io = queue->io;
    mpq_status status = destroy_dead(queue, error);
    if (status == MPQ_OK)
        status = remove_matching(queue, ".", mpq_dir_fd(queue), is_queue_file, error);
    if (status == MPQ_OK)
        status = remove_directory(queue, MPQ_QUARANTINE_DIR, mpq_name_is_quarantined, error);
    if (status != MPQ_OK)
        return status;
    if (io->unlink(io, mpq_dir_fd(queue), DESTROYED) != 0)
        return mpq_fail_errno(error, "%s: cannot remove the file `" DESTROYED "`", queue->path);
    if (io->sync(io, mpq_dir_fd(queue)) != 0)
        return mpq_fail_errno(error, "%s: cannot sync the directory", queue->path);
    return MPQ_OK;
}

/* Reads one of the two meta slots from the file `destroyed`, which is the renamed meta file.
 * Returns MPQ_EMPTY if neither slot has the magic number, which means that mpqueue did not write
 * the file. */
static mpq_status read_destroyed(struct mpq_queue *queue, int fd, struct mpq_meta_slot *slot,
                                 struct mpq_error *error)
{
    for (uint64_t i = 0; i < 2; i++) {
        const ssize_t got = queue->io->pread(queue->io, fd, slot, sizeof *slot, i * MPQ_PAGE);
        if (got < 0)
            return mpq_fail_errno(error, "%s: cannot read the file `" DESTROYED "`", queue->path);
        if ((size_t)got == sizeof *slot && slot->magic == MPQ_META_MAGIC)
            return MPQ_OK;
    }
    return MPQ_EMPTY;
}

mpq_status mpq_destroy_resume(struct mpq_queue *queue, const struct mpq_call *call,
                              char semaphore_name[48], struct mpq_error *error)
{
    mpq_io *io = queue->io;
    int fd = io->open(io, mpq_dir_fd(queue), DESTROYED, O_RDWR, 0);
    if (fd < 0)
        return errno == ENOENT || errno == EISDIR || errno == ELOOP
                   ? MPQ_EMPTY
                   : mpq_fail_errno(error, "%s: cannot open the file `" DESTROYED "`", queue->path);
    struct mpq_meta_slot slot;
    mpq_status status = read_destroyed(queue, fd, &slot, error);
    struct stat now;
    while (status == MPQ_OK && io->lock(io, fd, F_WRLCK, MPQ_BYTE_OPEN, 1) != 0)
        status =
            errno == EAGAIN || errno == EACCES
                ? mpq_pause(queue, call, MPQ_MS, error)
                : mpq_fail_errno(error, "%s: cannot lock the file `" DESTROYED "`", queue->path);
    if (status == MPQ_TIMEOUT)
        mpq_fail(error, status, "%s: another process is still destroying the queue; retry later",
                 queue->path);
    if (status == MPQ_OK && io->stat(io, mpq_dir_fd(queue), DESTROYED, &now) == 0) {
        mpq_semaphore_name_from_meta(&slot, semaphore_name);
        status = remove_files(queue, error);
    }
    io->close(io, fd);
    return status;
}

/* Completes an interrupted destroy. If there is none, returns MPQ_NOT_A_QUEUE and leaves *error
 * unchanged. */
static mpq_status finish_destroy(const struct mpq_open_args *args, const struct mpq_call *call,
                                 char semaphore_name[48], struct mpq_error *error)
{
    struct mpq_queue *queue;
    if (mpq_handle_open(args, true, &queue, nullptr) != MPQ_OK)
        return MPQ_NOT_A_QUEUE;
    const mpq_status status = mpq_destroy_resume(queue, call, semaphore_name, error);
    if (status == MPQ_OK)
        (void)queue->io->rmdir(queue->io, AT_FDCWD, args->path);
    mpq_free(queue);
    return status == MPQ_EMPTY ? MPQ_NOT_A_QUEUE : status;
}

static mpq_status destroy(const struct mpq_open_args *args, const struct mpq_call *confirm,
                          char semaphore_name[48], struct mpq_error *error)
{
    struct exclusive exclusive = {.queue = nullptr};
    const struct mpq_call call = {mpq_monotonic_ns() + 1000 * MPQ_MS, nullptr, nullptr};
    mpq_status status = acquire_exclusive(&exclusive, args, &call, "destroy", error);
    if (status == MPQ_NOT_A_QUEUE)
        status = finish_destroy(args, &call, semaphore_name, error);
    else if (status == MPQ_OK) {
        struct mpq_queue *queue = exclusive.queue;
        memcpy(semaphore_name, queue->semaphore_name, sizeof queue->semaphore_name);
        status = check_dead_letters_unused(queue, error);
        if (status == MPQ_OK && confirm != nullptr && confirm->check(confirm->arg) != 0)
            status = mpq_fail(error, MPQ_INTERRUPTED, "%s: the queue was not deleted", args->path);
        /* Rename `meta` to mark the queue as destroyed. The rename must be durable before any file
         * is removed. */
        if (status == MPQ_OK &&
            queue->io->rename(queue->io, mpq_dir_fd(queue), "meta", DESTROYED) != 0)
            status = mpq_fail_errno(error, "%s: cannot rename the meta file", args->path);
        else if (status == MPQ_OK && queue->io->sync(queue->io, mpq_dir_fd(queue)) != 0)
            status = mpq_fail_errno(error, "%s: cannot sync the directory", args->path);
        else if (status == MPQ_OK)
            status = remove_files(queue, error);
        /* Remove the directory. rmdir fails harmlessly if unrelated files remain. */
        if (status == MPQ_OK)
            (void)queue->io->rmdir(queue->io, AT_FDCWD, args->path);
    }
    release_exclusive(&exclusive);
    return status;
}

mpq_status mpq_destroy(const char *path, const struct mpq_io *io, const struct mpq_call *confirm,
                       char semaphore_name[48], struct mpq_error *error)
{
    const struct mpq_open_args args = {.path = path, .io = io};
    return destroy(&args, confirm, semaphore_name, error);
}
