/* rebuild_dedup.c - Rebuild the deduplication table from the `keys` file and the surviving frames.
 * The invariants are listed in producer/dedup_file.c. */
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>

#include "base/error.h"
#include "shm/handle.h"
#include "log/frame.h"
#include "producer/dedup.h"
#include "producer/dedup_file.h"
#include "recovery/generations.h"
#include "recovery/rebuild.h"

struct known {
    uint64_t hash[2], seq;
};

struct shelf {
    struct known *list;
    uint64_t count, room;
    uint64_t damaged;
};

static int by_seq(const void *left, const void *right)
{
    const struct known *a = left, *b = right;
    return (a->seq > b->seq) - (a->seq < b->seq);
}

/* Ascending; the newest `window`, each seq once. */
static void trim(struct shelf *shelf, uint64_t window)
{
    uint64_t kept = 0;
    if (shelf->count == 0)
        return;
    qsort(shelf->list, shelf->count, sizeof *shelf->list, by_seq);
    for (uint64_t i = 1; i < shelf->count; i++)
        if (shelf->list[i].seq != shelf->list[kept].seq)
            shelf->list[++kept] = shelf->list[i];
    shelf->count = kept + 1;
    if (shelf->count > window) {
        memmove(shelf->list, shelf->list + (shelf->count - window), window * sizeof *shelf->list);
        shelf->count = window;
    }
}

static void remember(struct mpq_rebuild_state *r, struct shelf *shelf, const struct known *known)
{
    if (shelf->count == shelf->room)
        trim(shelf, r->queue->initial_options.key_window);
    shelf->list[shelf->count++] = *known;
}

static mpq_status read_file(struct mpq_rebuild_state *r, struct shelf *shelf,
                            const struct mpq_generations *found, struct mpq_error *error)
{
    struct mpq_queue *queue = r->queue;
    mpq_io *io = queue->io;
    const uint64_t slots = MPQ_DEDUP_SLOTS(queue->initial_options.key_window);
    const int fd = io->open(io, mpq_dir_fd(queue), "keys", O_RDWR, 0);
    if (fd < 0 && errno != ENOENT)
        return mpq_fail_errno(error, "%s: cannot open the file of keys", queue->path);
    if (fd < 0) {
        shelf->damaged += found->count != 0; /* else it is being made */
        return MPQ_OK;
    }
    struct stat now;
    mpq_status status = MPQ_OK;
    if (io->fstat(io, fd, &now) != 0)
        status = mpq_fail_errno(error, "%s: cannot look at the file of keys", queue->path);
    const uint64_t whole =
        status == MPQ_OK ? mpq_min64((uint64_t)now.st_size / sizeof(struct mpq_dedup_record), slots)
                         : 0;
    shelf->damaged += status == MPQ_OK && whole != slots;
    struct mpq_dedup_record chunk[MPQ_DEDUP_CHUNK];
    for (uint64_t slot = 0; slot < whole && status == MPQ_OK; slot += MPQ_DEDUP_CHUNK) {
        const uint64_t count = mpq_min64(MPQ_DEDUP_CHUNK, whole - slot);
        if (mpq_io_read(io, fd, chunk, count * sizeof *chunk, slot * sizeof *chunk) != 0)
            status = mpq_fail_errno(error, "%s: cannot read the file of keys", queue->path);
        for (uint64_t i = 0; i < count && status == MPQ_OK; i++) {
            static const struct mpq_dedup_record none;
            if (memcmp(&chunk[i], &none, sizeof none) == 0)
                continue;
            if (chunk[i].check != mpq_dedup_record_checksum(queue, &chunk[i], slot + i))
                shelf->damaged++;
            else if (chunk[i].seq < r->floor)
                remember(r, shelf,
                         &(struct known){{chunk[i].hash[0], chunk[i].hash[1]}, chunk[i].seq});
        }
    }
    io->close(io, fd);
    return status;
}

/* A copy of an item keeps the seq that its first put returned, which is a lower one. */
static uint64_t first_seq(const struct mpq_queue *queue, const uint8_t *ext, size_t ext_length,
                          uint64_t seq)
{
    size_t length;
    const uint8_t *origin = mpq_extension_find(ext, ext_length, MPQ_EXT_ORIGIN, &length);
    uint64_t epoch, first = seq;
    if (origin != NULL && length == 32) {
        memcpy(&epoch, origin + 16, sizeof epoch);
        if (memcmp(origin, mpq_item_uuid(queue, epoch), 16) == 0)
            memcpy(&first, origin + 24, sizeof first);
    }
    return first < seq ? first : seq;
}

/* The walk before has made every item READY, and what is none something else. */
static void read_frames(struct mpq_rebuild_state *r, struct mpq_segment *segment,
                        struct shelf *shelf)
{
    struct mpq_queue *queue = r->queue;
    uint64_t offset = MPQ_SEGMENT_FIRST, min_seq = 0;
    for (;;) {
        struct mpq_frame_info seen;
        enum mpq_frame_result sight = mpq_frame_read(queue, segment, offset, min_seq, &seen);
        if (sight == MPQ_FRAME_CORRUPT) {
            offset = mpq_frame_scan(queue, segment, offset + MPQ_FRAME_ALIGN, UINT64_MAX, min_seq,
                                    false, &seen);
            sight = offset == 0 ? MPQ_FRAME_END : MPQ_FRAME_VALID;
        }
        if (sight == MPQ_FRAME_END)
            return;
        const uint8_t *ext = segment->base + offset + MPQ_FRAME_HEADER;
        const size_t ext_length = seen.header.ext_length;
        size_t length;
        const uint8_t *key = seen.code == MPQ_READY
                                 ? mpq_extension_find(ext, ext_length, MPQ_EXT_KEY, &length)
                                 : NULL;
        if (key != NULL && mpq_body_is_valid(queue, segment, offset, &seen.header)) {
            struct known known = {.seq = first_seq(queue, ext, ext_length, seen.header.seq)};
            mpq_dedup_hash(queue, key, length, known.hash);
            remember(r, shelf, &known);
        }
        min_seq = seen.header.seq + (seen.code != MPQ_PAD);
        offset += seen.extent;
    }
}

static mpq_status gather(struct mpq_rebuild_state *r, struct shelf *shelf,
                         const struct mpq_generations *found, struct mpq_error *error)
{
    const uint64_t last = mpq_max64(r->last, MPQ_POSITION_GEN(r->floor_position));
    mpq_status status = read_file(r, shelf, found, error);
    for (uint32_t i = 0; i < found->count && found->list[i] <= last && status == MPQ_OK; i++) {
        struct mpq_segment *segment = mpq_rebuild_map(r, found->list[i], &status, error);
        if (segment == NULL)
            continue;
        read_frames(r, segment, shelf);
        mpq_segment_release(segment);
    }
    trim(shelf, r->queue->initial_options.key_window);
    return status;
}

mpq_status mpq_rebuild_dedup(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                             struct mpq_error *error)
{
    struct mpq_queue *queue = r->queue;
    struct shelf shelf = {.room = 2 * MPQ_DEDUP_SLOTS(queue->initial_options.key_window)};
    shelf.list = queue->io->alloc(queue->io, shelf.room * sizeof *shelf.list);
    if (shelf.list == NULL)
        return mpq_fail(error, MPQ_MEMORY, "%s: out of memory", queue->path);
    mpq_status status = gather(r, &shelf, found, error);
    for (uint64_t i = 0; i < shelf.count && status == MPQ_OK; i++)
        mpq_dedup_append(queue, shelf.list[i].hash, shelf.list[i].seq, MPQ_DEDUP_DURABLE);
    queue->io->free(queue->io, shelf.list);
    if (status != MPQ_OK)
        return status;
    mpq_store(queue->dedup->corrupt, shelf.damaged);
    const uint64_t end = mpq_dedup_end_below(queue, 1, r->floor);
    status = mpq_dedup_write_file(queue, 1, end, error);
    if (status == MPQ_OK && queue->io->sync(queue->io, mpq_dir_fd(queue)) != 0)
        status = mpq_fail_errno(error, "%s: cannot sync the directory", queue->path);
    mpq_store(queue->dedup->saved, end - 1);
    return status;
}
