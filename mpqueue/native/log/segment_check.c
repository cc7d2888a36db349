/* segment_check.c - Detect preallocated segment files that were truncated, overwritten or replaced
 * before their first use.
 *
 * Such a file contains no items. A process that opens the queue while no other process has it open
 * quarantines the file, so that the segment is created again. While the queue is open, producers
 * skip the segment instead (see producer/claim.c), because other processes may already have mapped
 * the file.
 *
 * I1. A file that cannot be read is never reported as corrupt. */
#include "log/segment_check.h"

#include <fcntl.h>

#include "shm/handle.h"
#include "log/segment.h"

enum mpq_intact mpq_segment_intact(struct mpq_queue *queue, uint64_t generation)
{
    mpq_io *io = queue->io;
    char name[MPQ_NAME_MAX];
    mpq_segment_name(generation, name);
    struct stat now;
    if (io->stat(io, mpq_dir_fd(queue), name, &now) != 0)
        return MPQ_INTACT_UNKNOWN;
    if (!S_ISREG(now.st_mode) || (uint64_t)now.st_size < MPQ_SEGMENT_FIRST)
        return MPQ_INTACT_NO;
    int fd = io->open(io, mpq_dir_fd(queue), name, O_RDWR, 0);
    if (fd < 0)
        return MPQ_INTACT_UNKNOWN;
    uint8_t head[MPQ_SEGMENT_HEADER_B + sizeof(struct mpq_segment_header)];
    enum mpq_intact intact = MPQ_INTACT_UNKNOWN;
    if (mpq_io_read(io, fd, head, sizeof head, 0) == 0)
        intact = mpq_segment_matches_header(queue, head, (uint64_t)now.st_size, generation)
                     ? MPQ_INTACT_YES
                     : MPQ_INTACT_NO;
    io->close(io, fd);
    return intact;
}
