/* file_lock.c - Byte-range locks on meta, which the kernel releases when the process dies.
 *
 * A lock belongs to an open file description. Normally the file is mapped and its descriptor is
 * closed, so that only the mapping keeps that description alive. A stray close() then cannot
 * release the lock, and a forked child does not inherit it. On filesystems where a mapping does not
 * keep the lock alive, a descriptor stays open instead. Such a lock is called a weak lock.
 *
 * I1. A lock is reported as acquired only after a test through a second open file description has
 *     confirmed that the lock is held. That test cannot tell who holds a lock, so it examines a
 *     byte for which no other handle competes.
 * I2. fork() waits while another thread is in mpq_file_lock_try(), which briefly holds the lock
 *     through an open descriptor. Otherwise the child could inherit that descriptor, and the lock
 *     would stay in place until the child exits.
 * I3. A forked child closes the descriptors of all weak locks before fork() returns. Otherwise it
 *     would keep the locks of its parent in place after the parent's death.
 * I4. A member with a weak lock also has a marker (see base/linux.h), which close() cannot remove.
 *     While that marker is visible, no other handle can acquire the exclusive lock. If the member
 *     is the consumer, no other handle can acquire the consumer role either.
 * I5. Locks on overlayfs are always weak. A mapping there does not keep a lock alive, because it
 *     refers to a different open file description. The test in I1 cannot be trusted to detect that:
 *     a child that another thread has just started with vfork() or posix_spawn() may briefly keep
 *     the lock alive through an inherited descriptor. I2 covers only fork(). */
#include "shm/file_lock.h"

#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <unistd.h>

#include "base/descriptor.h"
#include "base/error.h"
#include "base/linux.h"
#include "shm/dead_process.h"
#include "shm/handle.h"
#include "shm/sigbus.h"
#include "shm/wait.h"

struct mpq_weak_lock {
    struct mpq_weak_lock *next;
    mpq_io *io;
    struct mpq_descriptor file;
    pid_t holder;
    void *marker; /* NULL unless this is the lock of a member (I4) */
};

static pthread_rwlock_t fork_lock = PTHREAD_RWLOCK_INITIALIZER;
/* The weak locks of this process. Changing the list requires fork_lock and weak_locks_mutex. */
static struct mpq_weak_lock *weak_locks;
static pthread_mutex_t weak_locks_mutex = PTHREAD_MUTEX_INITIALIZER;

static void before_fork(void)
{
    pthread_rwlock_wrlock(&fork_lock);
}

static void after_fork_in_parent(void)
{
    pthread_rwlock_unlock(&fork_lock);
}

static void after_fork_in_child(void)
{
    fork_lock = (pthread_rwlock_t)PTHREAD_RWLOCK_INITIALIZER;
    for (struct mpq_weak_lock *weak = weak_locks; weak != nullptr; weak = weak->next) {
        mpq_descriptor_close(weak->io, &weak->file);
        mpq_marker_unmap(weak->marker);
        weak->marker = nullptr;
    }
}

[[gnu::constructor]] static void register_fork_handlers(void)
{
    (void)pthread_atfork(before_fork, after_fork_in_parent, after_fork_in_child);
}

static int close_and_fail(mpq_io *io, int fd, int os_errno)
{
    io->close(io, fd);
    errno = os_errno;
    return -1;
}

/* Opens the meta file again and locks a byte range through the new descriptor. Returns 0 with *fd
 * open, 1 if the range is already locked, or -1 with errno set. */
static int open_and_lock(struct mpq_queue *queue, uint64_t offset, uint64_t bytes, int *fd)
{
    mpq_io *io = queue->io;
    *fd = io->open(io, mpq_dir_fd(queue), "meta", O_RDWR, 0);
    if (*fd < 0)
        return -1;
    struct stat now;
    if (io->fstat(io, *fd, &now) != 0)
        return close_and_fail(io, *fd, errno);
    if (now.st_ino != queue->meta_inode || now.st_dev != queue->meta_device)
        return close_and_fail(io, *fd, ESTALE);
    if (io->lock(io, *fd, F_WRLCK, offset, bytes) == 0)
        return 0;
    (void)close_and_fail(io, *fd, errno);
    return errno == EAGAIN || errno == EACCES ? 1 : -1;
}

/* Records an acquired lock in the handle for MPQ_ASSERT_FILE_LOCKED, and returns 0. */
static int record_held(struct mpq_queue *queue, uint64_t offset, struct mpq_file_lock *file_lock)
{
    file_lock->kind = (offset == MPQ_BYTE_OPEN ? MPQ_LOCKED_OPEN : 0u) |
                      (offset == MPQ_BYTE_META ? MPQ_LOCKED_META : 0u) |
                      (offset == MPQ_BYTE_MEMBERS ? MPQ_LOCKED_EXCLUSIVE : 0u);
    atomic_fetch_or(&queue->file_locks, file_lock->kind);
    return 0;
}

/* Returns a weak lock that owns `fd`, or NULL if memory runs out. The caller holds fork_lock. */
static struct mpq_weak_lock *weak_lock_new(mpq_io *io, int fd)
{
    struct mpq_weak_lock *weak = io->alloc(io, sizeof *weak);
    if (weak == nullptr)
        return nullptr;
    weak->io = io;
    weak->holder = getpid();
    weak->marker = nullptr;
    mpq_descriptor_adopt(io, &weak->file, fd);
    pthread_mutex_lock(&weak_locks_mutex);
    weak->next = weak_locks;
    weak_locks = weak;
    pthread_mutex_unlock(&weak_locks_mutex);
    return weak;
}

static void weak_lock_release(struct mpq_file_lock *file_lock)
{
    struct mpq_weak_lock *weak = file_lock->weak;
    mpq_io *io = weak->io;
    pthread_rwlock_rdlock(&fork_lock);
    /* Unlock explicitly. close() alone would leave the lock in place if a child process that was
     * just started still has a copy of the descriptor. Skip the unlock if this process is itself a
     * forked child, because the lock then belongs to its parent. */
    const int fd = weak->holder == getpid() ? mpq_descriptor_get(io, &weak->file) : -1;
    if (fd >= 0)
        (void)io->lock(io, fd, F_UNLCK, 0, 0);
    mpq_descriptor_close(io, &weak->file);
    mpq_marker_unmap(weak->marker);
    pthread_mutex_lock(&weak_locks_mutex);
    struct mpq_weak_lock **link = &weak_locks;
    while (*link != weak)
        link = &(*link)->next;
    *link = weak->next;
    pthread_mutex_unlock(&weak_locks_mutex);
    io->free(io, weak);
    file_lock->weak = nullptr;
    pthread_rwlock_unlock(&fork_lock);
}

/* Returns the byte to test in order to confirm that this handle holds its lock on byte `offset`.
 * The test shows only that some handle has locked a byte, so it must use a byte that no other
 * handle can have locked (I1).
 * - For a member's lock or the exclusive lock, the result is `offset` itself. Each member has its
 *   own byte, and the exclusive lock is taken only under the open lock.
 * - For any other lock, the result is a pseudorandom byte. The caller locks that byte through the
 *   same descriptor as `offset`, so that the two locks are kept or lost together. */
static uint64_t byte_to_test(mpq_io *io, uint64_t offset)
{
    if (offset >= MPQ_BYTE_MEMBERS)
        return offset;
    const uint64_t attempt[] = {(uint64_t)getpid(), (uintptr_t)&offset, io->monotonic_ns(io)};
    return MPQ_BYTE_TESTS + mpq_xxh64(attempt, sizeof attempt, offset) % MPQ_BYTE_TESTS;
}

static int try_weak_lock(struct mpq_queue *queue, uint64_t offset, uint64_t bytes,
                         struct mpq_file_lock *file_lock)
{
    mpq_io *io = queue->io;
    int fd;
    const int rc = open_and_lock(queue, offset, bytes, &fd);
    if (rc != 0)
        return rc;
    const int held = io->locked(io, mpq_meta_fd(queue), offset);
    if (held != 1)
        return close_and_fail(io, fd, held < 0 ? errno : ENOLCK);
    if ((offset == MPQ_BYTE_MEMBERS && mpq_weak_member_exists(queue, MPQ_ROLE_PRODUCER)) ||
        (offset == MPQ_BYTE_CONSUMER && mpq_weak_member_exists(queue, MPQ_ROLE_CONSUMER))) {
        io->close(io, fd);
        return 1;
    }
    if ((file_lock->weak = weak_lock_new(io, fd)) == nullptr)
        return close_and_fail(io, fd, ENOMEM);
    if (offset > MPQ_BYTE_MEMBERS)
        file_lock->weak->marker =
            mpq_marker_map(mpq_meta_fd(queue), mpq_member_marker(queue, offset - MPQ_BYTE_MEMBERS));
    return record_held(queue, offset, file_lock);
}

static int try_lock(struct mpq_queue *queue, uint64_t offset, uint64_t bytes,
                    struct mpq_file_lock *file_lock)
{
    mpq_io *io = queue->io;
    *file_lock = MPQ_NO_FILE_LOCK;
    /* Take a weak lock directly if the handle is known to need one, as on overlayfs (I5). */
    if (queue->weak_lock)
        return try_weak_lock(queue, offset, bytes, file_lock);
    int fd;
    const int rc = open_and_lock(queue, offset, bytes, &fd);
    if (rc != 0)
        return rc;
    const uint64_t tested = byte_to_test(io, offset);
    if (tested != offset && io->lock(io, fd, F_WRLCK, tested, 1) != 0)
        return close_and_fail(io, fd, errno);
    void *map = io->map(io, fd, MPQ_PAGE, false);
    if (map == nullptr)
        return close_and_fail(io, fd, errno);
    mpq_exclude_from_fork(io, map, MPQ_PAGE);
    io->close(io, fd);
    file_lock->map = map;
    if (io->locked(io, mpq_meta_fd(queue), tested) == 1)
        return record_held(queue, offset, file_lock);
    /* The mapping did not keep the lock alive. Lock again and keep the descriptor open. */
    io->unmap(io, map, MPQ_PAGE);
    file_lock->map = nullptr;
    return try_weak_lock(queue, offset, bytes, file_lock);
}

int mpq_file_lock_try(struct mpq_queue *queue, uint64_t offset, uint64_t bytes,
                      struct mpq_file_lock *file_lock)
{
    pthread_rwlock_rdlock(&fork_lock);
    const int rc = try_lock(queue, offset, bytes, file_lock);
    pthread_rwlock_unlock(&fork_lock);
    return rc;
}

void mpq_file_lock_release(struct mpq_queue *queue, struct mpq_file_lock *file_lock)
{
    atomic_fetch_and(&queue->file_locks, ~file_lock->kind);
    file_lock->kind = 0;
    if (file_lock->map != nullptr)
        queue->io->unmap(queue->io, file_lock->map, MPQ_PAGE);
    file_lock->map = nullptr;
    if (file_lock->weak != nullptr)
        weak_lock_release(file_lock);
}

/* Returns true if some handle still holds the exclusive lock. Each member locks one byte of meta to
 * show that it is alive, and the exclusive lock covers all of those bytes.
 *
 * During recovery, a process holds both the exclusive lock and the open lock. If it is killed, the
 * kernel may release the open lock first. The next process to open the queue would then mistake the
 * exclusive lock for a live member and skip recovery.
 *
 * Only the exclusive lock covers byte MPQ_BYTE_MEMBERS itself, because a member locks the byte at
 * that offset plus its incarnation, which is never 0. */
static bool exclusive_lock_remains(struct mpq_queue *queue)
{
    return queue->io->locked(queue->io, mpq_meta_fd(queue), MPQ_BYTE_MEMBERS) == 1;
}

mpq_status mpq_file_lock_acquire(struct mpq_queue *queue, uint64_t offset,
                                 const struct mpq_call *call, struct mpq_file_lock *file_lock,
                                 const char *lock_name, struct mpq_error *error)
{
    MPQ_ASSERT_MAY_SLEEP(queue);
    uint64_t interval_ns = MPQ_MS / 4;
    struct mpq_call extended = *call;
    mpq_guard_install();
    if (offset == MPQ_BYTE_OPEN)
        extended.deadline_ns =
            mpq_max64(call->deadline_ns, queue->io->monotonic_ns(queue->io) + MPQ_GRACE_NS);
    for (;;) {
        int rc = mpq_file_lock_try(queue, offset, 1, file_lock);
        if (rc == 0 && offset == MPQ_BYTE_OPEN && exclusive_lock_remains(queue)) {
            mpq_file_lock_release(queue, file_lock);
            rc = 1;
        }
        if (rc == 0)
            return MPQ_OK;
        if (rc < 0) {
            if (errno == ESTALE || errno == ENOENT)
                return mpq_fail(error, MPQ_REMOVED,
                                "%s: the queue was deleted or replaced; open it again",
                                queue->path);
            return mpq_fail_errno(error, "%s: cannot acquire %s", queue->path, lock_name);
        }
        mpq_status status = mpq_pause(queue, &extended, interval_ns, error);
        if (atomic_load(&queue->close_started) != 0)
            return mpq_fail(error, MPQ_CLOSED, "%s: this handle was closed", queue->path);
        if (status == MPQ_TIMEOUT)
            return mpq_fail(error, MPQ_TIMEOUT, "%s: %s is still held by another process",
                            queue->path, lock_name);
        if (status != MPQ_OK)
            return status;
        interval_ns = mpq_min64(interval_ns * 2, 20 * MPQ_MS);
    }
}
