/* generations.c - List the segment files in the directory.
 *
 * I1. A list is in ascending order. */
#include "log/generations.h"

#include <stdlib.h>
#include <string.h>

#include "base/array.h"
#include "base/error.h"
#include "shm/handle.h"
#include "log/segment.h"

bool mpq_generations_add(struct mpq_generations *set, uint64_t generation)
{
    uint64_t *list =
        mpq_array_reserve(set->io, set->list, sizeof *list, set->count, &set->capacity);
    if (list == nullptr) {
        set->failed = true;
        return false;
    }
    set->list = list;
    set->list[set->count++] = generation;
    return true;
}

static int collect(void *argument, const char *name)
{
    uint64_t generation;
    return mpq_segment_parse_name(name, &generation) && !mpq_generations_add(argument, generation);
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
        return mpq_fail_alloc(error, queue->path);
    if (rc != 0)
        return mpq_fail_errno(error, "%s: cannot list the directory", queue->path);
    if (found->count > 1)
        qsort(found->list, found->count, sizeof *found->list, ascending);
    return MPQ_OK;
}

bool mpq_generations_contain(const struct mpq_generations *set, uint64_t generation)
{
    return set->count != 0 &&
           bsearch(&generation, set->list, set->count, sizeof *set->list, ascending) != nullptr;
}
