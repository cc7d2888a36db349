/* descriptor.c - Verify and reopen long-lived file descriptors. See descriptor.h.
 *
 * I1. A stored descriptor number is returned or closed only if it still refers to the open file
 *     description that mpqueue created. */
#include "base/descriptor.h"

#include <errno.h>
#include <stdatomic.h>

#include "base/io.h"

int mpq_descriptor_adopt(mpq_io *io, struct mpq_descriptor *descriptor, int fd)
{
    static _Atomic unsigned serial;
    struct stat now;
    if (fd >= 0) {
        const bool known = io->fstat(io, fd, &now) == 0;
        descriptor->inode = known ? now.st_ino : 0;
        descriptor->device = known ? now.st_dev : 0;
        descriptor->tag = io->tag(io, fd, 1 + (int)(atomic_fetch_add(&serial, 1) % MPQ_TAG_MAX));
    }
    atomic_store(&descriptor->number, fd);
    return fd;
}

static bool same_file(const struct mpq_descriptor *descriptor, const struct stat *now)
{
    return now->st_ino == descriptor->inode && now->st_dev == descriptor->device;
}

static bool is_ours(mpq_io *io, const struct mpq_descriptor *descriptor, int fd)
{
    struct stat now;
    if (fd < 0 || io->tag(io, fd, 0) != descriptor->tag)
        return false;
    /* The tag matches, but tags are not unique, so also compare the inode and device. If fstat
     * fails now, or failed when the descriptor was stored, rely on the tag alone. */
    return descriptor->inode == 0 || io->fstat(io, fd, &now) != 0 || same_file(descriptor, &now);
}

int mpq_descriptor_get(mpq_io *io, const struct mpq_descriptor *descriptor)
{
    const int fd = atomic_load(&descriptor->number);
    return is_ours(io, descriptor, fd) ? fd : -1;
}

int mpq_descriptor_stat(mpq_io *io, const struct mpq_descriptor *descriptor, struct stat *out)
{
    const int fd = atomic_load(&descriptor->number);
    return fd >= 0 && io->fstat(io, fd, out) == 0 && same_file(descriptor, out) ? 0 : -1;
}

int mpq_descriptor_reopen(mpq_io *io, struct mpq_descriptor *descriptor, int dirfd,
                          const char *name, int flags)
{
    int current = atomic_load(&descriptor->number);
    if (current < 0 || is_ours(io, descriptor, current))
        return current;
    struct stat now;
    const int fd = io->open(io, dirfd, name, flags, 0);
    if (fd < 0)
        return -1;
    if (io->fstat(io, fd, &now) != 0 || !same_file(descriptor, &now)) {
        io->close(io, fd);
        return -1;
    }
    const bool same_number = fd == current;
    (void)io->tag(io, fd, descriptor->tag);
    /* If another thread has reopened the file first, use that thread's descriptor and close ours.
     *
     * open() can also return the number that is already stored, because the accidental close made
     * that number free. Never close our descriptor in that case: other threads may have started to
     * use it as soon as it was tagged. */
    if (same_number || atomic_compare_exchange_strong(&descriptor->number, &current, fd))
        return fd;
    io->close(io, fd);
    return current;
}

void mpq_descriptor_close(mpq_io *io, struct mpq_descriptor *descriptor)
{
    const int saved = errno;
    const int fd = atomic_exchange(&descriptor->number, -1);
    if (is_ours(io, descriptor, fd))
        io->close(io, fd);
    errno = saved;
}
