/* quarantine.c - Save corrupt data in corrupt/ before it is skipped.
 *
 * The directory contains copies of byte ranges, and whole segment files that were moved there.
 *
 * I1. Before a range is saved, the oldest ranges are deleted to keep all ranges together within
 *     SAVED_FILES_MAX and SAVED_BYTES_MAX. Whole segments are neither counted nor deleted, because
 *     they can contain the only copy of many intact items.
 * I2. Only files with names that mpqueue generates are counted, written or deleted. Symbolic
 *     links are never followed. */
#include "log/quarantine.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>

#include "base/names.h"
#include "shm/handle.h"
#include "log/segment.h"

#define SAVED_FILES_MAX 64
#define SAVED_BYTES_MAX (64u << 20)

/* Creates corrupt/ if necessary, makes its name durable and opens it. Returns -1 on failure. */
static int open_directory(struct mpq_queue *queue)
{
    mpq_io *io = queue->io;
    struct stat now;
    if (io->stat(io, mpq_dir_fd(queue), MPQ_QUARANTINE_DIR, &now) != 0)
        (void)io->mkdir(io, mpq_dir_fd(queue), MPQ_QUARANTINE_DIR,
                        mpq_directory_mode(mpq_file_mode(queue)));
    if (io->sync(io, mpq_dir_fd(queue)) != 0)
        return -1;
    return io->open(io, mpq_dir_fd(queue), MPQ_QUARANTINE_DIR, O_RDONLY | O_DIRECTORY, 0);
}

struct usage {
    mpq_io *io;
    int dirfd;
    uint32_t files;
    uint64_t bytes;
    char oldest[96];
};

static int add_file(void *argument, const char *name)
{
    struct usage *usage = argument;
    struct stat now;
    if (!mpq_name_is_quarantined_range(name) || strlen(name) >= sizeof usage->oldest ||
        usage->io->stat(usage->io, usage->dirfd, name, &now) != 0)
        return 0;
    usage->files++;
    usage->bytes += (uint64_t)now.st_size;
    if (usage->oldest[0] == '\0' || strcmp(name, usage->oldest) < 0)
        snprintf(usage->oldest, sizeof usage->oldest, "%s", name);
    return 0;
}

static bool evict_oldest(struct mpq_queue *queue, int dirfd, uint64_t bytes)
{
    for (int rounds = 0; rounds < SAVED_FILES_MAX; rounds++) {
        struct usage usage = {.io = queue->io, .dirfd = dirfd};
        if (queue->io->list(queue->io, dirfd, add_file, &usage) != 0)
            return false;
        if (usage.files < SAVED_FILES_MAX && usage.bytes + bytes <= SAVED_BYTES_MAX)
            return true;
        if (usage.oldest[0] == '\0' || queue->io->unlink(queue->io, dirfd, usage.oldest) != 0)
            return false;
        mpq_counter_add(queue->control->corrupt_skipped, 1);
    }
    return false;
}

bool mpq_quarantine(struct mpq_queue *queue, const struct mpq_segment *segment, uint64_t from,
                    uint64_t to)
{
    mpq_io *io = queue->io;
    if (to <= from)
        return false;
    const uint64_t bytes = to - from;
    bool saved = false;
    const int dirfd = open_directory(queue);
    if (dirfd >= 0 && bytes <= SAVED_BYTES_MAX && evict_oldest(queue, dirfd, bytes)) {
        char name[96];
        snprintf(name, sizeof name, "%020llu-segment-%012llu-offset-%010llu",
                 (unsigned long long)io->wall_ns(io), (unsigned long long)segment->generation,
                 (unsigned long long)from);
        int fd = io->open(io, dirfd, name, O_WRONLY | O_CREAT | O_EXCL, 0600);
        if (fd >= 0) {
            saved = io->chmod(io, fd, mpq_file_mode(queue)) == 0 &&
                    mpq_io_write(io, fd, segment->base + from, bytes, 0) == 0 &&
                    io->datasync(io, fd) == 0 && io->sync(io, dirfd) == 0;
            io->close(io, fd);
            if (!saved)
                (void)io->unlink(io, dirfd, name);
        }
    }
    if (dirfd >= 0)
        io->close(io, dirfd);
    if (saved)
        mpq_counter_add(queue->control->corrupt_saved, 1);
    else
        mpq_counter_add(queue->control->corrupt_skipped, 1);
    mpq_counter_add(queue->quarantined, saved);
    return saved;
}

bool mpq_segment_quarantine(struct mpq_queue *queue, uint64_t generation)
{
    mpq_io *io = queue->io;
    char name[MPQ_NAME_MAX], target[96];
    struct stat now;
    mpq_segment_name(generation, name);
    const bool known = io->stat(io, mpq_dir_fd(queue), name, &now) == 0;
    if (!known && errno == ENOENT)
        return true;
    if (known && S_ISREG(now.st_mode) && now.st_size == 0)
        return io->unlink(io, mpq_dir_fd(queue), name) == 0;
    snprintf(target, sizeof target, MPQ_QUARANTINE_DIR "/%020llu-%s",
             (unsigned long long)io->wall_ns(io), name);
    const int dirfd = open_directory(queue);
    if (dirfd < 0)
        return false;
    const bool moved = io->rename(io, mpq_dir_fd(queue), name, target) == 0;
    /* Sync corrupt/ now. The next sync of the queue's directory makes the removal of the old name
     * durable, and a power cut would then lose the file if its new name were not yet on disk. */
    if (moved)
        (void)io->sync(io, dirfd);
    io->close(io, dirfd);
    mpq_counter_add(queue->control->corrupt_saved, moved);
    mpq_counter_add(queue->quarantined, moved);
    return moved;
}
