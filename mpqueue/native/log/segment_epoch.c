/* segment_epoch.c - Infer the epoch of a segment whose roll record is corrupt.
 *
 * The epoch increases with every rebuild of the control file, and is part of each item's ID. A
 * segment stores the epoch of its items in its roll record.
 *
 * I1. An inferred epoch does not exceed the epoch of any later segment that can be read. */
#include "log/segment_epoch.h"

#include <errno.h>

#include "base/error.h"
#include "shm/handle.h"
#include "log/generations.h"

mpq_status mpq_segment_infer_epoch(struct mpq_queue *queue, uint64_t generation, uint64_t newest,
                                   uint64_t *epoch, struct mpq_error *error)
{
    struct mpq_roll roll;
    struct mpq_generations found;
    bool valid = false;
    mpq_status status = mpq_generations_list(queue, &found, error);
    for (uint32_t i = 0; status == MPQ_OK && i < found.count && !valid; i++) {
        errno = 0;
        valid = found.list[i] > generation && mpq_roll_read_file(queue, found.list[i], &roll);
        /* Fail after an error that may be transient. EIO is an exception: it means that this later
         * segment is truncated or unreadable too, so go on to the next one. */
        if (!valid && errno != 0 && errno != EIO && mpq_errno_is_inconclusive(errno))
            status = mpq_fail_errno(error, "%s: cannot read the header of segment %llu",
                                    queue->path, (unsigned long long)found.list[i]);
    }
    queue->io->free(queue->io, found.list);
    if (status == MPQ_OK)
        *epoch = valid ? roll.epoch : newest;
    return status;
}

mpq_status mpq_segment_load_epoch(struct mpq_queue *queue, struct mpq_segment *segment,
                                  struct mpq_error *error)
{
    struct mpq_roll roll;
    if (segment->epoch != 0)
        return MPQ_OK;
    if (!mpq_roll_read(queue, segment, &roll))
        return mpq_segment_infer_epoch(queue, segment->generation, queue->control->epoch,
                                       &segment->epoch, error);
    segment->epoch = roll.epoch;
    return MPQ_OK;
}
