/* shorten_segment.c - Free the unused end of the last segment during a rebuild.
 *
 * Every epoch starts a new segment. A backlog that grows by a few items in each boot would
 * therefore use one whole segment per boot, and soon reach max_segments. To prevent that, a rebuild
 * replaces the last segment with a shorter copy, and the queue may exceed max_segments by the space
 * saved (see mpq_ring_limit()).
 *
 * Truncating the file in place would be unsafe for two reasons. The header records the file's size,
 * so a crash could leave a header that does not match the file. Also, a process that is inspecting
 * the queue may have the file mapped.
 *
 * I1. The copy has the same items at the same offsets, and is durable before it replaces the file.
 * I2. No position that is stored on disk lies beyond the end of the copy.
 * I3. The replacement is durable before the cursor file records the new tail. */
#include <fcntl.h>
#include <string.h>

#include "base/error.h"
#include "shm/handle.h"
#include "log/segment.h"
#include "recovery/rebuild_control.h"

/* The temporary name of the shorter copy. Members use names of the form
 * preparing-<incarnation>-<serial>, and no member has incarnation 0, so this name cannot clash with
 * theirs. If a crash leaves the file behind, the next open removes it. */
#define COPY_NAME "preparing-0-0"

static bool write_copy(struct mpq_rebuild_state *r, const struct mpq_segment *segment, int fd,
                       uint64_t bytes)
{
    struct mpq_queue *queue = r->queue;
    mpq_io *io = queue->io;
    if (io->chmod(io, fd, mpq_file_mode(queue)) != 0 || io->allocate(io, fd, bytes) != 0 ||
        mpq_io_write(io, fd, segment->base, bytes, 0) != 0)
        return false;
    struct mpq_segment copy = {
        .base = io->map(io, fd, bytes, true), .bytes = bytes, .generation = r->last};
    if (copy.base == nullptr)
        return false;
    const struct mpq_segment_header header = mpq_segment_header_for(queue, r->last, bytes);
    memcpy(copy.base + MPQ_SEGMENT_HEADER_A, &header, sizeof header);
    memcpy(copy.base + MPQ_SEGMENT_HEADER_B, &header, sizeof header);
    mpq_rebuild_pad(r, &copy, r->end, bytes);
    io->unmap(io, copy.base, bytes);
    return io->sync(io, fd) == 0;
}

/* Replaces the last segment with a copy that is `bytes` bytes long. If that fails, for example on a
 * full disk, the segment keeps its size. */
static void replace_with_copy(struct mpq_rebuild_state *r, const struct mpq_segment *segment,
                              uint64_t bytes)
{
    struct mpq_queue *queue = r->queue;
    mpq_io *io = queue->io;
    char name[MPQ_NAME_MAX];
    mpq_segment_name(r->last, name);
    const int fd = io->open(io, mpq_dir_fd(queue), COPY_NAME, O_RDWR | O_CREAT | O_EXCL, 0600);
    if (fd < 0)
        return;
    if (!write_copy(r, segment, fd, bytes) ||
        io->rename(io, mpq_dir_fd(queue), COPY_NAME, name) != 0)
        (void)io->unlink(io, mpq_dir_fd(queue), COPY_NAME);
    io->close(io, fd);
    mpq_segment_evict(queue, r->last);
}

mpq_status mpq_rebuild_shorten(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                               struct mpq_error *error)
{
    struct mpq_queue *queue = r->queue;
    /* Copy the segment only if the unresolved items span more than one segment. A smaller backlog
     * is the normal case, and is far from reaching max_segments. */
    if (r->last <= MPQ_POSITION_GEN(r->window_position) ||
        !mpq_generations_contain(found, r->last - 1))
        return MPQ_OK;
    const struct mpq_segment *segment = mpq_rebuild_borrow(r, r->last);
    const uint64_t bytes = (r->end + MPQ_FRAME_HEADER + MPQ_PAGE - 1) & ~(uint64_t)(MPQ_PAGE - 1);
    if (segment != nullptr && bytes <= segment->bytes / 2 && r->missing_end == 0 &&
        mpq_max64(r->durable, r->bounds.position) <= MPQ_POSITION(r->last, bytes) &&
        mpq_segment_matches_header(queue, segment->base, segment->bytes, r->last))
        replace_with_copy(r, segment, bytes);
    /* Sync the directory even if this call replaced nothing. An earlier rebuild may have replaced
     * the file, and then been killed before it synced the directory. */
    if (queue->io->sync(queue->io, mpq_dir_fd(queue)) != 0)
        return mpq_fail_errno(error, "%s: cannot sync the directory", queue->path);
    return MPQ_OK;
}
