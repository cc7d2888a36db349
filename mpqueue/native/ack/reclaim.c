/* reclaim.c - Free settled segments by deleting their files or keeping them for reuse.
 *
 * I1. A segment is freed only if it is below the ack floor of both cursor slots.
 * I2. Every frame below the floor is settled, so none is claimed or in flight.
 * I3. Nothing is freed while the queue is poisoned by a failed flush.
 * I4. The disk blocks of a deleted file are released early only if no zero-copy view, backup or
 *     hard link still needs its contents. */
#include "ack/reclaim.h"

#include <errno.h>
#include <fcntl.h>
#include <pthread.h>

#include "base/linux.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "shm/sigbus.h"
#include "shm/wait.h"
#include "log/segment.h"
#include "log/segment_check.h"
#include "producer/dedup_file.h"
#include "ack/inflight.h"

static uint32_t count_kept(const struct mpq_queue *queue, uint64_t oldest)
{
    uint32_t kept = 0;
    for (uint64_t back = 1; back <= 64 && back <= oldest; back++) {
        const struct mpq_ring_entry *entry = mpq_ring_at(queue, oldest - back);
        if (MPQ_STATE_CODE(mpq_load(entry->state)) == MPQ_RING_KEPT &&
            mpq_load(entry->generation) == oldest - back)
            kept++;
    }
    return kept;
}

/* Returns true if the file of segment `oldest` can be kept for reuse without exceeding
 * keep_segments or max_segments. `live` counts the segments from `oldest` to the tail, plus one
 * preallocated segment. */
static bool may_keep(const struct mpq_queue *queue, uint64_t oldest)
{
    const struct mpq_control *control = queue->control;
    uint32_t kept = count_kept(queue, oldest);
    uint64_t live = MPQ_POSITION_GEN(mpq_tail_read(control).position) + 2 - oldest;
    return kept < mpq_load(control->keep_segments) && kept < 64 &&
           live + kept <= mpq_load(control->max_segments) && !queue->weak_lock;
}

/* Unlinks a segment file and frees its disk blocks. Unlinking alone would not free them while an
 * idle handle has the file mapped. Returns 0, or -1 with errno set. */
static int delete_file(struct mpq_queue *queue, const char *name)
{
    mpq_io *io = queue->io;
    const int fd = queue->weak_lock ? -1 : io->open(io, mpq_dir_fd(queue), name, O_RDWR, 0);
    const int rc = io->unlink(io, mpq_dir_fd(queue), name), failed = errno;
    struct stat now;
    /* Release the blocks only if nothing needs the contents: the file has no other hard link, and
     * no zero-copy view or running backup has locked MPQ_BYTE_VIEWS. Keep the segment header, in
     * case a power cut undoes the unlink. */
    if (rc == 0 && fd >= 0 && io->fstat(io, fd, &now) == 0 && now.st_nlink == 0 &&
        io->lock(io, fd, F_WRLCK, MPQ_BYTE_VIEWS, 1) == 0)
        mpq_release_blocks(io, fd, MPQ_SEGMENT_FIRST, (uint64_t)now.st_size);
    if (fd >= 0)
        io->close(io, fd);
    errno = failed;
    return rc;
}

static bool free_segment(struct mpq_queue *queue, uint64_t generation, bool *kept)
{
    struct mpq_control *control = queue->control;
    struct mpq_ring_entry *entry = mpq_ring_at(queue, generation);
    const uint64_t bytes = mpq_load(entry->bytes);
    const bool known = mpq_load(entry->generation) == generation;
    *kept = known && bytes == queue->segment_size && may_keep(queue, generation);
    if (*kept) {
        atomic_store(&entry->state, MPQ_STATE(0, MPQ_RING_KEPT));
        return true;
    }
    char name[MPQ_NAME_MAX];
    mpq_segment_name(generation, name);
    if (delete_file(queue, name) != 0 && errno != ENOENT &&
        (errno != EISDIR || !mpq_segment_quarantine(queue, generation)))
        return false;
    if (known) {
        /* A size of 0 tells mpq_segments_evict_freed() that the file was deleted. */
        mpq_store(entry->bytes, 0);
        atomic_store(&entry->state, MPQ_STATE(0, MPQ_RING_EMPTY));
    }
    atomic_fetch_add_explicit(&control->segments_removed, 1, memory_order_relaxed);
    return true;
}

/* Unlinks a freed segment's name a second time. A stalled producer may create a file with that name
 * after the first unlink but before oldest_generation advances. Either that producer sees the new
 * oldest_generation and removes its file (log/segment.c), or this call removes the file. */
static void unlink_again(struct mpq_queue *queue, uint64_t generation)
{
    char name[MPQ_NAME_MAX];
    mpq_segment_name(generation, name);
    (void)queue->io->unlink(queue->io, mpq_dir_fd(queue), name);
}

/* Returns true if the `retain` option requires a settled segment to be kept for longer. The
 * retention period starts at the first call for that segment, and ends early if producers need the
 * space. */
static bool retained(struct mpq_queue *queue, uint64_t generation)
{
    struct mpq_control *control = queue->control;
    const uint64_t retain = mpq_load(control->retain_ns);
    if (retain == 0 || mpq_load(control->space_waiting) != 0)
        return false;
    const uint64_t tail = MPQ_POSITION_GEN(mpq_tail_read(control).position);
    if (tail + 3 - generation >= mpq_load(control->max_segments))
        return false;
    struct mpq_ring_entry *entry = mpq_ring_at(queue, generation);
    const uint64_t now = queue->io->wall_ns(queue->io);
    if (mpq_load(entry->freed_at) == 0)
        mpq_store(entry->freed_at, now);
    return now - mpq_load(entry->freed_at) < retain;
}

static void reclaim_segments(struct mpq_consumer *consumer)
{
    struct mpq_queue *queue = consumer->queue;
    struct mpq_control *control = queue->control;
    /* A closed consumer must not free segments, because another process may be the consumer now. */
    if (consumer->cursor_file.number < 0)
        return;
    uint64_t durable =
        mpq_min64(consumer->slot_floor_position[0], consumer->slot_floor_position[1]);
    uint64_t oldest = mpq_load(control->oldest_generation);
    bool freed_any = false;
    struct mpq_error error;
    while (oldest < MPQ_POSITION_GEN(durable) && !retained(queue, oldest)) {
        bool kept;
        /* Save the deduplication keys before deleting the frames that contain them. */
        if (!(freed_any || mpq_dedup_save(queue, &error) == MPQ_OK) ||
            !free_segment(queue, oldest, &kept)) {
            mpq_store(control->unreclaimed, MPQ_POSITION_GEN(durable) - oldest);
            break;
        }
        oldest++;
        atomic_store(&control->oldest_generation, oldest);
        if (!kept)
            unlink_again(queue, oldest - 1);
        mpq_store(control->unreclaimed, 0);
        freed_any = true;
    }
    mpq_guarded_lock(queue);
    mpq_segments_evict_freed(queue);
    mpq_guarded_unlock(queue);
    mpq_mutex_lock(&consumer->mutex);
    consumer->reclaimed = mpq_max64(consumer->reclaimed, MPQ_POSITION_GEN(durable));
    mpq_mutex_unlock(&consumer->mutex);
    if (freed_any)
        mpq_wake(queue, &control->space_event, &control->space_waiting);
}

void mpq_reclaim(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_UNLOCKED(&consumer->mutex);
    struct mpq_queue *queue = consumer->queue;
    if (mpq_load(queue->control->poison_errno) != 0 || mpq_check_control(queue, NULL) != MPQ_OK)
        return;
    pthread_mutex_lock(&consumer->cursor_mutex);
    struct mpq_guard guard;
    mpq_guard_init(&guard);
    if (sigsetjmp(guard.jump, 0) != 0) {
        (void)mpq_guard_recover(&guard, queue, NULL);
    } else {
        MPQ_GUARD_ARM(&guard);
        reclaim_segments(consumer);
        MPQ_GUARD_DISARM(&guard);
    }
    pthread_mutex_unlock(&consumer->cursor_mutex);
}
