/* disk_usage.c - the bytes of the queue's own files, as the directory has them.
 *
 * Control does not know of all: a killed preparer leaves a file that no entry of the ring speaks of
 * until somebody takes over. corrupt/, dead/ and what is no file of the queue do not count. */
#include "log/disk_usage.h"

#include <errno.h>

#include "base/names.h"
#include "shm/handle.h"

struct sum {
    struct mpq_queue *queue;
    int dirfd;
    uint64_t bytes;
    bool failed;
};

static int add(void *argument, const char *name)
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
    /* A second name of a segment: between its link and the end of its preparing. */
    const bool again = now.st_nlink > 1 && kind == MPQ_NAME_NEW_SEGMENT;
    if (S_ISREG(now.st_mode) && !again)
        sum->bytes += (uint64_t)now.st_size;
    return 0;
}

uint64_t mpq_disk_bytes(struct mpq_queue *queue)
{
    struct sum sum = {.queue = queue, .dirfd = mpq_dir_fd(queue)};
    const int rc = queue->io->list(queue->io, sum.dirfd, add, &sum);
    return rc == 0 && !sum.failed ? sum.bytes : 0;
}
