/* io.c - The production I/O table, which consists of thin wrappers around system calls.
 *
 * I1. Queue files are opened close-on-exec, and never as descriptor 0, 1 or 2. */
#include "base/io.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/random.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <time.h>
#include <unistd.h>

#include "include/mpq.h"
#include "base/kernel.h"
#include "base/names.h"
#include "base/util.h"

#define NS 1000000000ULL

/* Opens /dev/null on any of descriptors 0 to 2 that is closed, so that a queue file never gets one
 * of those numbers and receives output meant for a standard stream. Renumbering the queue file
 * after opening it would be too late, because another thread could print in between. */
static int reserve_standard_streams(void)
{
    for (int stream = 0; stream <= STDERR_FILENO; stream++) {
        if (fcntl(stream, F_GETFD) >= 0)
            continue;
        int fd = open("/dev/null", O_RDWR);
        if (fd < 0) /* a chroot may have no /dev */
            fd = open("/", O_PATH | O_CLOEXEC);
        if (fd < 0)
            return -1;
        /* open() returns the lowest free number. A result above 2 therefore means that another
         * thread has just opened a file as descriptor `stream`, so the placeholder is not
         * needed. */
        if (fd > STDERR_FILENO)
            close(fd);
    }
    return 0;
}

/* Gives a new file the owner and group of the queue, so that the queue's other users can access the
 * file. The owner and group are copied from the meta file or, if there is none, from the directory
 * `dirfd`. `inside_queue` is false if `dirfd` is the queue's parent directory, which has no meta
 * file to copy from.
 *
 * Only root can set the owner. Any other process sets just the group, which succeeds only if the
 * process belongs to that group. */
static void inherit_owner(int fd, int dirfd, bool inside_queue)
{
    struct stat model;
    const bool root = geteuid() == 0;
    if (!inside_queue || fstatat(dirfd, "meta", &model, AT_SYMLINK_NOFOLLOW) != 0) {
        if (fstat(dirfd, &model) != 0)
            return;
        /* There is no meta file, so use the directory's owner and group. They are not copied in two
         * cases, in which the directory's group probably has nothing to do with the queue:
         * - The directory is world-writable, like /tmp.
         * - The directory is the queue's parent, and its group cannot write to it.
         *
         * If this process runs as root and the directory belongs to another user, copy the owner
         * and group even in those two cases. */
        const bool shared =
            (model.st_mode & S_IWOTH) == 0 && (inside_queue || (model.st_mode & S_IWGRP) != 0);
        if (!shared && !(root && model.st_uid != 0))
            return;
    }
    (void)!fchown(fd, root ? model.st_uid : (uid_t)-1, model.st_gid);
}

/* Like fstatat, but does not request timestamps. Since Linux 6.13, if a file's timestamps have been
 * read, the next write to the file updates them. The following flush would be slower, because it
 * would also have to write the inode. */
static int stat_without_times(int fd, const char *name, int flags, struct stat *out)
{
    struct mpq_statx now;
    const unsigned mask = MPQ_STATX_TYPE | MPQ_STATX_MODE | MPQ_STATX_NLINK | MPQ_STATX_INO |
                          MPQ_STATX_SIZE | MPQ_STATX_BLOCKS;
    if (syscall(SYS_statx, fd, name, flags, mask, &now) == 0) {
        memset(out, 0, sizeof *out);
        out->st_dev = makedev(now.stx_dev_major, now.stx_dev_minor);
        out->st_ino = now.stx_ino;
        out->st_mode = now.stx_mode;
        out->st_nlink = now.stx_nlink;
        out->st_size = (off_t)now.stx_size;
        out->st_blocks = (blkcnt_t)now.stx_blocks;
        return 0;
    }
    if (errno != ENOSYS && errno != EPERM) /* older seccomp filters reject statx with EPERM */
        return -1;
    return fstatat(fd, name, out, flags);
}

/* Opens a file, but refuses symbolic links and special files inside the queue directory. Otherwise
 * a user with write access could redirect a privileged process to another file, or block that
 * process on a FIFO. */
static int sys_open(mpq_io *, int dirfd, const char *name, int flags, mode_t mode)
{
    const bool inside = dirfd != AT_FDCWD;
    struct stat now;
    if (reserve_standard_streams() != 0)
        return -1;
    int fd = openat(dirfd, name, flags | O_CLOEXEC | (inside ? O_NOFOLLOW | O_NONBLOCK : 0), mode);
    if (fd < 0 || !inside)
        return fd;
    const mode_t kind = (flags & O_DIRECTORY) != 0 ? S_IFDIR : S_IFREG;
    const bool known = stat_without_times(fd, "", AT_EMPTY_PATH, &now) == 0;
    if (!known || (now.st_mode & S_IFMT) != kind) {
        const int failed = known ? ELOOP : errno;
        close(fd);
        errno = failed;
        return -1;
    }
    if ((flags & O_EXCL) != 0)
        inherit_owner(fd, dirfd, true);
    return fd;
}

static int sys_close(mpq_io *, int fd)
{
    return close(fd);
}

/* Sets or reads the tag that identifies an open file description. The tag is stored as the I/O
 * signal number (F_SETSIG), which has no other effect without O_ASYNC. */
static int sys_tag(mpq_io *, int fd, int value)
{
    if (value > 0)
        (void)fcntl(fd, F_SETSIG, value);
    return fcntl(fd, F_GETSIG);
}

static int sys_rmdir(mpq_io *, int dirfd, const char *name)
{
    return unlinkat(dirfd, name, AT_REMOVEDIR);
}

static int sys_rename(mpq_io *, int dirfd, const char *from, const char *to)
{
    return renameat(dirfd, from, dirfd, to);
}

static int sys_link(mpq_io *, int dirfd, const char *from, const char *to)
{
    return linkat(dirfd, from, dirfd, to, 0);
}

static int sys_unlink(mpq_io *, int dirfd, const char *name)
{
    const int rc = unlinkat(dirfd, name, 0);
    if (rc != 0 && errno == EISDIR && mpq_name_kind(name) == MPQ_NAME_NEW_META)
        /* A process that was killed in sys_mkdir() has left its temporary directory behind. */
        return unlinkat(dirfd, name, AT_REMOVEDIR);
    return rc;
}

static int sys_list(mpq_io *io, int dirfd, int (*each)(void *arg, const char *name), void *arg)
{
    int fd = sys_open(io, dirfd, ".", O_RDONLY | O_DIRECTORY, 0);
    if (fd < 0)
        return -1;
    DIR *dir = fdopendir(fd);
    if (dir == nullptr) {
        close(fd);
        return -1;
    }
    int rc = 0;
    for (;;) {
        errno = 0;
        struct dirent *entry = readdir(dir);
        if (entry == nullptr) {
            rc = errno ? -1 : 0;
            break;
        }
        if (strcmp(entry->d_name, ".") == 0 || strcmp(entry->d_name, "..") == 0)
            continue;
        rc = each(arg, entry->d_name);
        if (rc != 0)
            break;
    }
    int saved = errno;
    closedir(dir);
    errno = saved;
    return rc;
}

static int stop_at_first([[maybe_unused]] void *arg, [[maybe_unused]] const char *name)
{
    return 1;
}

static int set_directory_access(mpq_io *io, int dirfd, const char *name, mode_t mode)
{
    const int fd = sys_open(io, dirfd, name, O_RDONLY | O_DIRECTORY | O_NOFOLLOW, 0);
    if (fd < 0)
        return -1;
    const int parent = sys_open(io, fd, "..", O_PATH | O_DIRECTORY, 0);
    struct stat now;
    int rc = -1;
    /* Change the owner and mode only if the directory is empty, as a new one must be. The owner of
     * the parent directory could have swapped in another directory under this name. Without the
     * check, a process that runs as root would give that user access to the other directory's
     * files. */
    if (parent >= 0 && sys_list(io, fd, stop_at_first, nullptr) == 0 && fstat(fd, &now) == 0) {
        inherit_owner(fd, parent, dirfd != AT_FDCWD);
        rc = dirfd == AT_FDCWD ? 0 : fchmod(fd, mode | (now.st_mode & S_ISGID));
    }
    if (parent >= 0)
        close(parent);
    close(fd);
    return rc;
}

static int sys_mkdir(mpq_io *io, int dirfd, const char *name, mode_t mode)
{
    if (dirfd == AT_FDCWD) {
        if (mkdirat(dirfd, name, mode) != 0)
            return -1;
        /* Errors are ignored here. They surface when the caller opens the directory. */
        (void)set_directory_access(io, dirfd, name, mode);
        return 0;
    }
    unsigned long long nonce;
    char temporary[32];
    if (getrandom(&nonce, sizeof nonce, 0) < 0)
        return -1;
    snprintf(temporary, sizeof temporary, "making-%016llx", nonce);
    if (mkdirat(dirfd, temporary, 0700) != 0)
        return -1;
    int rc = set_directory_access(io, dirfd, temporary, mode);
    if (rc == 0) {
        rc = (int)syscall(SYS_renameat2, dirfd, temporary, dirfd, name, MPQ_RENAME_NOREPLACE);
        if (rc != 0 && errno != EEXIST) /* not every filesystem supports RENAME_NOREPLACE */
            rc = renameat(dirfd, temporary, dirfd, name);
    }
    if (rc != 0) {
        const int saved = errno == ENOTEMPTY ? EEXIST : errno;
        (void)unlinkat(dirfd, temporary, AT_REMOVEDIR);
        errno = saved;
    }
    return rc;
}

static int sys_stat(mpq_io *, int dirfd, const char *name, struct stat *out)
{
    return stat_without_times(dirfd, name, AT_SYMLINK_NOFOLLOW, out);
}

static int sys_fstat(mpq_io *, int fd, struct stat *out)
{
    return stat_without_times(fd, "", AT_EMPTY_PATH, out);
}

/* Returns the file's ctime, or 0 on failure. Use this only on files that are rarely written,
 * because reading timestamps slows down the next flush (see stat_without_times()). */
static uint64_t sys_ctime_ns(mpq_io *, int fd)
{
    struct stat now;
    if (fstat(fd, &now) != 0)
        return 0;
    return (uint64_t)now.st_ctim.tv_sec * NS + (uint64_t)now.st_ctim.tv_nsec;
}

static uint64_t sys_mount_id(mpq_io *, int fd)
{
    return mpq_mount_id(fd);
}

static int sys_statfs(mpq_io *, int fd, struct statfs *out)
{
    return fstatfs(fd, out);
}

static int sys_chmod(mpq_io *, int fd, mode_t mode)
{
    return fchmod(fd, mode);
}

static int sys_no_cow(mpq_io *, int fd)
{
    int flags = 0;
    /* Use syscall(), because the type of ioctl()'s request differs between C libraries. */
    if (syscall(SYS_ioctl, fd, MPQ_FS_IOC_GETFLAGS, &flags) != 0)
        return -1;
    if (flags & MPQ_FS_NOCOW_FL)
        return 0;
    flags |= MPQ_FS_NOCOW_FL;
    return (int)syscall(SYS_ioctl, fd, MPQ_FS_IOC_SETFLAGS, &flags);
}

static int sys_allocate(mpq_io *, int fd, uint64_t bytes)
{
    int rc;
    do {
        rc = posix_fallocate(fd, 0, (off_t)bytes);
    } while (rc == EINTR);
    if (rc != 0) {
        errno = rc;
        return -1;
    }
    return 0;
}

static ssize_t sys_pread(mpq_io *, int fd, void *data, size_t bytes, uint64_t offset)
{
    return pread(fd, data, bytes, (off_t)offset);
}

static uint64_t sys_data_end(mpq_io *, int fd, uint64_t from)
{
    for (off_t end = (off_t)from;;) {
        const off_t data = lseek(fd, end, SEEK_DATA);
        if (data < 0)
            return errno == ENXIO ? (uint64_t)end : UINT64_MAX;
        end = lseek(fd, data, SEEK_HOLE);
        if (end <= data)
            return UINT64_MAX;
    }
}

static ssize_t sys_pwrite(mpq_io *, int fd, const void *data, size_t bytes, uint64_t offset)
{
    return pwrite(fd, data, bytes, (off_t)offset);
}

static void sys_start_writeback(mpq_io *, int fd, uint64_t offset, uint64_t bytes)
{
    (void)sync_file_range(fd, (off_t)offset, (off_t)bytes, SYNC_FILE_RANGE_WRITE);
}

static void sys_advise_file(mpq_io *, int fd, int advice)
{
    (void)posix_fadvise(fd, 0, 0, advice);
}

static int sys_datasync(mpq_io *, int fd)
{
    return fdatasync(fd);
}

static int sys_sync(mpq_io *, int fd)
{
    return fsync(fd);
}

static void *sys_map(mpq_io *, int fd, size_t bytes, bool writable)
{
    void *address =
        mmap(nullptr, bytes, PROT_READ | (writable ? PROT_WRITE : 0), MAP_SHARED, fd, 0);
    return address == MAP_FAILED ? nullptr : address;
}

static int sys_unmap(mpq_io *, void *address, size_t bytes)
{
    return munmap(address, bytes);
}

static int sys_advise(mpq_io *, void *address, size_t bytes, int advice)
{
    return madvise(address, bytes, advice);
}

static int sys_msync(mpq_io *, void *address, size_t bytes)
{
    return msync(address, bytes, MS_SYNC);
}

static struct flock byte_range(short type, uint64_t offset, uint64_t bytes)
{
    return (struct flock){
        .l_type = type, .l_whence = SEEK_SET, .l_start = (off_t)offset, .l_len = (off_t)bytes};
}

static int sys_lock(mpq_io *, int fd, short type, uint64_t offset, uint64_t bytes)
{
    struct flock range = byte_range(type, offset, bytes);
    return fcntl(fd, F_OFD_SETLK, &range);
}

static int sys_locked(mpq_io *, int fd, uint64_t offset)
{
    struct flock range = byte_range(F_WRLCK, offset, 1);
    if (fcntl(fd, F_OFD_GETLK, &range) != 0)
        return -1;
    return range.l_type == F_UNLCK ? 0 : 1;
}

static int sys_futex_wait(mpq_io *, _Atomic uint32_t *word, uint32_t value, uint64_t timeout_ns)
{
    struct timespec timeout = {(time_t)(timeout_ns / NS), (long)(timeout_ns % NS)};
    return (int)syscall(SYS_futex, word, MPQ_FUTEX_WAIT, value, &timeout, nullptr, 0);
}

static int sys_futex_wake(mpq_io *, _Atomic uint32_t *word, int count)
{
    return (int)syscall(SYS_futex, word, MPQ_FUTEX_WAKE, count, nullptr, nullptr, 0);
}

static void *sys_sem_open(mpq_io *, const char *name)
{
    sem_t *sem = sem_open(name, 0);
    return sem == SEM_FAILED ? nullptr : sem;
}

static int sys_sem_close(mpq_io *, void *sem)
{
    return sem_close(sem);
}

static uint64_t sys_monotonic_ns(mpq_io *)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (uint64_t)now.tv_sec * NS + (uint64_t)now.tv_nsec;
}

static uint64_t sys_coarse_ns(mpq_io *)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC_COARSE, &now);
    return (uint64_t)now.tv_sec * NS + (uint64_t)now.tv_nsec;
}

static uint64_t sys_wall_ns(mpq_io *)
{
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return (uint64_t)now.tv_sec * NS + (uint64_t)now.tv_nsec;
}

/* sem_clockwait() is missing from musl and from glibc before 2.30. It is declared as a weak symbol,
 * so that a wheel built for an older C library still uses the function where it exists. */
[[gnu::weak]] extern int sem_clockwait(sem_t *, clockid_t, const struct timespec *);

static int sys_sem_wait(mpq_io *io, void *sem, uint64_t timeout_ns)
{
    /* The fallback, sem_timedwait(), takes a wall-clock deadline, so setting the system clock back
     * could prolong the sleep. That cannot happen with musl, which converts the deadline to a
     * relative timeout. */
    uint64_t until = (sem_clockwait ? sys_monotonic_ns(io) : sys_wall_ns(io)) + timeout_ns;
    struct timespec deadline = {(time_t)(until / NS), (long)(until % NS)};
    return sem_clockwait ? sem_clockwait(sem, CLOCK_MONOTONIC, &deadline)
                         : sem_timedwait(sem, &deadline);
}

static int sys_sem_post(mpq_io *, void *sem)
{
    int value = 0;
    /* Do not post if the semaphore is already positive, so that unused wake-ups do not
     * accumulate. */
    if (sem_getvalue(sem, &value) == 0 && value > 0)
        return 0;
    return sem_post(sem);
}

static void sys_pause(mpq_io *, uint64_t ns)
{
    struct timespec time = {(time_t)(ns / NS), (long)(ns % NS)};
    (void)clock_nanosleep(CLOCK_MONOTONIC, 0, &time, nullptr);
}

static int sys_event_create(mpq_io *)
{
    if (reserve_standard_streams() != 0)
        return -1;
    return eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
}

static int sys_event_set(mpq_io *, int fd)
{
    return eventfd_write(fd, 1);
}

static int sys_event_clear(mpq_io *, int fd)
{
    eventfd_t count;
    return eventfd_read(fd, &count);
}

static int sys_boot_id(mpq_io *io, char out[40])
{
    memset(out, 0, 40);
    const char *override = getenv("MPQ_BOOT_ID");
    if (override != nullptr && override[0] != '\0') {
        snprintf(out, 40, "%s", override);
        return 0;
    }
    int fd = open("/proc/sys/kernel/random/boot_id", O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return -1;
    ssize_t got = sys_pread(io, fd, out, 36, 0);
    close(fd);
    if (got != 36) {
        errno = EIO;
        return -1;
    }
    return 0;
}

static int sys_random(mpq_io *, void *data, size_t bytes)
{
    return getrandom(data, bytes, 0) == (ssize_t)bytes ? 0 : -1;
}

static void *sys_alloc(mpq_io *, size_t bytes)
{
    return calloc(1, bytes);
}

static void sys_free(mpq_io *, void *memory)
{
    free(memory);
}

#define STACK_BYTES_MIN (1u << 20)

/* Starts a thread with asynchronous signals blocked, so that those signals are delivered to the
 * application's threads. */
static int sys_spawn(mpq_io *, pthread_t *thread, void *(*run)(void *), void *arg)
{
    pthread_attr_t attributes;
    size_t stack_bytes = 0;
    int rc = pthread_attr_init(&attributes);
    if (rc != 0)
        return rc;
    /* musl's default stack size is only 128 KiB. */
    if (pthread_attr_getstacksize(&attributes, &stack_bytes) == 0 && stack_bytes < STACK_BYTES_MIN)
        (void)pthread_attr_setstacksize(&attributes, STACK_BYTES_MIN);
    sigset_t all, before;
    sigfillset(&all);
    sigdelset(&all, SIGBUS);
    sigdelset(&all, SIGSEGV);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    rc = pthread_create(thread, &attributes, run, arg);
    pthread_sigmask(SIG_SETMASK, &before, nullptr);
    (void)pthread_attr_destroy(&attributes);
    return rc;
}

const struct mpq_io mpq_io_system = {
    .open = sys_open,
    .close = sys_close,
    .tag = sys_tag,
    .mkdir = sys_mkdir,
    .rmdir = sys_rmdir,
    .rename = sys_rename,
    .link = sys_link,
    .unlink = sys_unlink,
    .list = sys_list,
    .stat = sys_stat,
    .fstat = sys_fstat,
    .ctime_ns = sys_ctime_ns,
    .mount_id = sys_mount_id,
    .statfs = sys_statfs,
    .chmod = sys_chmod,
    .no_cow = sys_no_cow,
    .allocate = sys_allocate,
    .pread = sys_pread,
    .pwrite = sys_pwrite,
    .data_end = sys_data_end,
    .start_writeback = sys_start_writeback,
    .advise_file = sys_advise_file,
    .datasync = sys_datasync,
    .sync = sys_sync,
    .map = sys_map,
    .unmap = sys_unmap,
    .advise = sys_advise,
    .msync = sys_msync,
    .lock = sys_lock,
    .locked = sys_locked,
    .futex_wait = sys_futex_wait,
    .futex_wake = sys_futex_wake,
    .sem_open = sys_sem_open,
    .sem_close = sys_sem_close,
    .sem_wait = sys_sem_wait,
    .sem_post = sys_sem_post,
    .pause = sys_pause,
    .event_create = sys_event_create,
    .event_set = sys_event_set,
    .event_clear = sys_event_clear,
    .monotonic_ns = sys_monotonic_ns,
    .coarse_ns = sys_coarse_ns,
    .wall_ns = sys_wall_ns,
    .boot_id = sys_boot_id,
    .random = sys_random,
    .alloc = sys_alloc,
    .free = sys_free,
    .spawn = sys_spawn,
};

int mpq_io_read(mpq_io *io, int fd, void *data, size_t bytes, uint64_t offset)
{
    uint8_t *at = data;
    while (bytes > 0) {
        ssize_t got = io->pread(io, fd, at, bytes, offset);
        if (got < 0) {
            if (errno == EINTR)
                continue;
            return -1;
        }
        if (got == 0) {
            errno = EIO;
            return -1;
        }
        at += got;
        offset += (uint64_t)got;
        bytes -= (size_t)got;
    }
    return 0;
}

int mpq_io_write(mpq_io *io, int fd, const void *data, size_t bytes, uint64_t offset)
{
    const uint8_t *at = data;
    while (bytes > 0) {
        ssize_t written = io->pwrite(io, fd, at, bytes, offset);
        if (written < 0) {
            if (errno == EINTR)
                continue;
            return -1;
        }
        at += written;
        offset += (uint64_t)written;
        bytes -= (size_t)written;
    }
    return 0;
}

uint64_t mpq_monotonic_ns(void)
{
    return mpq_io_system.monotonic_ns(&mpq_io_system);
}

uint64_t mpq_wall_ns(void)
{
    return mpq_io_system.wall_ns(&mpq_io_system);
}

int mpq_fstat(int fd, struct stat *out)
{
    return mpq_io_system.fstat(&mpq_io_system, fd, out);
}
