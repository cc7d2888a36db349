/* meta.c - The meta file stores the identity, options, epoch, high-water marks, and the sealed
 * and poisoned states of a queue. It has two slots, each a complete copy.
 *
 * I1. The file is never replaced while the queue is open, because members hold their locks on
 *     it.
 * I2. An update writes and syncs one slot at a time, so at least one slot is always intact.
 * I3. A writer holds the MPQ_BYTE_META lock or has exclusive access to the queue. */
#include "shm/meta.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "base/error.h"
#include "shm/control.h"
#include "shm/failed_flush.h"
#include "shm/file_lock.h"
#include "shm/handle.h"

/* Older format versions are accepted, because recovery upgrades them (see
 * recovery/rebuild_control.c). */
static bool is_readable(const struct mpq_meta_slot *slot)
{
    return slot->version >= 1 && slot->version <= MPQ_FORMAT_VERSION;
}

/* Returns false if a field is out of range, which counts as corruption even if the checksum
 * matches. Returns true for a slot of an unknown format version, so that the caller reports an
 * unsupported version instead of a corrupt file. */
static bool is_plausible(const struct mpq_meta_slot *slot)
{
    struct mpq_error ignored;
    return !is_readable(slot) ||
           (slot->epoch <= MPQ_INCARNATION_MAX / 2 && slot->seq_high_water <= MPQ_SEQ_MAX &&
            slot->generation_high_water <= MPQ_POSITION_GEN(UINT64_MAX) / 2 &&
            slot->encryption_key_count <= MPQ_MAX_ENCRYPTION_KEYS &&
            slot->previous_uuid_count <= MPQ_MAX_PREVIOUS_UUIDS &&
            mpq_options_check(&slot->options, &ignored) == MPQ_OK);
}

static bool slot_is_valid(const struct mpq_meta_slot *slot)
{
    return slot->magic == MPQ_META_MAGIC && slot->slot_bytes == MPQ_PAGE &&
           slot->hash == mpq_xxh64(slot, offsetof(struct mpq_meta_slot, hash), 0) &&
           is_plausible(slot);
}

mpq_status mpq_fail_version(const struct mpq_queue *queue, const char *name, uint32_t version,
                            struct mpq_error *error)
{
    return mpq_fail(error, MPQ_FORMAT,
                    "%s: the file `%s` has format %u, but this mpqueue reads format %u; nothing "
                    "was changed. Upgrade to a newer version of mpqueue",
                    queue->path, name, version, MPQ_FORMAT_VERSION);
}

/* Reads both slots. A slot that extends past the end of the file is returned as zeros. */
static int read_slots(mpq_io *io, int fd, struct mpq_meta_slot slots[2])
{
    struct stat now;
    if (io->fstat(io, fd, &now) != 0)
        return -1;
    memset(slots, 0, 2 * sizeof *slots);
    for (uint64_t i = 0; i < 2; i++)
        if ((uint64_t)now.st_size >= (i + 1) * MPQ_PAGE &&
            mpq_io_read(io, fd, &slots[i], MPQ_PAGE, i * MPQ_PAGE) != 0)
            return -1;
    return 0;
}

mpq_status mpq_meta_read(struct mpq_queue *queue, struct mpq_meta_slot *meta,
                         struct mpq_error *error)
{
    struct mpq_meta_slot slots[2];
    if (read_slots(queue->io, mpq_meta_fd(queue), slots) != 0)
        return mpq_fail_errno(error, "%s: cannot read the meta file", queue->path);
    const bool valid[2] = {slot_is_valid(&slots[0]), slot_is_valid(&slots[1])};
    for (int i = 0; i < 2; i++)
        if (valid[i] && !is_readable(&slots[i]))
            return mpq_fail_version(queue, "meta", slots[i].version, error);
    if (!valid[0] && !valid[1]) {
        if (slots[0].magic != MPQ_META_MAGIC && slots[1].magic != MPQ_META_MAGIC)
            return mpq_fail(error, MPQ_NOT_A_QUEUE,
                            "%s: the file `meta` was not written by mpqueue; choose another "
                            "directory, or run `mpqueue repair` if the file was overwritten",
                            queue->path);
        return mpq_fail(error, MPQ_FORMAT,
                        "%s: the file `meta` is corrupt; nothing was changed. Run `mpqueue "
                        "repair` to restore the file",
                        queue->path);
    }
    *meta = slots[!valid[1] || (valid[0] && slots[0].number >= slots[1].number) ? 0 : 1];
    return MPQ_OK;
}

static bool has_own_uuid(const struct mpq_queue *queue, const struct mpq_meta_slot *slot)
{
    const uint8_t *uuid = slot->previous_uuid_count != 0 ? slot->own_uuid : slot->uuid;
    return memcmp(uuid, queue->own_uuid, sizeof queue->own_uuid) == 0;
}

bool mpq_meta_is_overwritten(struct mpq_queue *queue)
{
    /* Every flush calls this function, so first read only the UUIDs. The complete read then rules
     * out corruption, and a descriptor that other code has closed. */
    struct mpq_meta_slot meta;
    struct mpq_error ignored;
    const size_t bytes = offsetof(struct mpq_meta_slot, previous_uuids);
    if (mpq_io_read(queue->io, atomic_load(&queue->meta_file.number), &meta, bytes, 0) == 0 &&
        has_own_uuid(queue, &meta))
        return false;
    return mpq_meta_read(queue, &meta, &ignored) == MPQ_OK && !has_own_uuid(queue, &meta);
}

/* Writes and syncs one slot and then the other. Each update starts with the slot that the previous
 * update wrote second. If the previous update was interrupted, that slot may be incomplete or not
 * durable, and the other slot is the only good copy. The good copy is thus overwritten only after
 * this update has synced its first write (I2). */
static int write_slots(struct mpq_queue *queue, int fd, struct mpq_meta_slot *meta)
{
    meta->number++;
    meta->hash = mpq_xxh64(meta, offsetof(struct mpq_meta_slot, hash), 0);
    for (uint64_t i = 0; i < 2; i++) {
        uint64_t slot = (meta->number + i) & 1;
        if (mpq_io_write(queue->io, fd, meta, MPQ_PAGE, slot * MPQ_PAGE) != 0 ||
            queue->io->datasync(queue->io, fd) != 0)
            return -1;
    }
    return 0;
}

/* Syncs the meta file if its two slots have different write counters. The difference means that the
 * previous writer may have died before it synced the newer slot. The older slot must not be
 * overwritten until the newer one is on disk (I2). */
static int sync_interrupted_write(mpq_io *io, int fd)
{
    const uint64_t at = offsetof(struct mpq_meta_slot, number);
    uint64_t a, b;
    const bool equal = mpq_io_read(io, fd, &a, sizeof a, at) == 0 &&
                       mpq_io_read(io, fd, &b, sizeof b, MPQ_PAGE + at) == 0 && a == b;
    return equal ? 0 : io->datasync(io, fd);
}

/* If only one slot is valid, durably copies it to the other. Otherwise an update could overwrite
 * the only valid slot first, and a power cut during that write would leave no valid slot (I2). */
static int restore_invalid_slot(mpq_io *io, int fd)
{
    struct mpq_meta_slot slots[2];
    if (read_slots(io, fd, slots) != 0)
        /* Skip the repair if the slots cannot be read. An error here would count as a failed write,
         * which poisons the queue. */
        return 0;
    const uint64_t invalid = slot_is_valid(&slots[0]) ? 1 : 0;
    if (slot_is_valid(&slots[invalid]) || !slot_is_valid(&slots[1 - invalid]))
        return 0;
    if (mpq_io_write(io, fd, &slots[1 - invalid], MPQ_PAGE, invalid * MPQ_PAGE) != 0)
        return -1;
    return io->datasync(io, fd);
}

mpq_status mpq_meta_read_durable(struct mpq_queue *queue, struct mpq_meta_slot *meta,
                                 struct mpq_error *error)
{
    const mpq_status status = mpq_meta_read(queue, meta, error);
    if (status != MPQ_OK || sync_interrupted_write(queue->io, mpq_meta_fd(queue)) == 0)
        return status;
    const int failed = errno;
    mpq_poison(queue, failed, MPQ_STAGE_META);
    return mpq_fail_flush(queue, "the meta file", failed, error);
}

/* The stamp combines the meta file's ctime with the control file's inode, so that it detects both
 * common ways to restore a queue. cp overwrites meta, which changes its ctime. rsync may skip an
 * unchanged meta, but gives the control file a new inode. */
uint64_t mpq_files_stamp(struct mpq_queue *queue)
{
    if (queue->io->ctime_ns == nullptr)
        return 0;
    const uint64_t changed = queue->io->ctime_ns(queue->io, mpq_meta_fd(queue));
    return changed == 0 ? 0 : mpq_xxh64(&changed, sizeof changed, queue->control_inode);
}

mpq_status mpq_meta_write(struct mpq_queue *queue, struct mpq_meta_slot *meta,
                          struct mpq_error *error)
{
    MPQ_ASSERT_FILE_LOCKED(queue, MPQ_LOCKED_META | MPQ_LOCKED_EXCLUSIVE);
    /* The write changes meta's ctime. Clear files_stamp first. Otherwise, if this process were
     * killed before updating the stamp, the next open would conclude that the files were restored
     * from a copy. */
    if (queue->control != nullptr)
        mpq_store(queue->control->files_stamp, 0);
    const int fd = mpq_meta_fd(queue);
    if (sync_interrupted_write(queue->io, fd) == 0 && restore_invalid_slot(queue->io, fd) == 0 &&
        write_slots(queue, fd, meta) == 0) {
        if (queue->control != nullptr)
            mpq_store(queue->control->files_stamp, mpq_files_stamp(queue));
        return MPQ_OK;
    }
    return mpq_fail_errno(error, "%s: cannot write the meta file", queue->path);
}

mpq_status mpq_meta_write_or_poison(struct mpq_queue *queue, struct mpq_meta_slot *meta,
                                    struct mpq_error *error)
{
    if (mpq_meta_write(queue, meta, error) == MPQ_OK)
        return MPQ_OK;
    const int failed = errno;
    (void)mpq_poison_in_memory(queue, failed, MPQ_STAGE_META);
    return mpq_fail_flush(queue, "the meta file", failed, error);
}

mpq_status mpq_meta_update(struct mpq_queue *queue,
                           void (*change)(struct mpq_meta_slot *meta, void *arg), void *arg,
                           const struct mpq_call *call, struct mpq_error *error)
{
    struct mpq_file_lock lock = MPQ_NO_FILE_LOCK;
    mpq_status status =
        mpq_file_lock_acquire(queue, MPQ_BYTE_META, call, &lock, "the lock on `meta`", error);
    if (status != MPQ_OK)
        return status;
    struct mpq_meta_slot meta;
    status = mpq_meta_read(queue, &meta, error);
    if (status == MPQ_OK) {
        change(&meta, arg);
        status = mpq_meta_write_or_poison(queue, &meta, error);
    }
    mpq_file_lock_release(queue, &lock);
    return status;
}

bool mpq_meta_exists(struct mpq_queue *queue)
{
    const int saved = errno;
    struct stat now;
    const bool exists = queue->io->stat(queue->io, mpq_dir_fd(queue), "meta", &now) == 0;
    errno = saved;
    return exists;
}

uint32_t mpq_directory_inode(struct mpq_queue *queue)
{
    struct stat now;
    return queue->io->fstat(queue->io, mpq_dir_fd(queue), &now) == 0 ? (uint32_t)now.st_ino : 0;
}

int mpq_uuid_generate(mpq_io *io, uint8_t uuid[16])
{
    if (io->random(io, uuid, 16) != 0)
        return -1;
    uuid[6] = (uint8_t)((uuid[6] & 0x0F) | 0x40); /* UUID version 4 (random) */
    uuid[8] = (uint8_t)((uuid[8] & 0x3F) | 0x80);
    return 0;
}

mpq_status mpq_meta_create(struct mpq_queue *queue, const struct mpq_options *options,
                           struct mpq_error *error)
{
    mpq_io *io = queue->io;
    struct mpq_meta_slot meta;
    char name[MPQ_NAME_MAX];
    uint64_t nonce;
    memset(&meta, 0, sizeof meta);
    if (mpq_uuid_generate(io, meta.uuid) != 0 || io->random(io, &meta.hash_seed, 8) != 0 ||
        io->random(io, &nonce, 8) != 0)
        return mpq_fail_errno(error, "%s: cannot generate a random queue id", queue->path);
    meta.magic = MPQ_META_MAGIC;
    meta.version = MPQ_FORMAT_VERSION;
    meta.slot_bytes = MPQ_PAGE;
    meta.created_at = io->wall_ns(io);
    meta.generation_high_water = 1;
    meta.options = *options;
    snprintf(name, sizeof name, "making-%016llx", (unsigned long long)nonce);
    int fd = io->open(io, mpq_dir_fd(queue), name, O_RDWR | O_CREAT | O_EXCL, 0600);
    if (fd < 0)
        return mpq_fail_errno(error, "%s: cannot create a queue in this directory", queue->path);
    struct stat now;
    mpq_status status = MPQ_OK;
    /* If several processes create the queue at once, only the first link() succeeds, and all of
     * them use that meta file. Opening the queue removes any leftover temporary files. */
    if (io->chmod(io, fd, options->file_mode) != 0 || io->fstat(io, fd, &now) != 0 ||
        io->allocate(io, fd, 2 * MPQ_PAGE) != 0) {
        status = mpq_fail_errno(error, "%s: cannot allocate the meta file", queue->path);
    } else {
        meta.inode = now.st_ino;
        meta.device = now.st_dev;
        if (write_slots(queue, fd, &meta) != 0 || io->sync(io, fd) != 0)
            status = mpq_fail_errno(error, "%s: cannot write the meta file", queue->path);
        else if (!(queue->created = io->link(io, mpq_dir_fd(queue), name, "meta") == 0) &&
                 !mpq_meta_exists(queue))
            status =
                mpq_fail_errno(error, "%s: cannot link the new meta file into place", queue->path);
        else if (io->sync(io, mpq_dir_fd(queue)) != 0)
            status = mpq_fail_errno(error, "%s: cannot sync the directory", queue->path);
    }
    io->close(io, fd);
    (void)io->unlink(io, mpq_dir_fd(queue), name);
    return status;
}

/* ---- poisoning the queue after a failed flush */

struct poison {
    uint32_t failed_errno, stage;
};

static void set_poison(struct mpq_meta_slot *meta, void *arg)
{
    const struct poison *poison = arg;
    if (meta->poison_errno != 0)
        return;
    meta->poison_errno = poison->failed_errno;
    meta->poison_stage = poison->stage;
}

void mpq_poison(struct mpq_queue *queue, int failed_errno, uint32_t stage)
{
    if (!mpq_poison_in_memory(queue, failed_errno, stage))
        return;
    /* Also record the failure in the meta file. If that write fails too, recovery is still
     * triggered by poison_errno in the control file or, after a reboot, by the changed boot id. The
     * wait for the meta lock is limited so that the caller can report its error promptly. */
    struct poison poison = {mpq_load(queue->control->poison_errno), stage};
    struct mpq_call call = {queue->io->monotonic_ns(queue->io) + 1000 * MPQ_MS, nullptr, nullptr};
    (void)mpq_meta_update(queue, set_poison, &poison, &call, nullptr);
}

/* ---- high-water marks */

struct bounds {
    uint64_t seq, generation;
};

static void raise_bounds(struct mpq_meta_slot *meta, void *arg)
{
    struct bounds *bounds = arg;
    bounds->seq = meta->seq_high_water = mpq_max64(meta->seq_high_water, bounds->seq);
    bounds->generation = meta->generation_high_water =
        mpq_max64(meta->generation_high_water, bounds->generation);
}

mpq_status mpq_raise_high_water_marks(struct mpq_queue *queue, uint64_t seq, uint64_t generation,
                                      const struct mpq_call *call, struct mpq_error *error)
{
    struct bounds bounds = {seq, generation};
    mpq_status status = mpq_meta_update(queue, raise_bounds, &bounds, call, error);
    if (status == MPQ_OK) {
        mpq_atomic_max(&queue->control->seq_high_water, bounds.seq);
        mpq_atomic_max(&queue->control->generation_high_water, bounds.generation);
    }
    return status;
}

mpq_status mpq_sync_parent(struct mpq_queue *queue, struct mpq_error *error)
{
    mpq_io *io = queue->io;
    mpq_status status = MPQ_OK;
    int parent = io->open(io, mpq_dir_fd(queue), "..", O_RDONLY | O_DIRECTORY, 0);
    /* The parent directory may be unreadable because it belongs to another user. In that case,
     * assume that the queue's creator has synced it. */
    if (parent < 0)
        return errno == EACCES || errno == EPERM
                   ? MPQ_OK
                   : mpq_fail_errno(error, "%s: cannot open the parent directory", queue->path);
    if (io->sync(io, parent) != 0)
        status = mpq_fail_errno(error, "%s: cannot sync the parent directory", queue->path);
    io->close(io, parent);
    return status;
}
