/* body.c - Write a large body with a system call instead of through the mapping.
 *
 * A store to a page of a new segment causes a page fault, and so does the first store after each
 * flush. One pwrite() replaces hundreds of these faults. It writes to the same page cache as the
 * mapping, so flushing and recovery are the same for both. A reused file whose pages are still
 * cached is written through the mapping, because the body can then be copied and hashed in one
 * pass.
 *
 * The kernel caches a large write in large folios, which are groups of pages that are written to
 * disk together. Such a file should not be reused for small items, because every flush would then
 * write a whole folio.
 *
 * I1. pwrite() is used only on the file that is mapped, and never extends that file. In any other
 *     case, and after an error, the body is written through the mapping.
 * I2. control->large_body_generation is at least the generation of every segment that was written
 *     with pwrite(), so that reclamation can avoid reusing those files. */
#include "producer/body.h"

#include <fcntl.h>
#include <string.h>

#include "base/checksum.h"
#include "base/linux.h"
#include "base/names.h"
#include "log/flush.h"
#include "log/segment.h"

/* Writes a body to `fd` at `offset`, and returns false if a write fails. If the put will wait for a
 * flush, the body is written in pieces, and writeback of each piece starts while the next one is
 * copied. The flush writes back the last piece. */
static bool write_pieces(struct mpq_queue *queue, int fd, uint64_t offset, const uint8_t *body,
                         size_t length)
{
    mpq_io *io = queue->io;
    const uint64_t end = offset + length;
    for (uint64_t from = offset, to; from < end; from = to) {
        to = (from / MPQ_BODY_PIECE_BYTES + 1) * MPQ_BODY_PIECE_BYTES;
        if (to > end || length < MPQ_BODY_PIECE_BYTES || !mpq_visible_is_durable(queue))
            to = end;
        if (mpq_io_write(io, fd, body + (from - offset), to - from, from) != 0)
            return false;
        if (to < end)
            io->start_writeback(io, fd, from, to - from);
    }
    return true;
}

static bool write_to_file(struct mpq_queue *queue, const struct mpq_segment *segment,
                          uint64_t offset, const void *body, size_t length)
{
    mpq_io *io = queue->io;
    char name[MPQ_NAME_MAX];
    mpq_segment_name(segment->generation, name);
    const int fd = io->open(io, mpq_dir_fd(queue), name, O_RDWR, 0);
    if (fd < 0)
        return false;
    struct stat now;
    const bool written = io->fstat(io, fd, &now) == 0 && now.st_ino == segment->inode &&
                         now.st_dev == segment->device && (uint64_t)now.st_size >= segment->bytes &&
                         write_pieces(queue, fd, offset, body, length);
    io->close(io, fd);
    return written;
}

static void prefault(const struct mpq_segment *segment, uint64_t offset, size_t length)
{
    /* madvise needs alignment to the host's page size, which is at most 64 KiB. */
    const uint64_t from = offset & ~(uint64_t)0xffff;
    mpq_prefault_for_write(segment->io, segment->base + from, offset + length - from);
}

uint64_t mpq_body_store(struct mpq_queue *queue, struct mpq_segment *segment, uint64_t offset,
                        const struct mpq_item_in *item, uint64_t seed)
{
    uint8_t *const stored = segment->base + offset;
    const uint64_t body_offset = offset + item->ext_length;
    bool written = item->length == 0;
    if (item->ext_length != 0)
        memcpy(stored, item->ext, item->ext_length);
    if (item->length >= MPQ_LARGE_BODY_BYTES) {
        mpq_atomic_max(&queue->control->large_body_generation, segment->generation);
        if (queue->io->monotonic_ns(queue->io) < segment->cached_until_ns)
            prefault(segment, body_offset, item->length);
        else
            written = write_to_file(queue, segment, body_offset, item->body, item->length);
    }
    if (!written && item->ext_length == 0)
        return mpq_xxh64_copy(stored, item->body, item->length, seed);
    if (!written)
        memcpy(segment->base + body_offset, item->body, item->length);
    return mpq_xxh64(stored, (size_t)item->ext_length + item->length, seed);
}
