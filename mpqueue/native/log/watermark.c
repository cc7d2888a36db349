/* watermark.c - Record in the segments how far the queue has been flushed.
 *
 * The durable watermark is the position up to which the queue has been flushed. After a reboot,
 * recovery uses it to interpret a bad checksum. Below the watermark, the cause is corruption, and
 * only that item is lost. Above it, the cause may be a torn write, so the item's whole batch is
 * discarded. The cursor file also stores the watermark, but only a consumer updates that copy.
 *
 * I1. A watermark record is stored only after the flush that it describes has completed. The kernel
 *     can therefore write the record to disk at any time, and it never overstates what was flushed.
 * I2. A flush does not sync its record. Kernel writeback or closing the handle makes it durable.
 * I3. A missing, stale or invalid record only means that less data is known to be flushed. */
#include "log/watermark.h"

#include <errno.h>
#include <string.h>

#include "shm/control.h"
#include "shm/handle.h"
#include "log/segment.h"

static const uint32_t places[2] = {MPQ_SEGMENT_WATERMARK_A, MPQ_SEGMENT_WATERMARK_B};

static uint64_t watermark_hash(const struct mpq_queue *queue, const struct mpq_watermark *watermark)
{
    return mpq_xxh64(watermark, offsetof(struct mpq_watermark, hash), queue->hash_seed);
}

struct mpq_watermark mpq_watermark_read(const struct mpq_queue *queue,
                                        const struct mpq_segment *segment)
{
    struct mpq_watermark best = {}, watermark;
    for (int i = 0; i < 2; i++) {
        memcpy(&watermark, segment->base + places[i], sizeof watermark);
        /* Check the generation too, because a reused file still contains the watermark record from
         * its previous use. */
        if (watermark.hash == watermark_hash(queue, &watermark) &&
            MPQ_POSITION_GEN(watermark.position) == segment->generation &&
            watermark.position > best.position)
            best = watermark;
    }
    return best;
}

/* Returns the durable watermark from the control file. The watermark has no checksum there, so it
 * is checked against the tail, which has one. Returns zeros if the tail is corrupt or the watermark
 * is beyond the tail. */
static struct mpq_watermark current(const struct mpq_queue *queue)
{
    struct mpq_control *control = queue->control;
    struct mpq_watermark watermark = {.position = atomic_load(&control->durable_position),
                                      .items = atomic_load(&control->durable_items),
                                      .epoch = control->epoch};
    struct mpq_tail_snapshot tail;
    if (!mpq_tail_read_verified(control, &tail) || watermark.position > tail.position)
        return (struct mpq_watermark){};
    watermark.items = mpq_min64(watermark.items, tail.items);
    watermark.hash = watermark_hash(queue, &watermark);
    return watermark;
}

static void store(struct mpq_segment *segment, const struct mpq_watermark *watermark)
{
    uint64_t words[sizeof *watermark / 8];
    memcpy(words, watermark, sizeof words);
    for (int i = 0; i < 2; i++)
        for (size_t k = 0; k < sizeof words / sizeof *words; k++)
            atomic_store((_Atomic uint64_t *)(void *)(segment->base + places[i]) + k, words[k]);
}

int mpq_watermark_write(struct mpq_queue *queue, bool sync)
{
    struct mpq_watermark watermark = current(queue);
    const uint64_t generation = MPQ_POSITION_GEN(watermark.position);
    if (MPQ_POSITION_OFF(watermark.position) < MPQ_SEGMENT_FIRST ||
        generation < mpq_load(queue->control->oldest_generation))
        return 0;
    struct mpq_segment *segment = mpq_segment_acquire(queue, generation, nullptr);
    if (segment == nullptr)
        /* Recovery works without the watermark record, so this is not an error (see I3). */
        return 0;
    /* Writers take no lock, so this store may overwrite a newer record from another process. To
     * correct that, read the control file's watermark again after storing, and repeat the store if
     * the watermark has changed. */
    uint64_t stored;
    do {
        store(segment, &watermark);
        stored = watermark.hash;
        watermark = current(queue);
    } while (watermark.hash != stored && MPQ_POSITION_GEN(watermark.position) == generation);
    const int failed =
        sync && queue->io->msync(queue->io, segment->base, MPQ_SEGMENT_FIRST) != 0 ? errno : 0;
    mpq_segment_release(segment);
    return failed;
}
