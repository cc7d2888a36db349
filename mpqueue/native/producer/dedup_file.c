/* dedup_file.c - Persist deduplication keys. A key is first stored in its item's frame, and is
 * copied to the `keys` file before that frame is reclaimed.
 *
 * I1. If a frame's key is among the newest key_window keys, the frame is reclaimed only after the
 *     key is durable in the file.
 * I2. Only the keys of items below the window start are written, and recovery ignores any others in
 *     the file. Otherwise a key could survive a power cut in which its item was lost, and a new put
 *     of that item would be dropped as a duplicate.
 * I3. Each key record has its own checksum. A corrupt record loses only its own key, so one
 *     duplicate of that item may be accepted.
 * I4. When dead-lettering releases a key, the key is written at once with the flag
 *     MPQ_DEDUP_SEQ_RELEASED, as an exception to I2. Otherwise recovery would find the key in the
 *     item's frame, and the next put of that key would be dropped as a duplicate.
 * I5. When an item is lost or purged, its key is released. The file records the release before the
 *     cursor file records that the item is resolved. */
#include "producer/dedup_file.h"

#include <errno.h>
#include <fcntl.h>
#include <string.h>

#include "base/error.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "shm/meta.h"
#include "shm/sigbus.h"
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

/* Returns how many of the newest deduplication keys are kept up to date in the `keys` file. The
 * number exceeds key_window because a power cut can lose the newest puts. Older keys then return to
 * the deduplication window, so the file must still show which of them were released. */
static uint64_t lookback_of(const struct mpq_queue *queue)
{
    return queue->initial_options.key_window + MPQ_BATCH_MAX / 2;
}

/* Builds the record that stores key `number` in the file. The record is all zeros if the key should
 * not be saved:
 * - A released key is saved if it is among the newest lookback_of() keys.
 * - Any other key is saved if it is valid, is among the newest key_window keys, and has a number
 *   below `saved_end`. */
static void build_record(struct mpq_queue *queue, uint64_t number, uint64_t saved_end,
                         struct mpq_dedup_record *saved)
{
    const struct mpq_dedup_slot *at = mpq_dedup_slot_at(queue, number);
    /* Memory ordering (slots): these loads pair with the fence in mpq_dedup_append. `count` is read
     * after these loads, so if the slot was overwritten, the check below finds the key outside the
     * deduplication window. */
    const uint64_t position = atomic_load_explicit(&at->position, memory_order_acquire);
    saved->hash[0] = atomic_load_explicit(&at->hash[0], memory_order_acquire);
    saved->hash[1] = atomic_load_explicit(&at->hash[1], memory_order_acquire);
    saved->seq = atomic_load_explicit(&at->seq, memory_order_acquire);
    const uint64_t count = mpq_load(queue->dedup->count);
    bool keep = position != MPQ_DEDUP_INVALID && number < saved_end &&
                count - number < queue->initial_options.key_window;
    if (position == MPQ_DEDUP_RELEASED) {
        keep = count - number < lookback_of(queue);
        saved->seq |= MPQ_DEDUP_SEQ_RELEASED;
    }
    if (!keep)
        memset(saved, 0, sizeof *saved);
    else
        saved->check =
            mpq_dedup_record_checksum(queue, saved,
                                      number % MPQ_DEDUP_SLOTS(queue->initial_options.key_window));
}

/* Writes the keys numbered [first, end), wrapping around at the end of the file. `saved_end` is as
 * for build_record(). Returns 0, or -1 with errno set. */
static int write_slots(struct mpq_queue *queue, int fd, uint64_t first, uint64_t end,
                       uint64_t saved_end)
{
    const uint64_t slots = MPQ_DEDUP_SLOTS(queue->initial_options.key_window);
    struct mpq_dedup_record chunk[MPQ_DEDUP_CHUNK];
    while (first < end) {
        const uint64_t slot = first % slots;
        const uint64_t count = mpq_min64(mpq_min64(end - first, slots - slot), MPQ_DEDUP_CHUNK);
        for (uint64_t i = 0; i < count; i++)
            build_record(queue, first + i, saved_end, &chunk[i]);
        if (mpq_io_write(queue->io, fd, chunk, count * sizeof *chunk, slot * sizeof *chunk) != 0)
            return -1;
        first += count;
    }
    return 0;
}

uint64_t mpq_dedup_end_below(const struct mpq_queue *queue, uint64_t first, uint64_t window_start)
{
    const uint64_t count = atomic_load(&queue->dedup->count);
    /* Memory ordering (slots): these loads use acquire ordering, so that the caller's next read of
     * `count` happens after them. That read detects slots that were overwritten during the
     * search. */
    while (first <= count && atomic_load_explicit(&mpq_dedup_slot_at(queue, first)->seq,
                                                  memory_order_acquire) < window_start)
        first++;
    return first;
}

/* If `rc`, the result of a sync, is a failure, makes the queue refuse further puts, because the
 * kernel may have discarded the unwritten pages. Returns `rc` and preserves errno. */
static int poison_on_failure(struct mpq_queue *queue, int rc)
{
    const int failed = errno;
    if (rc != 0)
        mpq_poison(queue, failed, MPQ_STAGE_KEYS);
    errno = failed;
    return rc;
}

mpq_status mpq_dedup_write_file(struct mpq_queue *queue, uint64_t end, struct mpq_error *error)
{
    const uint64_t count = atomic_load(&queue->dedup->count);
    const uint64_t first = mpq_excess(count, lookback_of(queue)) + 1;
    mpq_io *io = queue->io;
    if (io->unlink(io, mpq_dir_fd(queue), "keys-new") != 0 && errno != ENOENT)
        return mpq_fail_errno(error, "%s: cannot remove the temporary file keys-new", queue->path);
    const int fd = io->open(io, mpq_dir_fd(queue), "keys-new", O_RDWR | O_CREAT | O_EXCL, 0600);
    if (fd < 0)
        return mpq_fail_errno(error, "%s: cannot create the deduplication file `keys`",
                              queue->path);
    mpq_status status = MPQ_OK;
    if (io->chmod(io, fd, mpq_file_mode(queue)) != 0 ||
        io->allocate(io, fd, file_bytes(queue)) != 0)
        status =
            mpq_fail_errno(error, "%s: cannot allocate the deduplication file `keys` (%llu bytes)",
                           queue->path, (unsigned long long)file_bytes(queue));
    else if (write_slots(queue, fd, first, count + 1, end) != 0 || io->sync(io, fd) != 0 ||
             io->rename(io, mpq_dir_fd(queue), "keys-new", "keys") != 0)
        status =
            mpq_fail_errno(error, "%s: cannot write the deduplication file `keys`", queue->path);
    io->close(io, fd);
    if (status != MPQ_OK)
        (void)io->unlink(io, mpq_dir_fd(queue), "keys-new");
    return status;
}

/* Writes the full contents of a `keys` file at offset `base` of `fd`, and syncs `fd`. Slot n
 * receives key number n, so the table must be freshly rebuilt and must not have wrapped around.
 * build_record() decides which keys are saved, with `end` as `saved_end`. Other slots are
 * zeroed. */
static int write_all_slots(struct mpq_queue *queue, int fd, uint64_t base, uint64_t end)
{
    const uint64_t slots = MPQ_DEDUP_SLOTS(queue->initial_options.key_window);
    for (uint64_t slot = 0; slot < slots; slot += MPQ_DEDUP_CHUNK) {
        struct mpq_dedup_record chunk[MPQ_DEDUP_CHUNK] = {};
        const uint64_t count = mpq_min64(slots - slot, MPQ_DEDUP_CHUNK), size = sizeof *chunk;
        for (uint64_t i = slot == 0; i < count && slot + i <= mpq_load(queue->dedup->count); i++)
            build_record(queue, slot + i, end, &chunk[i]);
        if (mpq_io_write(queue->io, fd, chunk, count * size, base + slot * size) != 0)
            return -1;
    }
    return queue->io->datasync(queue->io, fd);
}

bool mpq_dedup_file_is_complete(struct mpq_queue *queue)
{
    struct stat now;
    if (queue->io->stat(queue->io, mpq_dir_fd(queue), "keys", &now) != 0)
        return errno != ENOENT;
    return (uint64_t)now.st_size == file_bytes(queue);
}

mpq_status mpq_dedup_overwrite_file(struct mpq_queue *queue, int copy_fd, uint64_t end,
                                    struct mpq_error *error)
{
    mpq_io *io = queue->io;
    const int fd = io->open(io, mpq_dir_fd(queue), "keys", O_RDWR, 0);
    mpq_status status = MPQ_OK;
    if (fd < 0 || write_all_slots(queue, copy_fd, MPQ_DEDUP_SAFETY_COPY, end) != 0 ||
        write_all_slots(queue, fd, 0, end) != 0)
        status =
            mpq_fail_errno(error, "%s: cannot write the deduplication file `keys`", queue->path);
    if (fd >= 0)
        io->close(io, fd);
    return status;
}

/* Durably writes the keys numbered [first, end). `saved_end` is as for build_record(). Replaces the
 * whole file if it is missing or has the wrong size. */
static mpq_status update_file(struct mpq_queue *queue, uint64_t first, uint64_t end,
                              uint64_t saved_end, struct mpq_error *error)
{
    mpq_io *io = queue->io;
    const int fd = io->open(io, mpq_dir_fd(queue), "keys", O_RDWR, 0);
    struct stat now;
    mpq_status status = MPQ_OK;
    if (fd < 0 && errno != ENOENT)
        return mpq_fail_errno(error, "%s: cannot open the deduplication file `keys`", queue->path);
    if (fd < 0 || io->fstat(io, fd, &now) != 0 || (uint64_t)now.st_size != file_bytes(queue)) {
        status = mpq_dedup_write_file(queue, saved_end, error);
        if (status == MPQ_OK && poison_on_failure(queue, io->sync(io, mpq_dir_fd(queue))) != 0)
            status = mpq_fail_errno(error, "%s: cannot sync the directory", queue->path);
    } else if (write_slots(queue, fd, first, end, saved_end) != 0 ||
               poison_on_failure(queue, io->datasync(io, fd)) != 0) {
        status =
            mpq_fail_errno(error, "%s: cannot write the deduplication file `keys`", queue->path);
    }
    if (fd >= 0)
        io->close(io, fd);
    return status;
}

static mpq_status release(struct mpq_queue *queue, const uint64_t hash[2], uint64_t seq,
                          struct mpq_error *error)
{
    uint64_t position;
    const uint64_t number = mpq_dedup_find(queue, hash, seq, lookback_of(queue), &position);
    /* If a producer has reused the key's slot, the compare-and-swap fails and there is nothing to
     * release. If the key is already released in memory, still update the `keys` file, because the
     * previous write to that file may have failed. */
    if (number == 0 || !atomic_compare_exchange_strong(&mpq_dedup_slot_at(queue, number)->position,
                                                       &position, MPQ_DEDUP_RELEASED))
        return MPQ_OK;
    return update_file(queue, number, number + 1, mpq_load(queue->dedup->saved) + 1, error);
}

mpq_status mpq_dedup_release(struct mpq_queue *queue, const uint8_t *key, size_t length,
                             uint64_t seq, struct mpq_error *error)
{
    uint64_t hash[2];
    mpq_dedup_hash(queue, key, length, hash);
    MPQ_GUARD_OR_RETURN(guard, queue, error);
    const mpq_status status = release(queue, hash, seq, error);
    MPQ_GUARD_DISARM(&guard);
    return status;
}

mpq_status mpq_dedup_save_lost(struct mpq_queue *queue, struct mpq_error *error)
{
    struct mpq_dedup_ring *keys = queue->dedup;
    if (keys == nullptr || atomic_load(&keys->lost) == mpq_load(keys->lost_saved))
        return MPQ_OK;
    const uint64_t lost = atomic_load(&keys->lost), count = atomic_load(&keys->count);
    const uint64_t first = mpq_excess(count, lookback_of(queue)) + 1;
    const mpq_status status =
        update_file(queue, first, count + 1, mpq_load(keys->saved) + 1, error);
    if (status == MPQ_OK)
        mpq_store(keys->lost_saved, lost);
    /* Report success if the `keys` file is missing or incomplete and the disk has no space to
     * replace it. An error would keep the caller from making acks durable. */
    return status == MPQ_NO_SPACE && !mpq_dedup_file_is_complete(queue) ? MPQ_OK : status;
}

mpq_status mpq_dedup_save(struct mpq_queue *queue, struct mpq_error *error)
{
    struct mpq_dedup_ring *keys = queue->dedup;
    if (keys == nullptr)
        return MPQ_OK;
    const uint64_t saved = mpq_load(keys->saved),
                   window_start = mpq_consumer_record_read(queue->control).window_start;
    /* Deduplication uses only the newest key_window keys, but start the write a little further
     * back. The expired keys in that range are written as zeros, which erases any outdated records
     * in their slots of the file. */
    const uint64_t lookback = lookback_of(queue);
    uint64_t count, first, end;
    do { /* Retry if producers may have overwritten slots during the search. */
        count = atomic_load(&keys->count);
        first = mpq_max64(saved, mpq_excess(count, lookback)) + 1;
        end = mpq_dedup_end_below(queue, first, window_start);
    } while (atomic_load(&keys->count) - count >= MPQ_BATCH_MAX / 2);
    /* Return if there are no new keys to save. However, if keys were saved earlier and the file is
     * now missing or has the wrong size, continue, so that update_file() writes those keys
     * again. */
    if (end <= first && (saved == 0 || mpq_dedup_file_is_complete(queue)))
        return MPQ_OK;
    const mpq_status status = update_file(queue, first, end, end, error);
    if (status == MPQ_OK)
        mpq_store(keys->saved, end - 1);
    return status;
}
