/* quarantine.c - Save corrupt data in corrupt/ before it is skipped.
 *
 * I1. Before a byte range is saved, the oldest files are deleted to keep the directory within
 *     SAVED_FILES_MAX and SAVED_BYTES_MAX. Moving a whole segment file into the directory (see
 *     segment_check.c) does not check these limits.
 * I2. Only files with names that mpqueue generates are counted, written or deleted. Symbolic
 *     links are never followed. */
#include "log/quarantine.h"

#include <fcntl.h>
#include <stdio.h>
#include <string.h>

#include "base/names.h"
#include "shm/handle.h"

#define SAVED_FILES_MAX 64
#define SAVED_BYTES_MAX (64u << 20)

bool mpq_quarantine_mkdir(struct mpq_queue *queue)
{
    mpq_io *io = queue->io;
    struct stat now;
    if (io->stat(io, mpq_dir_fd(queue), MPQ_QUARANTINE_DIR, &now) == 0)
        return S_ISDIR(now.st_mode);
    (void)io->mkdir(io, mpq_dir_fd(queue), MPQ_QUARANTINE_DIR,
                    mpq_directory_mode(mpq_file_mode(queue)));
    return io->stat(io, mpq_dir_fd(queue), MPQ_QUARANTINE_DIR, &now) == 0 && S_ISDIR(now.st_mode);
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
    if (!mpq_name_is_quarantined(name) || strlen(name) >= sizeof usage->oldest ||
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
    int dirfd = -1;
    if (mpq_quarantine_mkdir(queue))
        dirfd = io->open(io, mpq_dir_fd(queue), MPQ_QUARANTINE_DIR, O_RDONLY | O_DIRECTORY, 0);
    if (dirfd >= 0 && bytes <= SAVED_BYTES_MAX && evict_oldest(queue, dirfd, bytes)) {
        char name[96];
        snprintf(name, sizeof name, "%020llu-segment-%012llu-offset-%010llu",
                 (unsigned long long)io->wall_ns(io), (unsigned long long)segment->generation,
                 (unsigned long long)from);
        int fd = io->open(io, dirfd, name, O_WRONLY | O_CREAT | O_EXCL, 0600);
        if (fd >= 0) {
            saved = io->chmod(io, fd, mpq_file_mode(queue)) == 0 &&
                    mpq_io_write(io, fd, segment->base + from, bytes, 0) == 0 &&
                    io->datasync(io, fd) == 0 && io->sync(io, dirfd) == 0 &&
                    io->sync(io, mpq_dir_fd(queue)) == 0; /* corrupt/ itself may be new. */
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
