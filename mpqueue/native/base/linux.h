/* linux.h - Linux-specific facilities other than the system call table of io.h. */
#ifndef MPQ_BASE_LINUX_H
#define MPQ_BASE_LINUX_H

#include <signal.h>

#include "base/io.h"

/* Returns the start time of a process in clock ticks since boot (field 22 of /proc/<pid>/stat), and
 * sets *state to its state letter, such as 'Z' for a zombie. Returns 0 if the file cannot be
 * read. */
uint64_t mpq_process_start_time(mpq_io *io, uint64_t pid, char *state);

/* Returns the inode number of this process's PID namespace, or 0 if it is unknown. */
uint64_t mpq_process_pid_namespace(mpq_io *io);

/* Stores this process's command name, padded with NUL bytes, or an empty string if unknown. */
void mpq_process_name(mpq_io *io, char name[16]);

/* Creates a marker, which lets other processes check that this process still has a queue open. The
 * marker is an inaccessible mapping of `fd` whose file offset encodes `id`. It appears in
 * /proc/<pid>/maps until it is unmapped, or the process exits or calls exec(). Returns NULL on
 * failure. */
void *mpq_marker_map(int fd, uint64_t id);
void mpq_marker_unmap(void *marker);

/* Returns 1 if process `pid` has the marker `id` (see mpq_marker_map()), 0 if it does not, or -1 if
 * that is unknown. */
int mpq_process_has_marker(mpq_io *io, uint64_t pid, uint64_t id);

/* Checks whether the filesystem that contains `fd` is of a type that is known to be unsafe for a
 * queue, such as NFS or FUSE. Sets *name to the type's name if it is, and otherwise to NULL.
 * Returns 0 in both cases, or -1 with errno set if the type cannot be read. */
int mpq_filesystem_unsupported(mpq_io *io, int fd, const char **name);

/* Returns the bytes that an unprivileged process can still allocate on the filesystem that contains
 * `fd`, or UINT64_MAX if that is unknown. */
uint64_t mpq_filesystem_free_bytes(mpq_io *io, int fd);

/* Returns true if `fd` is known to be on overlayfs. */
bool mpq_filesystem_is_overlay(mpq_io *io, int fd);

/* Disables copy-on-write for new files in the directory if it is on btrfs. The function also tries
 * this on overlayfs, because the underlying filesystem may be btrfs. Returns -1 if the attempt
 * fails on btrfs. Returns 0 in all other cases, including a failure on overlayfs. */
int mpq_filesystem_disable_cow(mpq_io *io, int dirfd);

/* Returns a zeroed page that the kernel zeroes again in a forked child, or NULL on failure. */
void *mpq_fork_page_alloc(void);
void mpq_fork_page_free(void *page);

/* Prevents forked children from inheriting a mapping. */
void mpq_exclude_from_fork(mpq_io *io, void *address, size_t bytes);

/* Faults pages in for writing. This is only a hint, and has no effect before Linux 5.14. */
void mpq_prefault_for_write(mpq_io *io, void *address, size_t bytes);

/* Removes the pages of a shared file mapping from the process's resident set. The page cache keeps
 * their contents, including changes that are not flushed yet. */
void mpq_release_pages(mpq_io *io, void *address, size_t bytes);

/* Frees the disk blocks of a file from offset `from` to its end, even if processes have it mapped.
 * Only whole pages are freed, and they then read as zeros. Does nothing if the filesystem cannot
 * create holes. */
void mpq_release_blocks(mpq_io *io, int fd, uint64_t from, uint64_t file_bytes);

/* Like mpq_release_blocks(), for the whole pages between the byte offsets `from` and `to` of the
 * writable file mapping that starts at `base`. */
void mpq_release_mapped_blocks(mpq_io *io, uint8_t *base, uint64_t from, uint64_t to);

/* Returns the limit in bytes on the total size of this process's mappings, or UINT64_MAX. */
uint64_t mpq_address_space_limit(void);

/* Returns true if a memory access by this thread caused the SIGBUS. Async-signal-safe. */
bool mpq_signal_is_fault(const siginfo_t *info);

/* Returns true if this process sent the signal to itself with raise(). Async-signal-safe. */
bool mpq_signal_is_from_raise(const siginfo_t *info);

/* Returns true if `path` names the same file regardless of the process's working directory and file
 * descriptors. That is assumed for every absolute path outside /proc and /dev/fd. */
bool mpq_path_is_fixed(const char *path);

#endif
