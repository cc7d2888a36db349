/* linux.c - Process information, filesystem types, memory advice and signal codes of Linux.
 *
 * A process's start time distinguishes it from a later process with the same id. The fork page is
 * memory that the kernel zeroes in a forked child.
 *
 * I1. Code that works only on Linux belongs in base/. This is checked by
 *     tests/project/tidy/test_layers.py. */
#include "base/linux.h"

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <unistd.h>

#include "include/mpq.h"
#include "base/io.h"
#include "base/kernel.h"

#ifdef __GLIBC__
const char mpq_semaphore_prefix[] = "/dev/shm/sem.";
#else
const char mpq_semaphore_prefix[] = "/dev/shm/";
#endif

/* ---- processes */

uint64_t mpq_process_start_time(mpq_io *io, uint64_t pid, char *state)
{
    char path[64], text[1024];
    snprintf(path, sizeof path, "/proc/%llu/stat", (unsigned long long)pid);
    int fd = io->open(io, AT_FDCWD, path, O_RDONLY, 0);
    if (fd < 0)
        return 0;
    ssize_t got = io->pread(io, fd, text, sizeof text - 1, 0);
    io->close(io, fd);
    if (got <= 0)
        return 0;
    text[got] = '\0';
    char *at = strrchr(text, ')');
    if (at == nullptr || at[1] == '\0')
        return 0;
    at += 2;
    *state = *at;
    for (int field = 3; field < 22; field++) {
        at = strchr(at, ' ');
        if (at == nullptr)
            return 0;
        at++;
    }
    return strtoull(at, nullptr, 10);
}

uint64_t mpq_process_pid_namespace(mpq_io *io)
{
    struct stat now;
    int fd = io->open(io, AT_FDCWD, "/proc/self/ns/pid", O_RDONLY, 0);
    if (fd < 0)
        return 0;
    int rc = io->fstat(io, fd, &now);
    io->close(io, fd);
    return rc == 0 ? now.st_ino : 0;
}

void mpq_process_name(mpq_io *io, char name[16])
{
    memset(name, 0, 16);
    int fd = io->open(io, AT_FDCWD, "/proc/self/comm", O_RDONLY, 0);
    if (fd < 0)
        return;
    ssize_t got = io->pread(io, fd, name, 15, 0);
    if (got > 0 && name[got - 1] == '\n')
        name[got - 1] = '\0';
    io->close(io, fd);
}

/* Derives a marker's file offset from its `id` (see mpq_marker_map() in linux.h). The result is a
 * valid file offset, and is aligned for every page size. */
static uint64_t marker_offset(uint64_t id)
{
    return id >> 22 << 20;
}

void *mpq_marker_map(int fd, uint64_t id)
{
    void *marker = mmap(nullptr, MPQ_PAGE, PROT_NONE, MAP_PRIVATE, fd, (off_t)marker_offset(id));
    return marker == MAP_FAILED ? nullptr : marker;
}

void mpq_marker_unmap(void *marker)
{
    if (marker != nullptr)
        munmap(marker, MPQ_PAGE);
}

int mpq_process_has_marker(mpq_io *io, uint64_t pid, uint64_t id)
{
    char path[64], wanted[32], text[4096];
    snprintf(path, sizeof path, "/proc/%llu/maps", (unsigned long long)pid);
    snprintf(wanted, sizeof wanted, "p %08llx ", (unsigned long long)marker_offset(id));
    const int fd = io->open(io, AT_FDCWD, path, O_RDONLY, 0);
    if (fd < 0)
        return -1;
    ssize_t got;
    size_t matched = 0;
    for (uint64_t at = 0; (got = io->pread(io, fd, text, sizeof text, at)) > 0;
         at += (uint64_t)got) {
        for (ssize_t i = 0; i < got && wanted[matched] != '\0'; i++)
            matched = text[i] == wanted[matched] ? matched + 1 : text[i] == wanted[0];
        if (wanted[matched] == '\0')
            break;
    }
    io->close(io, fd);
    return got < 0 ? -1 : got > 0;
}

int mpq_pidfd_open(int pid)
{
    return (int)syscall(MPQ_SYS_PIDFD_OPEN, pid, 0);
}

/* ---- filesystems */

struct filesystem {
    uint32_t magic;
    const char *name;
};

/* Filesystems that cannot safely hold a queue, because their shared mappings are not coherent or
 * their locks are not visible to other machines. */
static const struct filesystem refused_types[] = {
    {0x6969, "nfs"},        {0x01021997, "9p"},     {0x65735546, "fuse"}, {0x517B, "smb"},
    {0xFE534D42, "smb2"},   {0xFF534D42, "cifs"},   {0x5346414F, "afs"},  {0x73757245, "coda"},
    {0x00C36400, "ceph"},   {0x0BD00BD0, "lustre"}, {0x47504653, "gpfs"}, {0x01161970, "gfs2"},
    {0x7461636F, "ocfs2"},  {0x19830326, "fhgfs"},  {0x564C, "ncp"},      {0x786F4256, "vboxsf"},
    {0xBACBACBC, "vmhgfs"}, {0xAAD7AAEA, "panfs"},
};

#define OVERLAY_MAGIC 0x794C7630u

int mpq_filesystem_unsupported(mpq_io *io, int fd, const char **name)
{
    struct statfs fs;
    *name = nullptr;
    if (io->statfs(io, fd, &fs) != 0)
        return -1;
    for (size_t i = 0; i < sizeof refused_types / sizeof *refused_types; i++)
        if (refused_types[i].magic == (uint32_t)fs.f_type)
            *name = refused_types[i].name;
    return 0;
}

uint64_t mpq_filesystem_free_bytes(mpq_io *io, int fd)
{
    struct statfs fs;
    return io->statfs(io, fd, &fs) == 0 && fs.f_blocks != 0 ? fs.f_bavail * (uint64_t)fs.f_bsize
                                                            : UINT64_MAX;
}

bool mpq_filesystem_is_overlay(mpq_io *io, int fd)
{
    struct statfs fs;
    return io->statfs(io, fd, &fs) == 0 && (uint32_t)fs.f_type == OVERLAY_MAGIC;
}

int mpq_filesystem_disable_cow(mpq_io *io, int dirfd)
{
    struct statfs fs;
    if (io->statfs(io, dirfd, &fs) != 0)
        return 0;
    /* overlayfs does not reveal whether its files are on btrfs, but it passes the request to the
     * underlying filesystem. Try to disable copy-on-write, and ignore a failure. */
    if ((uint32_t)fs.f_type == OVERLAY_MAGIC)
        (void)io->no_cow(io, dirfd);
    return (uint32_t)fs.f_type == MPQ_BTRFS_MAGIC ? io->no_cow(io, dirfd) : 0;
}

/* ---- memory */

void *mpq_fork_page_alloc(void)
{
    void *page =
        mmap(nullptr, MPQ_PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    if (page == MAP_FAILED)
        return nullptr;
    if (madvise(page, MPQ_PAGE, MADV_WIPEONFORK) != 0) {
        munmap(page, MPQ_PAGE);
        return nullptr;
    }
    return page;
}

void mpq_fork_page_free(void *page)
{
    if (page != nullptr)
        munmap(page, MPQ_PAGE);
}

void mpq_exclude_from_fork(mpq_io *io, void *address, size_t bytes)
{
    (void)io->advise(io, address, bytes, MADV_DONTFORK);
}

void mpq_prefault_for_write(mpq_io *io, void *address, size_t bytes)
{
    (void)io->advise(io, address, bytes, MPQ_MADV_POPULATE_WRITE);
}

void mpq_release_pages(mpq_io *io, void *address, size_t bytes)
{
    (void)io->advise(io, address, bytes, MADV_DONTNEED);
}

void mpq_release_mapped_blocks(mpq_io *io, uint8_t *base, uint64_t from, uint64_t to)
{
    const uint64_t page = (uint64_t)sysconf(_SC_PAGESIZE);
    from = (from + page - 1) / page * page;
    to = to / page * page;
    if (from < to)
        (void)io->advise(io, base + from, to - from, MADV_REMOVE);
}

void mpq_release_blocks(mpq_io *io, int fd, uint64_t from, uint64_t file_bytes)
{
    uint8_t *base = from < file_bytes ? io->map(io, fd, file_bytes, true) : nullptr;
    if (base == nullptr)
        return;
    mpq_release_mapped_blocks(io, base, from, file_bytes);
    io->unmap(io, base, file_bytes);
}

/* ---- signals */

uint64_t mpq_address_space_limit(void)
{
    struct rlimit limit;
    return getrlimit(RLIMIT_AS, &limit) == 0 ? limit.rlim_cur : UINT64_MAX;
}

bool mpq_signal_is_fault(const siginfo_t *info)
{
    return info->si_code > 0 && info->si_code != BUS_MCEERR_AO;
}

bool mpq_signal_is_from_raise(const siginfo_t *info)
{
    return info->si_code == SI_TKILL && info->si_pid == getpid();
}

bool mpq_path_is_fixed(const char *path)
{
    return path[0] == '/' && strncmp(path, "/proc/", 6) != 0 && strncmp(path, "/dev/fd/", 8) != 0;
}
