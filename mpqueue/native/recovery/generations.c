/* generations.c - List the segment files in the directory and remove obsolete ones.
 *
 * I1. mpq_sweep_segments() touches only segments older than the oldest generation in use. */
#include "recovery/generations.h"

#include <stdlib.h>
#include <string.h>

#include "base/array.h"
#include "base/error.h"
#include "shm/handle.h"
#include "log/segment.h"
#include "log/segment_check.h"

static int collect(void *argument, const char *name)
{
    struct mpq_generations *found = argument;
    uint64_t generation;
    if (!mpq_segment_parse_name(name, &generation))
        return 0;
    if (found->count == found->capacity &&
        !mpq_array_grow(found->io, &found->list, found->count, &found->capacity)) {
        found->failed = true;
        return 1;
    }
    found->list[found->count++] = generation;
    return 0;
}

static int ascending(const void *left, const void *right)
{
    uint64_t a = *(const uint64_t *)left, b = *(const uint64_t *)right;
    return a < b ? -1 : a > b;
}

mpq_status mpq_generations_list(struct mpq_queue *queue, struct mpq_generations *found,
                                struct mpq_error *error)
{
    memset(found, 0, sizeof *found);
    found->io = queue->io;
    int rc = queue->io->list(queue->io, mpq_dir_fd(queue), collect, found);
    if (found->failed)
        return mpq_fail(error, MPQ_MEMORY, "%s: out of memory", queue->path);
    if (rc != 0)
        return mpq_fail_errno(error, "%s: cannot list the directory", queue->path);
    if (found->count > 1)
        qsort(found->list, found->count, sizeof *found->list, ascending);
    return MPQ_OK;
}

void mpq_sweep_segments(struct mpq_queue *queue, const struct mpq_generations *found,
                        uint64_t oldest)
{
    uint32_t keep = mpq_load(queue->control->keep_segments);
    for (uint32_t i = found->count; i-- > 0;) {
        const uint64_t generation = found->list[i];
        if (generation >= oldest)
            continue;
        char name[MPQ_NAME_MAX];
        mpq_segment_name(generation, name);
        struct stat now;
        if (keep > 0 && oldest - generation <= 64 &&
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
