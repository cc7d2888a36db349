/* meta_snapshot.c - Keep the copies of `meta` in the newest segments up to date.
 *
 * A segment gets two snapshots of `meta` when it is prepared, and a repair restores a lost `meta`
 * from the newest segment. A quiet queue can use one segment for months, so the snapshots must be
 * updated when an encryption key is added.
 *
 * I1. An update changes only the snapshots. Only a repair reads them, and a repair cannot run while
 *     the queue is open.
 * I2. An update syncs the first snapshot (A) before it writes the second (B). If B lists the
 *     current encryption keys, A therefore lists them durably, and no update is needed. A repair
 *     tries A first. */
#include "log/meta_snapshot.h"

#include <errno.h>
#include <fcntl.h>
#include <string.h>

#include "base/checksum.h"
#include "shm/control.h"
#include "shm/failed_flush.h"
#include "shm/meta.h"
#include "log/generations.h"
#include "log/segment.h"

/* The number of segments whose copies of `meta` are updated: the segment at the tail, and the one
 * that may be prepared after it. */
#define REFRESHED 2u

static_assert(sizeof(struct mpq_meta_snapshot) == MPQ_META_SNAPSHOT_BYTES + 8, "no padding");

struct mpq_meta_snapshot mpq_meta_snapshot_of(const struct mpq_meta_slot *meta)
{
    struct mpq_meta_snapshot snapshot = {.hash = mpq_xxh64(meta, MPQ_META_SNAPSHOT_BYTES, 0)};
    memcpy(snapshot.bytes, meta, sizeof snapshot.bytes);
    return snapshot;
}

#define SNAPSHOT_A (MPQ_SEGMENT_HEADER_A + MPQ_META_SNAPSHOT_OFFSET)
#define SNAPSHOT_B (MPQ_SEGMENT_HEADER_B + MPQ_META_SNAPSHOT_OFFSET)
#define KEYS_START offsetof(struct mpq_meta_slot, encryption_key_count)

/* Returns true if two copies of `meta` have the same encryption fields, which come last. */
static bool same_keys(const struct mpq_meta_snapshot *left, const struct mpq_meta_snapshot *right)
{
    const size_t bytes = sizeof left->bytes - KEYS_START;
    return memcmp(left->bytes + KEYS_START, right->bytes + KEYS_START, bytes) == 0;
}

static mpq_status overwrite(struct mpq_queue *queue, uint64_t generation,
                            const struct mpq_meta_snapshot *snapshot, struct mpq_error *error)
{
    mpq_io *io = queue->io;
    char name[MPQ_NAME_MAX];
    mpq_segment_name(generation, name);
    const int fd = io->open(io, mpq_dir_fd(queue), name, O_RDWR, 0);
    if (fd < 0)
        return MPQ_OK;
    mpq_status status = MPQ_OK;
    struct stat now;
    struct mpq_meta_snapshot stored;
    if (io->fstat(io, fd, &now) == 0 && now.st_size >= MPQ_SEGMENT_FIRST &&
        (mpq_io_read(io, fd, &stored, sizeof stored, SNAPSHOT_B) != 0 ||
         !same_keys(&stored, snapshot)) &&
        mpq_io_write(io, fd, snapshot, sizeof *snapshot, SNAPSHOT_A) == 0) {
        if (io->datasync(io, fd) == 0) {
            (void)mpq_io_write(io, fd, snapshot, sizeof *snapshot, SNAPSHOT_B);
        } else {
            const int failed = errno;
            mpq_poison(queue, failed, MPQ_STAGE_SEGMENT);
            status = mpq_fail_flush(queue, name, failed, error);
        }
    }
    io->close(io, fd);
    return status;
}

mpq_status mpq_meta_snapshot_refresh(struct mpq_queue *queue, struct mpq_error *error)
{
    mpq_status status = MPQ_OK;
    struct mpq_generations found = {};
    struct mpq_meta_snapshot written = {};
    struct mpq_meta_slot meta;
    struct mpq_error ignored;
    const bool listed = mpq_generations_list(queue, &found, &ignored) == MPQ_OK;
    /* Another process may add a key and write newer snapshots, which this loop could then overwrite
     * with older ones. Read `meta` again after writing, and repeat if its keys have changed. */
    while (listed && status == MPQ_OK && mpq_meta_read(queue, &meta, &ignored) == MPQ_OK) {
        const struct mpq_meta_snapshot snapshot = mpq_meta_snapshot_of(&meta);
        if (same_keys(&snapshot, &written))
            break;
        for (uint64_t i = mpq_excess(found.count, REFRESHED); i < found.count && status == MPQ_OK;
             i++)
            status = overwrite(queue, found.list[i], &snapshot, error);
        written = snapshot;
    }
    queue->io->free(queue->io, found.list);
    return status;
}
