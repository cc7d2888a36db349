/* generations.h - List the segment files in the directory and remove obsolete ones. */
#ifndef MPQ_RECOVERY_GENERATIONS_H
#define MPQ_RECOVERY_GENERATIONS_H

#include "include/mpq.h"
#include "base/io.h"

struct mpq_generations { /* generation numbers of the segment files, in ascending order */
    uint64_t *list;
    uint32_t count, capacity;
    bool failed;
    const struct mpq_io *io;
};

mpq_status mpq_generations_list(struct mpq_queue *queue, struct mpq_generations *found,
                                struct mpq_error *error);

/* Removes the segment files below `oldest`, except for up to keep_segments kept for reuse. */
void mpq_sweep_segments(struct mpq_queue *queue, const struct mpq_generations *found,
                        uint64_t oldest);

#endif
