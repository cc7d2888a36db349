/* open.c - Create, open and close a queue handle.
 *
 * Every member (a handle that has joined the queue) locks one byte of meta. An opening process
 * tries to lock the whole range of those bytes. If it succeeds, no member is alive, so it validates
 * or rebuilds the control file and then unlocks the range. If it fails, a member is alive and the
 * control file is current. In both cases the process then joins.
 *
 * I1. The test for live members, recovery and joining all happen under the open lock.
 *
 * The Spin model is tests/models/spin/open.pml. */
#include "queue/open.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "base/descriptor.h"
#include "base/error.h"
#include "base/linux.h"
#include "base/names.h"
#include "shm/control.h"
#include "shm/file_lock.h"
#include "shm/handle.h"
#include "shm/member.h"
#include "shm/meta.h"
#include "shm/options.h"
#include "shm/sigbus.h"
#include "shm/wait.h"
#include "log/flush.h"
#include "log/flush_timer.h"
#include "log/segment.h"
#include "consumer/consumer.h"
#include "recovery/reuse_control.h"
#include "queue/admin.h"
#include "queue/delay_index.h"
#include "queue/settings.h"

/* ---- the directory and its filesystem */

static bool named_in(const char *list, const char *name)
{
    const size_t length = strlen(name);
    while (list != nullptr && *list != '\0') {
        const char *end = strchr(list, ',');
        size_t span = end != nullptr ? (size_t)(end - list) : strlen(list);
        if ((span == length && strncmp(list, name, span) == 0) || (span == 1 && *list == '*'))
            return true;
        list = end != nullptr ? end + 1 : nullptr;
    }
    return false;
}

static mpq_status check_filesystem(struct mpq_queue *queue, const char *allowed,
                                   struct mpq_error *error)
{
    const char *name;
    if (mpq_filesystem_unsupported(queue->io, mpq_dir_fd(queue), &name) != 0)
        return mpq_fail_errno(error, "%s: cannot determine the filesystem type", queue->path);
    if (name == nullptr || named_in(allowed, name))
        return MPQ_OK;
    mpq_fail(error, MPQ_FILESYSTEM,
             "%s: the directory is on %s, where shared memory mappings are unreliable; use a local "
             "directory (ext4, XFS, btrfs, tmpfs), or set MPQUEUE_ALLOW_FILESYSTEM=%s to continue "
             "at your own risk",
             queue->path, name, name);
    if (error != nullptr)
        error->fstype = name;
    return MPQ_FILESYSTEM;
}

static mpq_status fail_no_queue(const struct mpq_queue *queue, const char *reason,
                                struct mpq_error *error)
{
    return mpq_fail(error, MPQ_NOT_A_QUEUE,
                    "%s: no queue here (%s); check the path, or create one with `mpqueue init`",
                    queue->path, reason);
}

/* Sets *parent to a directory descriptor or AT_FDCWD, and returns the path of the queue's directory
 * relative to it. A dead-letter queue (`nested`) is created relative to the descriptor of the main
 * queue's directory, because that directory may have been renamed. */
static const char *directory_name(const struct mpq_open_args *args, int *parent)
{
    const bool relative = args->nested && args->create;
    *parent = relative ? args->parent_fd : AT_FDCWD;
    return relative ? strrchr(args->path, '/') + 1 : args->path;
}

static mpq_status open_directory(struct mpq_queue *queue, const struct mpq_open_args *args,
                                 bool *created, struct mpq_error *error)
{
    mpq_io *io = queue->io;
    const int flags = O_RDONLY | O_DIRECTORY | (args->nested ? O_NOFOLLOW : 0);
    *created = false;
    int parent;
    const char *name = directory_name(args, &parent);
    int fd = io->open(io, parent, name, flags, 0);
    if (fd < 0 && errno == ENOENT && args->create) {
        mpq_status status = mpq_options_check(&args->options, error);
        /* Fail before mkdir, so that invalid options do not leave a directory behind. */
        if (status != MPQ_OK)
            return status;
        const mode_t mode = args->nested ? mpq_directory_mode(args->options.file_mode) : 0700;
        if (io->mkdir(io, parent, name, mode) != 0 && errno != EEXIST)
            return mpq_fail_errno(
                error,
                errno == ENOENT
                    ? "%s: cannot create the directory because its parent does not exist"
                    : "%s: cannot create the directory",
                queue->path);
        fd = io->open(io, parent, name, flags, 0);
        *created = true;
    }
    if (mpq_descriptor_adopt(io, &queue->directory, fd) >= 0)
        return MPQ_OK;
    if (errno == ENOENT && *created)
        return mpq_fail(error, MPQ_REMOVED, "%s: the directory was removed during creation",
                        queue->path);
    if (errno == ENOENT)
        return fail_no_queue(queue, "no such directory", error);
    if (errno == ENOTDIR)
        return mpq_fail(error, MPQ_NOT_A_QUEUE,
                        "%s: not a directory%s; check the path, which must name a directory",
                        queue->path, args->nested ? " (symbolic links are not followed)" : "");
    return mpq_fail_errno(error, "%s: cannot open the directory", queue->path);
}

struct contents {
    bool allow_foreign;
    bool has_queue_files;
    char obstacle[NAME_MAX + 1]; /* name of a file that prevents creating a queue here, or "" */
};

static int find_obstacle(void *argument, const char *name)
{
    struct contents *contents = argument;
    const enum mpq_name_kind kind = mpq_name_kind(name);
    /* Ignore entries that do not prevent creating a queue. They include temporary meta files, which
     * come from another process that is creating the queue or crashed while doing so. */
    if (name[0] == '.' || strcmp(name, "lost+found") == 0 || kind == MPQ_NAME_NEW_META ||
        (kind == MPQ_NAME_FOREIGN && contents->allow_foreign))
        return 0;
    contents->has_queue_files |= kind == MPQ_NAME_DATA;
    snprintf(contents->obstacle, sizeof contents->obstacle, "%s", name);
    return 0;
}

static mpq_status fail_lost_meta(const struct mpq_queue *queue, struct mpq_error *error)
{
    return mpq_fail(error, MPQ_NOT_A_QUEUE,
                    "%s: the directory contains queue files but no `meta`; nothing was changed. "
                    "Run `mpqueue repair` to restore it, or move the files elsewhere",
                    queue->path);
}

static mpq_status fail_no_meta(struct mpq_queue *queue, struct mpq_error *error)
{
    mpq_io *io = queue->io;
    struct contents contents = {};
    struct stat now;
    (void)io->list(io, mpq_dir_fd(queue), find_obstacle, &contents);
    if (contents.has_queue_files && io->stat(io, mpq_dir_fd(queue), "destroyed", &now) != 0)
        return fail_lost_meta(queue, error);
    return fail_no_queue(queue, "no file `meta`", error);
}

/* Adds permissions to the queue directory, so that every user whom `file_mode` allows to use the
 * files can also use the directory. Never removes a permission. */
static mpq_status share_directory(struct mpq_queue *queue, mode_t file_mode,
                                  struct mpq_error *error)
{
    mpq_io *io = queue->io;
    const int fd = mpq_dir_fd(queue);
    const mode_t needed = mpq_directory_mode(file_mode) & (S_IRWXG | S_IRWXO);
    struct stat now;
    if (io->fstat(io, fd, &now) != 0)
        return mpq_fail_errno(error, "%s: cannot read the directory's mode", queue->path);
    /* EPERM means that the directory belongs to another user, who decides its mode. */
    if ((now.st_mode & needed) != needed &&
        io->chmod(io, fd, (now.st_mode & 07777) | needed) != 0 && errno != EPERM)
        return mpq_fail_errno(error, "%s: cannot set the directory's mode", queue->path);
    return MPQ_OK;
}

static mpq_status create_queue(struct mpq_queue *queue, const struct mpq_open_args *args,
                               const struct mpq_call *call, bool created_directory,
                               struct mpq_error *error)
{
    mpq_io *io = queue->io;
    char old_semaphore[48];
    mpq_status status = mpq_options_check(&args->options, error);
    if (status == MPQ_OK)
        status = mpq_destroy_resume(queue, call, old_semaphore, error);
    if (status != MPQ_OK && status != MPQ_EMPTY)
        return status;
    /* Allow unrelated files when creating the dead-letter queue, so that a stray file in dead/ does
     * not stop the consumer from dead-lettering items. */
    struct contents contents = {.allow_foreign = args->nested};
    if (io->list(io, mpq_dir_fd(queue), find_obstacle, &contents) != 0)
        return mpq_fail_errno(error, "%s: cannot list the directory", queue->path);
    /* The directory is not empty if `obstacle` is set. That is not an error if the files belong to
     * a queue that another process has just created or is destroying. */
    const bool occupied = contents.obstacle[0] != '\0' && !mpq_meta_exists(queue);
    struct stat now;
    if (occupied &&
        (mpq_destroy_resume(queue, call, old_semaphore, nullptr) == MPQ_OK ||
         (io->stat(io, mpq_dir_fd(queue), contents.obstacle, &now) != 0 && errno == ENOENT)))
        return mpq_fail(error, MPQ_REMOVED, "%s: the queue was destroyed during creation",
                        queue->path);
    if (occupied && contents.has_queue_files)
        return fail_lost_meta(queue, error);
    if (occupied)
        return mpq_fail(error, MPQ_NOT_A_QUEUE,
                        "%s: cannot create a queue in a directory that contains other files "
                        "('%s'); use a new or empty directory",
                        queue->path, contents.obstacle);
    if (contents.obstacle[0] == '\0') {
        status = share_directory(queue, args->options.file_mode, error);
        if (status != MPQ_OK)
            return status;
    }
    if (mpq_filesystem_disable_cow(io, mpq_dir_fd(queue)) != 0) {
        mpq_fail(error, MPQ_FILESYSTEM,
                 "%s: cannot disable copy-on-write (NOCOW) on btrfs, so a full disk would crash "
                 "processes with SIGBUS; run `chattr +C` on the empty directory as its owner",
                 queue->path);
        if (error != nullptr)
            error->fstype = "btrfs";
        return MPQ_FILESYSTEM;
    }
    status = mpq_meta_create(queue, &args->options, error);
    if (status != MPQ_OK)
        return status;
    return created_directory ? mpq_sync_parent(queue, error) : MPQ_OK;
}

/* ---- reading the queue's UUID and options from meta */

static mpq_status open_meta(struct mpq_queue *queue, struct mpq_error *error)
{
    mpq_io *io = queue->io;
    struct stat now;
    const int fd = io->open(io, mpq_dir_fd(queue), "meta", O_RDWR, 0);
    if (mpq_descriptor_adopt(io, &queue->meta_file, fd) < 0)
        return errno == ENOENT ? MPQ_EMPTY : mpq_fail_open(error, queue->path, "the meta file");
    if (io->fstat(io, fd, &now) != 0)
        return mpq_fail_errno(error, "%s: cannot stat the meta file", queue->path);
    queue->meta_inode = now.st_ino;
    queue->meta_device = now.st_dev;
    queue->weak_lock = mpq_filesystem_is_overlay(io, fd);
    struct mpq_meta_slot meta;
    mpq_status status = mpq_meta_read(queue, &meta, error);
    if (status != MPQ_OK)
        return status;
    const bool linked = now.st_nlink > 1 && meta.directory_inode != 0;
    struct stat directory;
    if (linked && io->fstat(io, mpq_dir_fd(queue), &directory) != 0)
        return mpq_fail_errno(error, "%s: cannot stat the directory", queue->path);
    if (linked && meta.directory_inode != (uint32_t)directory.st_ino)
        return mpq_fail(error, MPQ_NOT_A_QUEUE,
                        "%s: this copy of a queue shares its files with another directory through "
                        "hard links, so using it would change both; copy it with `cp -a` and open "
                        "that copy",
                        queue->path);
    queue->initial_options = meta.options;
    queue->hash_seed = meta.hash_seed;
    queue->segment_size = meta.options.segment_size;
    memcpy(queue->uuid, meta.uuid, 16);
    mpq_load_identity(queue, &meta);
    return MPQ_OK;
}

/* ---- callbacks for the lower layers */

static mpq_status sync_acks(struct mpq_queue *queue, struct mpq_error *error)
{
    struct mpq_consumer *consumer = mpq_consumer_retain(queue);
    if (consumer == nullptr)
        return MPQ_OK;
    mpq_status status = mpq_consumer_sync(consumer, error);
    /* It is not an error if another thread closed the consumer, because closing syncs the acks. */
    if (status == MPQ_CLOSED && atomic_load(&queue->closing) == 0)
        status = MPQ_OK;
    mpq_consumer_free(consumer);
    return status;
}

static void close_child(struct mpq_queue *child)
{
    static const struct mpq_call unbounded = {UINT64_MAX, nullptr, nullptr};
    (void)mpq_close(child, &unbounded, nullptr);
    mpq_free(child);
}

static const struct mpq_callbacks callbacks = {
    .sync_acks = sync_acks,
    .open_child = mpq_open,
    .close_child = close_child,
    .finish_settings = mpq_settings_finish,
};

/* ---- mapping the control file and joining the queue */

static mpq_status map_live_control(struct mpq_queue *queue, struct mpq_error *error)
{
    MPQ_ASSERT_FILE_LOCKED(queue, MPQ_LOCKED_OPEN);
    mpq_io *io = queue->io;
    int fd = io->open(io, mpq_dir_fd(queue), "control", O_RDWR, 0);
    if (fd < 0 && errno == ENOENT)
        return mpq_fail(error, MPQ_REMOVED,
                        "%s: the control file is missing while other processes have the queue "
                        "open; close it in every process, then open it again to rebuild the file",
                        queue->path);
    if (fd < 0)
        return mpq_fail_errno(error, "%s: cannot open the control file", queue->path);
    struct mpq_control head;
    struct stat now;
    mpq_status status = MPQ_OK;
    memset(&head, 0, sizeof head);
    if (io->fstat(io, fd, &now) != 0 ||
        ((uint64_t)now.st_size >= sizeof head && mpq_io_read(io, fd, &head, sizeof head, 0) != 0))
        status = mpq_fail_errno(error, "%s: cannot read the control file", queue->path);
    else if (head.magic == MPQ_CONTROL_MAGIC && head.version == 1)
        status = mpq_fail(error, MPQ_FORMAT,
                          "%s: a process with an older release of mpqueue has the queue open in "
                          "format 1; stop all such processes, then open the queue to upgrade it",
                          queue->path);
    else if (!mpq_control_has_identity(&head, MPQ_FORMAT_VERSION, queue->uuid) ||
             head.total_bytes != mpq_control_bytes(&queue->initial_options) ||
             head.total_bytes > (uint64_t)now.st_size || head.ring_entries != MPQ_RING)
        status = mpq_fail(error, MPQ_FORMAT,
                          "%s: the control file is corrupt or in use by another version of "
                          "mpqueue; close the queue in every process, then try again",
                          queue->path);
    else
        status = mpq_control_map(queue, fd, head.total_bytes, error);
    io->close(io, fd);
    if (status == MPQ_OK && queue->previous_uuid_count != 0) {
        struct mpq_meta_slot meta;
        status = mpq_meta_read(queue, &meta, error);
        if (status == MPQ_OK && mpq_meta_is_unopened_backup(&meta))
            return mpq_fail(error, MPQ_REMOVED,
                            "%s: a backup was copied over the queue while it was open; close the "
                            "queue in every process, then repeat the restore",
                            queue->path);
        if (status == MPQ_OK)
            mpq_load_identity(queue, &meta);
    }
    return status;
}

static mpq_status attach(struct mpq_queue *queue, const struct mpq_call *call,
                         struct mpq_error *error)
{
    struct mpq_file_lock open_lock = MPQ_NO_FILE_LOCK, members_lock = MPQ_NO_FILE_LOCK;
    mpq_status status =
        mpq_file_lock_acquire(queue, MPQ_BYTE_OPEN, call, &open_lock, "the open lock", error);
    if (status != MPQ_OK)
        return status;
    int lock_result = mpq_file_lock_try(queue, MPQ_BYTE_MEMBERS, 0, &members_lock);
    if (lock_result < 0) {
        status = mpq_fail_errno(error, "%s: cannot lock the meta file to check for open handles",
                                queue->path);
    } else if (lock_result == 0) {
        status = mpq_recover(queue, error);
        mpq_file_lock_release(queue, &members_lock);
    } else {
        status = map_live_control(queue, error);
    }
    if (status == MPQ_OK)
        status = mpq_join(queue, error);
    mpq_file_lock_release(queue, &open_lock);
    return status;
}

static struct mpq_queue *handle_new(const struct mpq_open_args *args)
{
    mpq_io *io = args->io != nullptr ? args->io : &mpq_io_system;
    struct mpq_queue *queue = io->alloc(io, sizeof *queue);
    if (queue == nullptr)
        return nullptr;
    queue->io = io;
    queue->callbacks = &callbacks;
    queue->directory.number = queue->meta_file.number = -1;
    queue->member_lock = MPQ_NO_FILE_LOCK;
    queue->path = io->alloc(io, strlen(args->path) + 1);
    queue->fork = mpq_fork_page_alloc();
    if (queue->path == nullptr || queue->fork == nullptr) {
        mpq_fork_page_free(queue->fork);
        io->free(io, queue->path);
        io->free(io, queue);
        return nullptr;
    }
    strcpy(queue->path, args->path);
    mpq_mutex_init(&queue->mutex);
    pthread_mutex_init(&queue->flush_mutex, nullptr);
    return queue;
}

mpq_status mpq_handle_open(const struct mpq_open_args *args, bool directory_only,
                           struct mpq_queue **out, struct mpq_error *error)
{
    struct mpq_queue *queue = handle_new(args);
    bool created;
    if (queue == nullptr)
        return mpq_fail_alloc(error, args->path);
    mpq_status status = open_directory(queue, args, &created, error);
    if (status == MPQ_OK && !directory_only)
        status = open_meta(queue, error);
    if (status == MPQ_EMPTY)
        status = fail_no_meta(queue, error);
    if (status != MPQ_OK) {
        mpq_free(queue);
        return status;
    }
    *out = queue;
    return MPQ_OK;
}

/* Detects a deleted directory, so that the caller reports MPQ_REMOVED instead of a system error. */
static bool directory_is_gone(struct mpq_queue *queue)
{
    struct stat now;
    const int fd = mpq_dir_fd(queue);
    return fd >= 0 && queue->io->fstat(queue->io, fd, &now) == 0 && now.st_nlink == 0;
}

static mpq_status open_and_attach(struct mpq_queue *queue, const struct mpq_open_args *args,
                                  const struct mpq_call *call, struct mpq_error *error)
{
    bool created_directory = false;
    mpq_status status = open_directory(queue, args, &created_directory, error);
    if (status == MPQ_OK)
        status = check_filesystem(queue, args->allow_filesystem, error);
    if (status == MPQ_OK) {
        status = open_meta(queue, error);
        if (status == MPQ_EMPTY && args->create) {
            status = create_queue(queue, args, call, created_directory, error);
            if (status == MPQ_OK)
                status = open_meta(queue, error);
        }
        if (status == MPQ_EMPTY && args->create)
            status = mpq_fail(error, MPQ_REMOVED, "%s: the queue was destroyed during creation",
                              queue->path);
        if (status == MPQ_EMPTY)
            status = fail_no_meta(queue, error);
    }
    /* Compare the options before attach(), which may run recovery, so that an open with mismatched
     * options changes nothing. */
    if (status == MPQ_OK)
        status = mpq_options_check_match(queue, args->given, &args->options, error);
    if (status == MPQ_OK)
        status = attach(queue, call, error);
    /* A full disk can cause a SIGBUS, which is reported as MPQ_REMOVED or MPQ_SYSTEM (see
     * mpq_fail_copy_on_write()). Those statuses suit a handle that is already open, which must then
     * be reopened. Here the open itself has failed, and the caller only has to free space and try
     * again, so report MPQ_NO_SPACE instead. */
    if ((status == MPQ_REMOVED || status == MPQ_SYSTEM) && error->os_errno == ENOSPC)
        status = error->status = MPQ_NO_SPACE;
    if (status == MPQ_SYSTEM && directory_is_gone(queue))
        status =
            mpq_fail(error, MPQ_REMOVED,
                     "%s: the directory was removed while the queue was being opened", queue->path);
    /* Remove the directory that this failed call created. rmdir does nothing unless it is empty. */
    if (status != MPQ_OK && created_directory) {
        int parent;
        const char *name = directory_name(args, &parent);
        (void)queue->io->rmdir(queue->io, parent, name);
    }
    return status;
}

static mpq_status open_new(const struct mpq_open_args *args, const struct mpq_call *call,
                           struct mpq_queue **out, struct mpq_error *error)
{
    struct mpq_queue *queue = handle_new(args);
    if (queue == nullptr)
        return mpq_fail_alloc(error, args->path);
    mpq_status status = open_and_attach(queue, args, call, error);
    if (status != MPQ_OK) {
        mpq_free(queue);
        return status;
    }
    /* Record the process's root directory, which enables the later checks of whether another queue
     * has replaced this one at its path. A dead-letter queue (`nested`) does not need those checks,
     * because its main queue makes them. */
    if (!args->nested)
        mpq_remember_root(queue);
    mpq_settings_finish(queue);
    mpq_interval_open(queue);
    *out = queue;
    return MPQ_OK;
}

#define CREATE_ATTEMPTS 1000

mpq_status mpq_open(const struct mpq_open_args *args, const struct mpq_call *call,
                    struct mpq_queue **queue, struct mpq_error *error)
{
    struct mpq_error local;
    mpq_guard_install();
    if (error == nullptr)
        error = &local;
    mpq_io *io = args->io != nullptr ? args->io : &mpq_io_system;
    for (int tries = 1;; tries++) {
        mpq_status status = open_new(args, call, queue, error);
        /* When creating a queue, retry after any MPQ_REMOVED error, because a concurrent destroy
         * may have removed the directory during creation. */
        if (!args->create || status != MPQ_REMOVED || tries == CREATE_ATTEMPTS)
            return status;
        if (call->check != nullptr && call->check(call->arg) != 0)
            return MPQ_INTERRUPTED;
        io->pause(io, MPQ_MS);
    }
}

/* ---- closing */

static void wait_for_calls(struct mpq_queue *queue)
{
    struct mpq_control *control = queue->control;
    while (atomic_load(&queue->active_calls) != 0) {
        mpq_wake(queue, &control->items_event, &control->items_waiting);
        mpq_wake(queue, &control->space_event, &control->space_waiting);
        mpq_wake_flush_waiters(queue);
        mpq_wake(queue, &control->segment_event, &control->segment_waiting);
        queue->io->pause(queue->io, MPQ_MS);
    }
}

static mpq_status last_flush(struct mpq_queue *queue, const struct mpq_call *call,
                             struct mpq_error *error)
{
    if (!queue->published || mpq_load(queue->control->poison_errno) != 0 ||
        mpq_load(queue->control->durability) >= MPQ_DURABILITY_GROUP)
        return MPQ_OK;
    struct mpq_error local;
    mpq_mutex_lock(&queue->mutex);
    queue->published = false;
    mpq_mutex_unlock(&queue->mutex);
    mpq_status status = mpq_flush(queue, call, error != nullptr ? error : &local);
    if (status == MPQ_OK && !mpq_load(queue->replacement_reported))
        status = mpq_check_path(queue, error);
    return status == MPQ_INTERRUPTED ? MPQ_OK : status;
}

/* Returns true if an earlier call has told the application that the queue was removed. Normally,
 * the flag `removed` shows this, because the call that sets the flag also reports the removal.
 * However, the background flush timer thread can set `removed` without telling the application. If
 * that thread has items to flush, the result is therefore true only if `failure_reported` is also
 * set. */
static bool removal_is_reported(struct mpq_queue *queue)
{
    mpq_mutex_lock(&queue->mutex);
    /* Call mpq_interval_pending() only if the handle is not closing, because the closing thread may
     * have unmapped the control file. */
    const bool deferred = atomic_load(&queue->closing) == 0 && mpq_interval_pending(queue);
    mpq_mutex_unlock(&queue->mutex);
    return mpq_load(queue->removed) != 0 && (!deferred || mpq_load(queue->failure_reported));
}

/* Returns the status that mpq_close() should report for a flush. MPQ_REMOVED becomes MPQ_OK if an
 * earlier call already reported the removal, or if the queue had no items to lose. */
static mpq_status close_status(struct mpq_queue *queue, mpq_status status, bool already_reported)
{
    return status == MPQ_REMOVED && (already_reported || mpq_depth(queue) == 0) ? MPQ_OK : status;
}

/* Releases the membership lock, the semaphore and the descriptors, so that a closed handle does not
 * prevent unmounting the filesystem. */
static void release(struct mpq_queue *queue)
{
    mpq_io *io = queue->io;
    /* A forked child does not inherit the mapping that holds the membership lock. The child must
     * not unmap that address range, because another mapping may now occupy it. */
    if (mpq_forked(queue))
        queue->member_lock.map = nullptr;
    mpq_file_lock_release(queue, &queue->member_lock);
    if (queue->semaphore != nullptr)
        io->sem_close(io, queue->semaphore);
    mpq_descriptor_close(io, &queue->meta_file);
    mpq_descriptor_close(io, &queue->directory);
    queue->semaphore = nullptr;
}

static mpq_status close_consumer(struct mpq_queue *queue, struct mpq_error *error)
{
    struct mpq_consumer *consumer = mpq_consumer_retain(queue);
    if (consumer == nullptr)
        return MPQ_OK;
    const mpq_status status = mpq_consumer_close(consumer, error);
    mpq_consumer_free(consumer);
    return status;
}

mpq_status mpq_close_at_exit(struct mpq_queue *queue, const struct mpq_call *call,
                             struct mpq_error *error)
{
    if (mpq_forked(queue))
        return MPQ_OK;
    struct mpq_error local;
    const mpq_status status = close_consumer(queue, error);
    const bool already_reported = removal_is_reported(queue);
    const mpq_status flushed = mpq_flush(queue, call, status == MPQ_OK ? error : &local);
    /* MPQ_CLOSED is not an error here: another thread has flushed the handle and closed it. */
    if (status != MPQ_OK || flushed == MPQ_CLOSED)
        return status;
    return close_status(queue, flushed, already_reported);
}

/* Waits until the thread that is closing the handle has finished flushing it. */
static mpq_status wait_for_close(struct mpq_queue *queue)
{
    while (atomic_load(&queue->close_finished) == 0)
        queue->io->pause(queue->io, MPQ_MS);
    return MPQ_OK;
}

mpq_status mpq_close(struct mpq_queue *queue, const struct mpq_call *call, struct mpq_error *error)
{
    /* If a close has already begun, wait for it to finish. A forked child must not wait, because
     * the closing thread may belong to the parent. */
    if (atomic_load(&queue->closing) != 0)
        return mpq_forked(queue) ? MPQ_OK : wait_for_close(queue);
    mpq_status status = MPQ_OK;
    mpq_stop_joins(queue);
    const bool joined = !mpq_forked(queue);
    bool already_reported = false;
    if (joined) {
        mpq_mutex_lock(&queue->mutex);
        const bool other = atomic_exchange(&queue->close_started, 1) != 0;
        mpq_mutex_unlock(&queue->mutex);
        if (other)
            return wait_for_close(queue);
        status = close_consumer(queue, error);
        already_reported = removal_is_reported(queue);
        const mpq_status flushed = last_flush(queue, call, status == MPQ_OK ? error : nullptr);
        if (status == MPQ_OK)
            status = close_status(queue, flushed, already_reported);
        mpq_stats_get_bounded(queue, &queue->last_stats);
    } else { /* Reset the mutex, which another thread may have held when this process forked. */
        mpq_mutex_init(&queue->mutex);
    }
    mpq_mutex_lock(&queue->mutex);
    const uint32_t closing = atomic_exchange(&queue->closing, 1);
    mpq_mutex_unlock(&queue->mutex);
    if (closing != 0)
        return status;
    mpq_interval_close(queue);
    if (joined) {
        struct mpq_error local;
        wait_for_calls(queue);
        /* Flush again, because other threads may have published items since last_flush(), or may
         * not have called mpq_put_flush() yet. */
        const mpq_status flushed =
            mpq_flush_on_close(queue, status == MPQ_OK && error != nullptr ? error : &local);
        if (status == MPQ_OK)
            status = close_status(queue, flushed, already_reported);
        mpq_leave(queue);
    }
    mpq_mutex_lock(&queue->mutex);
    mpq_segments_evict_all(queue);
    mpq_mutex_unlock(&queue->mutex);
    mpq_control_unmap(queue);
    release(queue);
    atomic_store(&queue->close_finished, 1);
    return status;
}

void mpq_free(struct mpq_queue *queue)
{
    mpq_io *io = queue->io;
    mpq_segments_evict_all(queue);
    mpq_control_unmap(queue);
    release(queue);
    mpq_fork_page_free(queue->fork);
    mpq_delay_index_free(queue);
    io->free(io, queue->member_bytes);
    io->free(io, queue->path);
    io->free(io, queue);
}
