/* view.c - Zero-copy views of items.
 *
 * A view uses a second mapping of its segment, created from an open file description that holds a
 * shared lock on MPQ_BYTE_VIEWS. The mapping keeps the lock for as long as a view exists in this
 * process or a forked child.
 *
 * I1. A segment file is never reused while it has views. Reuse requires an exclusive lock on
 *     MPQ_BYTE_VIEWS. If that lock is unavailable, the file is unlinked instead, and the views stay
 *     valid.
 * I2. A view keeps the disk blocks of its whole segment from being freed (see trim.c). If unacked
 *     items already keep many segments on disk, no further segment is mapped for views, and bodies
 *     are copied instead.
 * I3. Bodies are always copied if a mapping cannot keep a lock, as on overlayfs (see
 *     shm/file_lock.c), because nothing would then protect a view. */
#include <fcntl.h>

#include "shm/control.h"
#include "shm/handle.h"
#include "log/segment.h"
#include "ack/inflight.h"

/* Returns true if bodies in segment `generation` should be copied instead of viewed (see I2). Both
 * of these conditions must hold:
 * - Unacked items may be keeping earlier segments on disk.
 * - The disk is nearly full, or the earlier segments use at least a quarter of max_segments. */
static bool space_is_short(const struct mpq_consumer *consumer, uint64_t generation)
{
    const struct mpq_control *control = consumer->queue->control;
    if (consumer->held.active == 0 &&
        MPQ_POSITION_GEN(consumer->record.window_position) >= generation)
        return false;
    const uint64_t in_ring =
        generation - mpq_min64(generation, mpq_load(control->oldest_generation));
    return consumer->held.disk_short ||
           4 * (mpq_load(control->held_segments) + in_ring) >= mpq_load(control->max_segments) - 1;
}

struct mpq_segment *mpq_item_view(struct mpq_consumer *consumer, const struct mpq_item *item,
                                  const uint8_t **body)
{
    struct mpq_queue *queue = consumer->queue;
    mpq_io *io = queue->io;
    if (queue->weak_lock)
        return nullptr;
    struct mpq_segment *view = nullptr;
    bool local = mpq_consumer_lock_if_local(consumer);
    if (local && consumer->view != nullptr &&
        consumer->view->generation == item->segment->generation) {
        view = consumer->view;
        mpq_segment_retain(view);
    } else if (local && space_is_short(consumer, item->segment->generation)) {
        struct mpq_segment *cached = consumer->view;
        consumer->view = nullptr;
        mpq_consumer_unlock_if_local(consumer, local);
        mpq_segment_release(cached);
        return nullptr;
    }
    mpq_consumer_unlock_if_local(consumer, local);
    if (view == nullptr) {
        char name[MPQ_NAME_MAX];
        mpq_segment_name(item->segment->generation, name);
        view = io->alloc(io, sizeof *view);
        int fd = io->open(io, mpq_dir_fd(queue), name, O_RDONLY, 0);
        if (view == nullptr || fd < 0 || io->lock(io, fd, F_RDLCK, MPQ_BYTE_VIEWS, 1) != 0 ||
            (view->base = io->map(io, fd, item->segment->bytes, false)) == nullptr) {
            if (fd >= 0)
                io->close(io, fd);
            io->free(io, view);
            return nullptr;
        }
        io->close(io, fd);
        view->io = io;
        view->generation = item->segment->generation;
        view->bytes = item->segment->bytes;
        struct mpq_segment *previous = nullptr;
        local = mpq_consumer_lock_if_local(consumer);
        /* The caller gets one reference to the mapping, and the consumer caches a second one. The
         * consumer caches none if `local` is false, which means that this process is a forked child
         * or that the queue handle is closed. */
        mpq_store(view->references, local ? 2 : 1);
        if (local) {
            previous = consumer->view;
            consumer->view = view;
        }
        mpq_consumer_unlock_if_local(consumer, local);
        mpq_segment_release(previous);
    }
    *body = view->base + (item->body - item->segment->base);
    return view;
}

bool mpq_item_intact(struct mpq_consumer *consumer, const struct mpq_item *item, uint32_t count)
{
    /* Memory ordering (reuse): the caller's reads of the body must complete before
     * oldest_generation is loaded. This fence pairs with the store in advance_ring(). A producer
     * reuses a segment file only after that store, so the body was intact if oldest_generation has
     * not passed its segment. */
    atomic_thread_fence(memory_order_acquire);
    const uint64_t generation = item->segment->generation;
    if (MPQ_LIKELY(mpq_load(consumer->queue->control->oldest_generation) <= generation))
        return true;
    /* The segment is old enough to have been freed in whole or in part, so the body is certain to
     * be intact only if the item is still unresolved. */
    const bool local = mpq_consumer_lock_if_local(consumer);
    bool intact = true;
    for (uint32_t i = 0; i < count && intact; i++) {
        const struct mpq_entry *entry = mpq_held_find(consumer, item->seq + i);
        intact = entry != nullptr && entry->state != MPQ_ENTRY_RESOLVED;
    }
    mpq_consumer_unlock_if_local(consumer, local);
    return intact;
}

mpq_status mpq_check_item_resolved(struct mpq_consumer *consumer, struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    mpq_status status = mpq_check_control(queue, error);
    /* A segment is freed only after the window start has passed it. If oldest_generation is beyond
     * the segment of the window start, the control file must have been overwritten. */
    const bool local = mpq_consumer_lock_if_local(consumer);
    const uint64_t window_start = MPQ_POSITION_GEN(consumer->record.window_position);
    mpq_consumer_unlock_if_local(consumer, local);
    if (status == MPQ_OK && mpq_load(queue->control->oldest_generation) > window_start)
        status = mpq_fail_overwritten(queue, error);
    return status;
}
