/* trim.c - Release the disk space of the resolved frames in a detached segment.
 *
 * Compaction also frees such space, but it cannot move an item in flight, needs free disk space,
 * and can fall behind. Trimming has none of these limits. It turns each large enough series of
 * resolved frames into a hole in the file. From then on, only the size of the held items counts
 * toward max_segments. The state word of a hole's first frame gives the hole's size.
 *
 * I1. A frame becomes part of a hole only if both cursor slots show that it is resolved.
 * I2. The state word of a hole is durable before its blocks are released, so no reader mistakes the
 *     zeros for corruption.
 * I3. No hole is made while a zero-copy view, a backup or a hard link may need the resolved frames.
 *     In the meantime, the segment's share of max_segments is not reduced, and each reclamation
 *     tries to trim it again. A corrupt segment gets no holes either, but counts as trimmed.
 * I4. Trimming first stores trimmed_bytes in the roll record, and then checks that no backup has
 *     locked the file (MPQ_BYTE_VIEWS). So either trimming sees the backup's lock and makes no
 *     holes, or the backup sees trimmed_bytes and knows that the segment may have holes. */
#include "ack/trim.h"

#include <errno.h>
#include <fcntl.h>

#include "base/linux.h"
#include "shm/meta.h"
#include "log/frame.h"
#include "log/mark.h"
#include "log/segment.h"
#include "producer/dedup_file.h"

/* A hole must span at least segment_size / HOLES_MAX bytes, which limits the system calls per
 * segment. Smaller holes are made only if the disk is nearly full. */
#define HOLES_MAX 64u

struct trim {
    struct mpq_queue *queue;
    struct mpq_segment *mapping;
    /* Each resolved mark has a serial number (see held.c), and this is the highest number that both
     * cursor slots have saved. An item whose mark has a higher number could become unresolved again
     * after a power cut, so its blocks must be kept. */
    uint64_t committed_mark_number;
    uint64_t min_hole; /* the size in bytes of the smallest hole to make */
};

static bool next_held(const struct trim *trim, struct mpq_frame_iter *iter)
{
    while (mpq_frame_next(trim->queue, iter))
        if (mpq_mark_is_held(iter->frame.header.state, trim->committed_mark_number))
            return true;
    return false;
}

/* Calls `visit` for each byte range that has no unresolved items and is large enough to be worth
 * freeing. */
static void visit_holes(const struct trim *trim,
                        void (*visit)(const struct trim *trim, uint64_t from, uint64_t to))
{
    struct mpq_frame_iter iter = {.segment = trim->mapping, .limit = UINT64_MAX};
    uint64_t from = MPQ_SEGMENT_FIRST;
    for (bool more = true; more; from = iter.next) {
        more = next_held(trim, &iter);
        const uint64_t to = more ? iter.offset : trim->mapping->bytes;
        if (to >= from + MPQ_FRAME_HEADER + trim->min_hole)
            visit(trim, from, to);
    }
}

static void write_hole_state(const struct trim *trim, uint64_t from, uint64_t to)
{
    mpq_store(*mpq_frame_state((void *)(trim->mapping->base + from)), mpq_hole_encode(to - from));
}

static void release_hole(const struct trim *trim, uint64_t from, uint64_t to)
{
    mpq_release_mapped_blocks(trim->queue->io, trim->mapping->base, from + MPQ_FRAME_HEADER, to);
}

/* Returns true if no zero-copy view, backup or hard link uses the file. Returns false if one does,
 * or if that cannot be determined. */
static bool is_private(const struct trim *trim)
{
    mpq_io *io = trim->queue->io;
    char name[MPQ_NAME_MAX];
    struct stat now;
    mpq_segment_name(trim->mapping->generation, name);
    const int fd = io->open(io, mpq_dir_fd(trim->queue), name, O_RDWR, 0);
    if (fd < 0)
        return false;
    const bool result = io->fstat(io, fd, &now) == 0 && now.st_nlink == 1 &&
                        io->locked(io, fd, MPQ_BYTE_VIEWS) == 0;
    io->close(io, fd);
    return result;
}

/* Frees the disk blocks of a segment's resolved items. Returns how many bytes of the segment still
 * count toward max_segments. Returns 0 without freeing any blocks if a zero-copy view, backup or
 * hard link may need them. The caller must then try again later. */
static uint64_t trim_segment(const struct trim *trim, const struct mpq_held_segment *segment)
{
    struct mpq_queue *queue = trim->queue;
    struct mpq_frame_iter iter = {.segment = trim->mapping, .limit = UINT64_MAX};
    struct mpq_held_segment found = {};
    for (; next_held(trim, &iter); found.items++)
        found.bytes += iter.frame.extent;
    const bool intact = iter.corrupt_to == 0 && found.items >= segment->items;
    const uint64_t bytes = mpq_held_weight(intact ? &found : segment);
    const bool holes = mpq_roll_set_trimmed(queue, trim->mapping, bytes) && intact;
    bool shared = holes && !is_private(trim);
    if (holes && !shared)
        visit_holes(trim, write_hole_state);
    if (queue->io->msync(queue->io, trim->mapping->base, trim->mapping->bytes) != 0) {
        mpq_poison(queue, errno, MPQ_STAGE_SEGMENT);
    } else if (holes && !shared) {
        /* Before freeing the blocks, check again that the file has no other user. A backup that
         * started after the first check may already have copied a frame header from before the hole
         * was recorded, and would then mistake the zeros for corruption. */
        shared = !is_private(trim);
        if (!shared)
            visit_holes(trim, release_hole);
    }
    mpq_release_pages(queue->io, trim->mapping->base, trim->mapping->bytes);
    return shared ? 0 : bytes;
}

/* Finds the first segment after segment->generation that needs trimming, and copies its state into
 * *segment. Sets *min_hole to the size in bytes of the smallest hole to make. Returns false if
 * there is no such segment. */
static bool next_to_trim(struct mpq_consumer *consumer, struct mpq_held_segment *segment,
                         uint64_t *min_hole)
{
    bool found = false;
    mpq_mutex_lock(&consumer->mutex);
    *min_hole =
        mpq_max64(MPQ_PAGE,
                  consumer->held.disk_short ? 0 : consumer->queue->segment_size / HOLES_MAX);
    for (uint32_t i = 0; i < consumer->held.count && !found; i++) {
        const struct mpq_held_segment *at = &consumer->held.segments[i];
        found = at->generation > segment->generation && mpq_held_needs_trim(consumer, at);
        if (found)
            *segment = *at;
    }
    mpq_mutex_unlock(&consumer->mutex);
    return found;
}

void mpq_trim(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_PTHREAD_LOCKED(&consumer->cursor_mutex);
    struct mpq_queue *queue = consumer->queue;
    struct mpq_held_segment segment = {};
    struct mpq_error error;
    uint64_t min_hole;
    while (mpq_load(queue->control->poison_errno) == 0 &&
           next_to_trim(consumer, &segment, &min_hole)) {
        /* The mapping stays valid without consumer->mutex, because releasing it requires
         * cursor_mutex, which this thread holds. */
        const struct trim trim = {queue, segment.mapping,
                                  mpq_min64(consumer->slot_committed_mark_number[0],
                                            consumer->slot_committed_mark_number[1]),
                                  min_hole};
        if (!is_private(&trim))
            continue;
        /* Save the deduplication keys before discarding the frames that contain them. */
        if (mpq_dedup_save(queue, &error) != MPQ_OK)
            return;
        const uint64_t bytes = trim_segment(&trim, &segment);
        if (bytes == 0)
            continue;
        mpq_mutex_lock(&consumer->mutex);
        struct mpq_held_segment *held = mpq_held_segment(consumer, segment.generation);
        held->trimmed_bytes = bytes;
        held->holes = min_hole == MPQ_PAGE ? MPQ_HOLES_ALL : MPQ_HOLES_LARGE;
        mpq_mutex_unlock(&consumer->mutex);
    }
}
