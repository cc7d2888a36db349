/* watermark.c - Record in the segments how far the queue has been flushed.
 *
 * After a reboot, a bad checksum below the durable watermark is corruption, and one item is lost.
 * Above the watermark it may be a torn write, which invalidates its whole batch. Recovery therefore
 * needs a recent watermark even if no consumer has written the cursor.
 *
 * I1. A record is stored only after the flush that it describes has completed, so it is correct no
 *     matter when it reaches the disk.
 * I2. A flush does not sync its record. Kernel writeback or closing the handle makes it durable.
 * I3. A missing, stale or invalid record only means that less data is known to be flushed. */
#include "log/watermark.h"

#include <errno.h>
#include <string.h>

#include "shm/control.h"
#include "shm/handle.h"
#include "log/segment.h"

static const uint32_t places[2] = {MPQ_SEGMENT_WATERMARK_A, MPQ_SEGMENT_WATERMARK_B};

static uint64_t record_hash(const struct mpq_queue *queue, const struct mpq_watermark *record)
{
    return mpq_xxh64(record, offsetof(struct mpq_watermark, hash), queue->hash_seed);
}

struct mpq_watermark mpq_watermark_read(const struct mpq_queue *queue,
                                        const struct mpq_segment *segment)
{
    struct mpq_watermark best = {0}, record;
    for (int i = 0; i < 2; i++) {
        memcpy(&record, segment->base + places[i], sizeof record);
        /* A reused file still contains the record of its previous generation. */
        if (record.hash == record_hash(queue, &record) &&
            MPQ_POSITION_GEN(record.position) == segment->generation &&
            record.position > best.position)
            best = record;
    }
    return best;
}

/* Builds a watermark record from the counters in the control file, or returns zeros if they are
 * invalid. The counters have no checksum, so they are checked against the tail, which has one. */
static struct mpq_watermark current(const struct mpq_queue *queue)
{
    struct mpq_control *control = queue->control;
    struct mpq_watermark record = {.position = atomic_load(&control->durable_position),
                                   .items = atomic_load(&control->durable_items),
                                   .epoch = control->epoch};
    struct mpq_tail_snapshot tail;
    if (!mpq_tail_read_verified(control, &tail) || record.position > tail.position)
        return (struct mpq_watermark){0};
    record.items = mpq_min64(record.items, tail.items);
    record.hash = record_hash(queue, &record);
    return record;
}

static void store(struct mpq_segment *segment, const struct mpq_watermark *record)
{
    uint64_t words[sizeof *record / 8];
    memcpy(words, record, sizeof words);
    for (int i = 0; i < 2; i++)
        for (size_t k = 0; k < sizeof words / sizeof *words; k++)
            atomic_store((_Atomic uint64_t *)(void *)(segment->base + places[i]) + k, words[k]);
}

int mpq_watermark_write(struct mpq_queue *queue, bool sync)
{
    struct mpq_watermark record = current(queue);
    const uint64_t generation = MPQ_POSITION_GEN(record.position);
    if (MPQ_POSITION_OFF(record.position) < MPQ_SEGMENT_FIRST ||
        generation < mpq_load(queue->control->oldest_generation))
        return 0;
    struct mpq_segment *segment = mpq_segment_acquire(queue, generation, NULL);
    if (segment == NULL)
        return 0; /* The record is optional, so this is not an error (see I3). */
    /* Writers take no lock, so this store may overwrite a newer record from another process. To
     * correct that, read the watermark again after storing, and repeat the store if it has
     * changed. */
    uint64_t stored;
    do {
        store(segment, &record);
        stored = record.hash;
        record = current(queue);
    } while (record.hash != stored && MPQ_POSITION_GEN(record.position) == generation);
    const int failed =
        sync && queue->io->msync(queue->io, segment->base, MPQ_SEGMENT_FIRST) != 0 ? errno : 0;
    mpq_segment_release(segment);
    return failed;
}
