/* segment_sweep.c - Remove the segment files that the queue no longer needs.
 *
 * The ring is the series of consecutive segments from the oldest one that the consumer still needs
 * to the tail. A held item is an item that the ack window has moved past but that may still be
 * delivered. Its segment stays on disk even if it is older than the ring.
 *
 * I1. A segment is removed or set aside for reuse only if it is older than `oldest`, the start of
 *     the ring, and has no held items. */
#include "recovery/segment_sweep.h"

#include "shm/handle.h"
#include "log/segment.h"
#include "log/quarantine.h"

void mpq_sweep_segments(struct mpq_queue *queue, const struct mpq_generations *found,
                        const struct mpq_generations *held, uint64_t oldest, uint32_t keep)
{
    for (uint32_t i = found->count; i-- > 0;) {
        const uint64_t generation = found->list[i];
        if (generation >= oldest || mpq_generations_contain(held, generation))
            continue;
        char name[MPQ_NAME_MAX];
        mpq_segment_name(generation, name);
        struct stat now;
        if (keep > 0 && oldest - generation <= MPQ_KEPT_RANGE &&
            queue->io->stat(queue->io, mpq_dir_fd(queue), name, &now) == 0 &&
            (uint64_t)now.st_size == queue->segment_size) {
            struct mpq_ring_entry *entry = mpq_ring_at(queue, generation);
            mpq_store(entry->generation, generation);
            mpq_store(entry->bytes, queue->segment_size);
            atomic_store(&entry->state, MPQ_STATE(0, MPQ_RING_KEPT));
            keep--;
        } else if (queue->io->unlink(queue->io, mpq_dir_fd(queue), name) != 0) {
            (void)mpq_segment_quarantine(queue, generation);
        }
    }
}

uint64_t mpq_detached_file_bytes(struct mpq_queue *queue, uint64_t generation)
{
    char name[MPQ_NAME_MAX];
    mpq_segment_name(generation, name);
    struct stat now;
    uint64_t bytes = mpq_segment_trimmed_bytes(queue, generation);
    if (bytes == 0 && queue->io->stat(queue->io, mpq_dir_fd(queue), name, &now) == 0)
        bytes = (uint64_t)now.st_size;
    return mpq_detached_bytes(queue, bytes);
}

void mpq_count_detached(struct mpq_queue *queue, const struct mpq_generations *held,
                        uint64_t oldest)
{
    uint64_t bytes = 0;
    for (uint32_t i = 0; i < held->count && held->list[i] < oldest; i++)
        bytes += mpq_detached_file_bytes(queue, held->list[i]);
    mpq_detached_publish(queue, bytes);
}
