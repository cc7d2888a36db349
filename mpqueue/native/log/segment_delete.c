/* segment_delete.c - Delete the files of reclaimed segments.
 *
 * I1. The disk blocks of a deleted file are freed without waiting for its last mapping to be
 *     removed, but only if no zero-copy view, backup or hard link still needs its contents.
 * I2. To delete or reuse a file that is kept for reuse, a member must first change its ring entry
 *     from KEPT to EMPTY. Only one member can succeed, so the file is never both deleted and
 *     reused. */
#include "log/segment_delete.h"

#include <errno.h>
#include <fcntl.h>

#include "base/linux.h"
#include "shm/sigbus.h"
#include "log/segment.h"

int mpq_segment_delete(struct mpq_queue *queue, const char *name)
{
    mpq_io *io = queue->io;
    const int fd = io->open(io, mpq_dir_fd(queue), name, O_RDWR, 0);
    const int rc = io->unlink(io, mpq_dir_fd(queue), name), failed = errno;
    struct stat now;
    /* Free the disk blocks now, unless something still needs the contents: another hard link, or a
     * zero-copy view or running backup, both of which lock MPQ_BYTE_VIEWS. Keep the blocks of the
     * segment header, so that the file still has a valid header if a power cut undoes the
     * unlink. */
    if (rc == 0 && fd >= 0 && io->fstat(io, fd, &now) == 0 && now.st_nlink == 0 &&
        io->lock(io, fd, F_WRLCK, MPQ_BYTE_VIEWS, 1) == 0)
        mpq_release_blocks(io, fd, MPQ_SEGMENT_FIRST, (uint64_t)now.st_size);
    if (fd >= 0)
        io->close(io, fd);
    errno = failed;
    return rc;
}

static bool delete_if_kept(struct mpq_queue *queue, uint64_t generation)
{
    struct mpq_ring_entry *entry = mpq_ring_at(queue, generation);
    uint64_t state = MPQ_STATE(0, MPQ_RING_KEPT);
    char name[MPQ_NAME_MAX];
    if (!mpq_ring_is_kept(queue, generation) ||
        !atomic_compare_exchange_strong(&entry->state, &state, MPQ_STATE(0, MPQ_RING_EMPTY)))
        return false;
    mpq_segment_name(generation, name);
    if (mpq_segment_delete(queue, name) != 0 && errno != ENOENT) {
        atomic_store(&entry->state, MPQ_STATE(0, MPQ_RING_KEPT));
        return false;
    }
    mpq_store(entry->bytes, 0); /* This tells mpq_segments_evict_freed() that the file is gone. */
    atomic_fetch_add_explicit(&queue->control->segments_removed, 1, memory_order_relaxed);
    return true;
}

bool mpq_segments_delete_kept(struct mpq_queue *queue)
{
    MPQ_ASSERT_MAY_SLEEP(queue);
    const uint64_t oldest = mpq_load(queue->control->oldest_generation);
    bool deleted = false;
    for (uint64_t back = 1; back <= MPQ_KEPT_RANGE && back <= oldest; back++)
        deleted |= delete_if_kept(queue, oldest - back);
    mpq_mutex_lock(&queue->mutex);
    mpq_segments_evict_freed(queue);
    mpq_mutex_unlock(&queue->mutex);
    return deleted;
}
