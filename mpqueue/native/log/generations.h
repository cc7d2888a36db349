/* generations.h - List the segment files in the directory. */
#ifndef MPQ_LOG_GENERATIONS_H
#define MPQ_LOG_GENERATIONS_H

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

/* Appends a generation, which must be higher than those already in the list. Returns false and sets
 * `failed` if memory runs out. */
bool mpq_generations_add(struct mpq_generations *set, uint64_t generation);
bool mpq_generations_contain(const struct mpq_generations *set, uint64_t generation);

#endif
