/* dedup_file.c - remembered keys on the disk: the frames carry them, and the file `keys` takes over
 * before the frames go.
 *
 * I1 no frame with a remembered key is freed before the key is in the file, durably. I2 only keys
 * below the floor are written: their items are settled and no gaps. At a rebuild the file is
 * believed below the floor alone; from the floor on only what became of the frames counts, or a
 * key would outlive an item that a power cut took. I3 every slot stands for itself: damage costs
 * its key, whose next put is accepted once more. */
#include "producer/dedup_file.h"

#include <errno.h>
#include <fcntl.h>
#include <string.h>

#include "base/error.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "shm/meta.h"
#include "producer/dedup.h"

uint64_t mpq_dedup_record_checksum(const struct mpq_queue *queue,
                                   const struct mpq_dedup_record *saved, uint64_t slot)
{
    return mpq_xxh64(saved, offsetof(struct mpq_dedup_record, check),
                     queue->hash_seed + slot * MPQ_SEED_OFFSET);
}

static uint64_t file_bytes(const struct mpq_queue *queue)
{
    return MPQ_DEDUP_SLOTS(queue->initial_options.key_window) * sizeof(struct mpq_dedup_record);
}

/* All zero when that key is not remembered, or not any more. */
static void slot_of(struct mpq_queue *queue, uint64_t number, struct mpq_dedup_record *saved)
{
    const struct mpq_dedup_slot *at = mpq_dedup_slot_at(queue, number);
    /* SYNC slots: acquire each, so that `count` is read after them; partner in mpq_dedup_append. A
     * slot that was stored anew has left the window. */
    const uint64_t position = atomic_load_explicit(&at->position, memory_order_acquire);
    saved->hash[0] = atomic_load_explicit(&at->hash[0], memory_order_acquire);
    saved->hash[1] = atomic_load_explicit(&at->hash[1], memory_order_acquire);
    saved->seq = atomic_load_explicit(&at->seq, memory_order_acquire);
    const uint64_t count = mpq_load(queue->dedup->count);
    if (position == MPQ_DEDUP_INVALID || count - number >= queue->initial_options.key_window)
        memset(saved, 0, sizeof *saved);
    else
        saved->check =
            mpq_dedup_record_checksum(queue, saved,
                                      number % MPQ_DEDUP_SLOTS(queue->initial_options.key_window));
}

/* Numbers first..end-1; they may go round the ring. */
static int write_slots(struct mpq_queue *queue, int fd, uint64_t first, uint64_t end)
{
    const uint64_t slots = MPQ_DEDUP_SLOTS(queue->initial_options.key_window);
    struct mpq_dedup_record chunk[MPQ_DEDUP_CHUNK];
    while (first < end) {
        const uint64_t slot = first % slots;
        const uint64_t count = mpq_min64(mpq_min64(end - first, slots - slot), MPQ_DEDUP_CHUNK);
        for (uint64_t i = 0; i < count; i++)
            slot_of(queue, first + i, &chunk[i]);
        if (mpq_io_write(queue->io, fd, chunk, count * sizeof *chunk, slot * sizeof *chunk) != 0)
            return -1;
        first += count;
    }
    return 0;
}

uint64_t mpq_dedup_end_below(const struct mpq_queue *queue, uint64_t first, uint64_t floor)
{
    const uint64_t count = atomic_load(&queue->dedup->count);
    /* SYNC slots: acquire each, so that `count` is read after them */
    while (first <= count && atomic_load_explicit(&mpq_dedup_slot_at(queue, first)->seq,
                                                  memory_order_acquire) < floor)
        first++;
    return first;
}

/* 0, or -1 and errno. A failed flush may have dropped what it should have written: it is told to
 * all, as that of any other file. */
static int flush(struct mpq_queue *queue, int rc)
{
    const int failed = errno;
    if (rc != 0)
        mpq_poison(queue, failed, MPQ_STAGE_KEYS);
    errno = failed;
    return rc;
}

mpq_status mpq_dedup_write_file(struct mpq_queue *queue, uint64_t first, uint64_t end,
                                struct mpq_error *error)
{
    mpq_io *io = queue->io;
    if (io->unlink(io, mpq_dir_fd(queue), "keys-new") != 0 && errno != ENOENT)
        return mpq_fail_errno(error, "%s: cannot remove the temporary file keys-new", queue->path);
    const int fd = io->open(io, mpq_dir_fd(queue), "keys-new", O_RDWR | O_CREAT | O_EXCL, 0600);
    if (fd < 0)
        return mpq_fail_errno(error, "%s: cannot make the file of keys", queue->path);
    mpq_status status = MPQ_OK;
    if (io->chmod(io, fd, queue->initial_options.file_mode) != 0 ||
        io->allocate(io, fd, file_bytes(queue)) != 0)
        status = mpq_fail_errno(error, "%s: cannot allocate the file of keys (%llu bytes)",
                                queue->path, (unsigned long long)file_bytes(queue));
    else if (write_slots(queue, fd, first, end) != 0 || io->sync(io, fd) != 0 ||
             io->rename(io, mpq_dir_fd(queue), "keys-new", "keys") != 0)
        status = mpq_fail_errno(error, "%s: cannot write the file of keys", queue->path);
    io->close(io, fd);
    if (status != MPQ_OK)
        (void)io->unlink(io, mpq_dir_fd(queue), "keys-new");
    return status;
}

mpq_status mpq_dedup_save(struct mpq_queue *queue, struct mpq_error *error)
{
    mpq_io *io = queue->io;
    struct mpq_dedup_ring *keys = queue->dedup;
    if (keys == NULL)
        return MPQ_OK;
    const uint64_t saved = mpq_load(keys->saved),
                   floor = mpq_consumer_record_read(queue->control).floor;
    /* Also some that left the window unsaved: what the file has in their slots is older still. */
    const uint64_t back = queue->initial_options.key_window + MPQ_BATCH_MAX / 2;
    uint64_t count, first, end;
    do {
        count = atomic_load(&keys->count);
        first = mpq_max64(saved, count > back ? count - back : 0) + 1;
        end = mpq_dedup_end_below(queue, first, floor);
    } while (atomic_load(&keys->count) - count >= MPQ_BATCH_MAX / 2); /* some stored anew */
    if (end <= first)
        return MPQ_OK;
    const int fd = io->open(io, mpq_dir_fd(queue), "keys", O_RDWR, 0);
    struct stat now;
    mpq_status status = MPQ_OK;
    if (fd < 0 && errno != ENOENT)
        return mpq_fail_errno(error, "%s: cannot open the file of keys", queue->path);
    if (fd < 0 || io->fstat(io, fd, &now) != 0 || (uint64_t)now.st_size != file_bytes(queue)) {
        const uint64_t window = queue->initial_options.key_window;
        status = mpq_dedup_write_file(queue, end > window ? end - window : 1, end, error);
        if (status == MPQ_OK && flush(queue, io->sync(io, mpq_dir_fd(queue))) != 0)
            status = mpq_fail_errno(error, "%s: cannot sync the directory", queue->path);
    } else if (write_slots(queue, fd, first, end) != 0 || flush(queue, io->datasync(io, fd)) != 0) {
        status = mpq_fail_errno(error, "%s: cannot write the file of keys", queue->path);
    }
    if (fd >= 0)
        io->close(io, fd);
    if (status == MPQ_OK)
        mpq_store(keys->saved, end - 1);
    return status;
}
