/* disk_usage.c - Measure the size of a queue's files by listing its directory.
 *
 * Adding up the segments that the control file lists is not sufficient, because a process that dies
 * while preparing a segment leaves an unlisted file. corrupt/, dead/, the forwarder's state and
 * unrelated files are not counted.
 *
 * I1. The measurement only reads the directory. It changes neither files nor shared memory. */
#include "log/disk_usage.h"

#include <errno.h>

#include "base/names.h"
#include "shm/handle.h"
#include "log/segment.h"

struct sum {
    struct mpq_queue *queue;
    int dirfd;
    uint64_t bytes;
    bool failed;
};

static int add_file(void *argument, const char *name)
{
    struct sum *sum = argument;
    struct stat now;
    const enum mpq_name_kind kind = mpq_name_kind(name);
    if (kind == MPQ_NAME_FOREIGN || kind == MPQ_NAME_FORWARD)
        return 0;
    if (sum->queue->io->stat(sum->queue->io, sum->dirfd, name, &now) != 0) {
        sum->failed |= errno != ENOENT;
        return 0;
    }
    /* A new segment briefly has both its temporary and its final name. Count it only once. */
    const bool duplicate = now.st_nlink > 1 && kind == MPQ_NAME_NEW_SEGMENT;
    /* Count only a segment's allocated blocks, because trimming may have freed the blocks of
     * resolved items. */
    uint64_t generation;
    const uint64_t limit =
        mpq_segment_parse_name(name, &generation) ? (uint64_t)now.st_blocks * 512 : UINT64_MAX;
    if (S_ISREG(now.st_mode) && !duplicate)
        sum->bytes += mpq_min64((uint64_t)now.st_size, limit);
    return 0;
}

uint64_t mpq_disk_bytes(struct mpq_queue *queue)
{
    struct sum sum = {.queue = queue, .dirfd = mpq_dir_fd(queue)};
    const int rc = queue->io->list(queue->io, sum.dirfd, add_file, &sum);
    return rc == 0 && !sum.failed ? sum.bytes : 0;
}
