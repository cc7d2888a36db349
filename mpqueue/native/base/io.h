/* io.h - The table of system calls through which the core does its I/O. Tests replace it.
 *
 * Each function receives the table as its first argument, so a replacement can embed the table
 * in a structure that holds its state. Unless noted, a failed call returns -1 and sets errno.
 * Names are relative to `dirfd`. */
#ifndef MPQ_BASE_IO_H
#define MPQ_BASE_IO_H

#include <pthread.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/stat.h>
#include <sys/types.h>
#include <sys/vfs.h>

#define MPQ_TAG_MAX 61

struct mpq_io;
typedef const struct mpq_io mpq_io;

struct mpq_io {
    /* ---- files and directories */
    /* Unless dirfd is AT_FDCWD, opens only a regular file or, with O_DIRECTORY, a directory.
     * Symbolic links and other file types fail with ELOOP. */
    int (*open)(mpq_io *io, int dirfd, const char *name, int flags, mode_t mode);
    int (*close)(mpq_io *io, int fd);
    /* A tag is a small number on an open file description that lets the core recognize its own
     * descriptors. Returns the tag of `fd`, or 0 if it has none. If `value` is from 1 to
     * MPQ_TAG_MAX, the tag is first set to `value`. */
    int (*tag)(mpq_io *io, int fd, int value);
    /* Creates a directory. Unless dirfd is AT_FDCWD, the directory appears under `name` only after
     * its owner is set and its mode is exactly `mode`. */
    int (*mkdir)(mpq_io *io, int dirfd, const char *name, mode_t mode);
    int (*rmdir)(mpq_io *io, int dirfd, const char *name);
    int (*rename)(mpq_io *io, int dirfd, const char *from, const char *to);
    /* Creates a hard link. Fails if `to` already exists. */
    int (*link)(mpq_io *io, int dirfd, const char *from, const char *to);
    int (*unlink)(mpq_io *io, int dirfd, const char *name);
    int (*list)(mpq_io *io, int dirfd, int (*each)(void *arg, const char *name), void *arg);
    /* stat and fstat fill in only st_dev, st_ino, st_mode, st_nlink, st_size and st_blocks. */
    int (*stat)(mpq_io *io, int dirfd, const char *name, struct stat *out);
    int (*fstat)(mpq_io *io, int fd, struct stat *out);
    /* Returns the file's ctime in ns since 1970, or 0 if unknown. Tests that simulate I/O leave
     * this function pointer NULL. */
    uint64_t (*ctime_ns)(mpq_io *io, int fd);
    /* Returns mpq_mount_id(). Tests that simulate I/O may leave this function pointer NULL. */
    uint64_t (*mount_id)(mpq_io *io, int fd);
    int (*statfs)(mpq_io *io, int fd, struct statfs *out);
    int (*chmod)(mpq_io *io, int fd, mode_t mode);
    /* Disables btrfs copy-on-write for new files in the directory `fd`. */
    int (*no_cow)(mpq_io *io, int fd);
    /* ---- file contents */
    int (*allocate)(mpq_io *io, int fd, uint64_t bytes); /* reserves disk blocks */
    ssize_t (*pread)(mpq_io *io, int fd, void *data, size_t bytes, uint64_t offset);
    ssize_t (*pwrite)(mpq_io *io, int fd, const void *data, size_t bytes, uint64_t offset);
    /* Returns the offset at which the file's data ends and only holes (unwritten ranges) follow.
     * The search starts at offset `from`, so the result is at least `from`. The result is
     * UINT64_MAX if the filesystem cannot tell. */
    uint64_t (*data_end)(mpq_io *io, int fd, uint64_t from);
    /* Starts writing a range of the file to disk, and does not wait. This is only a hint, like the
     * kernel's own background writeback. A later sync reports any error. */
    void (*start_writeback)(mpq_io *io, int fd, uint64_t offset, uint64_t bytes);
    /* Calls posix_fadvise() for the whole file. Tests that simulate I/O may leave this NULL. */
    void (*advise_file)(mpq_io *io, int fd, int advice);
    int (*datasync)(mpq_io *io, int fd);
    int (*sync)(mpq_io *io, int fd); /* also accepts a directory */
    /* ---- mappings */
    void *(*map)(mpq_io *io, int fd, size_t bytes, bool writable); /* returns NULL on failure */
    int (*unmap)(mpq_io *io, void *address, size_t bytes);
    int (*advise)(mpq_io *io, void *address, size_t bytes, int advice);
    int (*msync)(mpq_io *io, void *address, size_t bytes);
    /* ---- open file description locks */
    int (*lock)(mpq_io *io, int fd, short type, uint64_t offset, uint64_t bytes); /* never waits */
    /* Returns 1 if another open file description has a lock on the byte at `offset`, 0 if none
     * has, or -1 on error. */
    int (*locked)(mpq_io *io, int fd, uint64_t offset);
    /* ---- waiting, with relative timeouts */
    int (*futex_wait)(mpq_io *io, _Atomic uint32_t *word, uint32_t value, uint64_t timeout_ns);
    int (*futex_wake)(mpq_io *io, _Atomic uint32_t *word, int count);
    void *(*sem_open)(mpq_io *io, const char *name); /* returns NULL on failure */
    int (*sem_close)(mpq_io *io, void *sem);
    int (*sem_wait)(mpq_io *io, void *sem, uint64_t timeout_ns);
    int (*sem_post)(mpq_io *io, void *sem); /* does nothing if the value is already positive */
    void (*pause)(mpq_io *io, uint64_t ns);
    /* ---- a non-blocking eventfd, which is readable while it is set */
    int (*event_create)(mpq_io *io);
    int (*event_set)(mpq_io *io, int fd);
    int (*event_clear)(mpq_io *io, int fd);
    /* ---- clocks, randomness, memory and threads */
    uint64_t (*monotonic_ns)(mpq_io *io);
    /* A cheaper monotonic clock, which advances only every few milliseconds. */
    uint64_t (*coarse_ns)(mpq_io *io);
    uint64_t (*wall_ns)(mpq_io *io);
    /* Reads the kernel's boot id. The environment variable MPQ_BOOT_ID overrides the id. */
    int (*boot_id)(mpq_io *io, char out[40]);
    int (*random)(mpq_io *io, void *data, size_t bytes);
    void *(*alloc)(mpq_io *io, size_t bytes); /* returns zeroed memory, or NULL on failure */
    void (*free)(mpq_io *io, void *memory);
    int (*spawn)(mpq_io *io, pthread_t *thread, void *(*run)(void *),
                 void *arg); /* returns 0, an errno value or MPQ_SPAWN_SIMULATED */
};

/* `spawn` returns this value in a single-threaded simulation, where the new thread never runs. */
#define MPQ_SPAWN_SIMULATED (-1)

/* The table that makes real system calls. */
extern const struct mpq_io mpq_io_system;

/* Derives a directory mode from a file mode by adding the x bit wherever the r bit is set. */
static inline mode_t mpq_directory_mode(mode_t files)
{
    return files | ((files & 0444) >> 2);
}

/* These functions read or write exactly `bytes` bytes, retrying after a short transfer or EINTR.
 * They return 0, or -1 with errno set. Reading past the end of the file fails with EIO. */
int mpq_io_read(mpq_io *io, int fd, void *data, size_t bytes, uint64_t offset);
int mpq_io_write(mpq_io *io, int fd, const void *data, size_t bytes, uint64_t offset);

#endif
