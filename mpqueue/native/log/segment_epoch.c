/* segment_epoch.c - Infer the epoch of a segment whose roll record is corrupt.
 *
 * The epoch increases with every rebuild of the control file, and is part of each item's ID. A
 * segment stores the epoch of its items in its roll record.
 *
 * I1. An inferred epoch does not exceed the epoch of any later segment that can be read. */
#include "log/segment_epoch.h"

#include "shm/handle.h"
#include "log/generations.h"

uint64_t mpq_segment_infer_epoch(struct mpq_queue *queue, uint64_t generation, uint64_t newest)
{
    struct mpq_roll roll;
    struct mpq_generations found;
    bool valid = false;
    if (mpq_generations_list(queue, &found, NULL) == MPQ_OK)
        for (uint32_t i = 0; i < found.count && !valid; i++)
            valid = found.list[i] > generation && mpq_roll_read_file(queue, found.list[i], &roll);
    queue->io->free(queue->io, found.list);
    return valid ? roll.epoch : newest;
}
