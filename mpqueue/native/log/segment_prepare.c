/* segment_prepare.c - Create or reuse a segment file before the tail moves into it.
 *
 * The ring table in the control file has an entry for each segment, indexed by generation. A
 * preparer is a member that sets up a segment before it is used. Holding no lock, it sets the ring
 * entry to PREPARING, creates or reuses a file under a temporary name, and syncs the header. It
 * then links the file to its final name, syncs the directory and sets the entry to PREPARED.
 *
 * I1. A segment's header and name are durable before the tail moves into it.
 * I2. If preparers race, the first link() wins and the others delete their own files. Only
 *     reclamation removes the name of a segment that is in use.
 * I3. A dead preparer's entry is taken over. If a live preparer takes too long, or a waiter's
 *     deadline passes, the waiter prepares its own file.
 *
 * Model: tests/models/spin/segment.pml. */
#include "log/segment_prepare.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>

#include "base/error.h"
#include "base/linux.h"
#include "base/names.h"
#include "shm/control.h"
#include "shm/dead_process.h"
#include "shm/failed_flush.h"
#include "shm/handle.h"
#include "shm/meta.h"
#include "shm/sigbus.h"
#include "log/meta_snapshot.h"
#include "shm/wait.h"
#include "log/segment.h"
#include "log/segment_delete.h"

#define PREPARER_TIMEOUT_NS (500 * MPQ_MS)

/* Returns true if the consumer may copy items into segment `generation`, as compaction does. Such
 * copies may use two spare segments beyond the producers' limit. One spare is enough to compact a
 * half-empty segment. The second is needed if a crash has wasted part of the first. */
static bool spare_available(const struct mpq_queue *queue, uint64_t generation)
{
    return mpq_ring_used(queue, generation) <= mpq_ring_limit(queue) + 1;
}

static void preparing_name(struct mpq_queue *queue, char name[MPQ_NAME_MAX])
{
    static _Atomic uint32_t serial; /* makes names unique within this process */
    snprintf(name, MPQ_NAME_MAX, "preparing-%llu-%u", (unsigned long long)queue->incarnation,
             atomic_fetch_add(&serial, 1));
}

/* Deletes the file `name` if it is an unfinished segment file whose creator has died. */
static int remove_if_orphaned(void *argument, const char *name)
{
    struct mpq_queue *queue = argument;
    unsigned long long incarnation;
    if (sscanf(name, "preparing-%llu-", &incarnation) == 1 &&
        mpq_name_kind(name) == MPQ_NAME_NEW_SEGMENT && mpq_member_is_dead(queue, incarnation))
        (void)queue->io->unlink(queue->io, mpq_dir_fd(queue), name);
    return 0;
}

/* Finds a reclaimed segment file of `bytes` bytes that was kept for reuse, and renames it to
 * `name`. Returns its descriptor, or -1 if no such file is usable. */
static int reuse_kept_file(struct mpq_queue *queue, uint64_t bytes, const char *name)
{
    struct mpq_control *control = queue->control;
    mpq_io *io = queue->io;
    uint64_t oldest = mpq_load(control->oldest_generation);
    if (bytes != queue->segment_size)
        return -1;
    for (uint64_t back = 1; back <= MPQ_KEPT_RANGE && back <= oldest; back++) {
        uint64_t generation = oldest - back;
        struct mpq_ring_entry *entry = mpq_ring_at(queue, generation);
        uint64_t state = atomic_load(&entry->state);
        if (MPQ_STATE_CODE(state) != MPQ_RING_KEPT || mpq_load(entry->generation) != generation)
            continue;
        if (!atomic_compare_exchange_strong(&entry->state, &state, MPQ_STATE(0, MPQ_RING_EMPTY)))
            continue;
        char kept[MPQ_NAME_MAX];
        mpq_segment_name(generation, kept);
        /* Do not reuse a file that was trimmed. Some of its disk blocks were freed, so writing to
         * it could fail on a full disk. */
        const bool allocated = mpq_segment_trimmed_bytes(queue, generation) == 0;
        if (io->rename(io, mpq_dir_fd(queue), kept, name) != 0) {
            /* The ring entry is already EMPTY, so nothing refers to the file any more. Delete
             * it. */
            (void)mpq_segment_delete(queue, kept);
            mpq_store(entry->bytes, 0);
            continue;
        }
        int fd = io->open(io, mpq_dir_fd(queue), name, O_RDWR, 0);
        struct stat now;
        /* Reuse the file only if its byte MPQ_BYTE_VIEWS can be locked. The lock fails while any
         * process, such as a forked child, still has zero-copy views of the file. Do not overwrite
         * a file that has another hard link either. */
        if (fd >= 0 && allocated && io->lock(io, fd, F_WRLCK, MPQ_BYTE_VIEWS, 1) == 0 &&
            io->fstat(io, fd, &now) == 0 && (uint64_t)now.st_size == bytes &&
            (uint64_t)now.st_blocks * 512 >= bytes && now.st_nlink <= 1 &&
            io->lock(io, fd, F_UNLCK, MPQ_BYTE_VIEWS, 1) == 0)
            return fd;
        if (fd >= 0)
            io->close(io, fd);
        (void)io->unlink(io, mpq_dir_fd(queue), name);
        mpq_store(entry->bytes, 0);
    }
    return -1;
}

/* Returns how much disk space a dead-letter queue must leave free when it creates a segment of
 * `bytes`. The space is needed to redrive dead letters (return them to the main queue). A redrive
 * may have to create a segment in the main queue before it can delete the dead letters, which would
 * be impossible if they had filled the disk.
 *
 * The result is enough to redrive the dead letter that is being stored, or any earlier one that
 * fits in segment_size. The formula must match for_dead_letter() in doctor/space.py. */
static uint64_t space_for_redrive(const struct mpq_queue *queue, uint64_t bytes)
{
    const uint64_t resolved = mpq_consumer_record_read(queue->control).totals.resolved_bytes;
    const uint64_t total = mpq_tail_read(queue->control).bytes;
    const uint64_t backlog = mpq_excess(total, resolved);
    return mpq_max64(bytes, mpq_min64(MPQ_SEGMENT_FIRST + backlog, queue->segment_size));
}

static mpq_status create_file(struct mpq_queue *queue, uint64_t bytes, const char *name, int *out,
                              struct mpq_error *error)
{
    mpq_io *io = queue->io;
    const uint64_t reserve = queue->stores_dead_letters ? space_for_redrive(queue, bytes) : 0;
    if (reserve != 0 && mpq_filesystem_free_bytes(io, mpq_dir_fd(queue)) < bytes + reserve) {
        errno = ENOSPC;
        return mpq_fail_errno(error,
                              "%s: cannot allocate a segment of %llu bytes and still leave the "
                              "%llu bytes that are needed to redrive dead letters",
                              queue->path, (unsigned long long)bytes, (unsigned long long)reserve);
    }
    int fd = io->open(io, mpq_dir_fd(queue), name, O_RDWR | O_CREAT | O_EXCL, 0600);
    if (fd < 0)
        return mpq_fail_errno(error, "%s: cannot create a segment file", queue->path);
    struct stat now;
    if (io->chmod(io, fd, mpq_file_mode(queue)) != 0 || io->allocate(io, fd, bytes) != 0 ||
        io->fstat(io, fd, &now) != 0)
        goto failed;
    if ((uint64_t)now.st_blocks * 512 < bytes) { /* The filesystem did not reserve the blocks. */
        errno = ENOSPC;
        goto failed;
    }
    *out = fd;
    return MPQ_OK;
failed:;
    mpq_status status = mpq_fail_errno(error, "%s: cannot allocate a segment of %llu bytes",
                                       queue->path, (unsigned long long)bytes);
    io->close(io, fd);
    (void)io->unlink(io, mpq_dir_fd(queue), name);
    return status;
}

/* Writes and syncs both copies of the segment header. This uses a mapping and msync, because fsync
 * would flush the whole file, and a reused file may have many dirty pages with obsolete data. */
static int store_header(mpq_io *io, int fd, const struct mpq_segment_header *header,
                        const struct mpq_meta_slot *meta)
{
    uint8_t *base = io->map(io, fd, MPQ_SEGMENT_FIRST, true);
    if (base == nullptr)
        return -1;
    /* Disable readahead. It would fill the page cache with the file's unwritten pages, and
     * data_end() would then report them as data, so that a new file would look like a used one. */
    (void)io->advise(io, base, MPQ_SEGMENT_FIRST, MADV_RANDOM);
    const struct mpq_meta_snapshot snapshot = mpq_meta_snapshot_of(meta);
    uint8_t *const copies[2] = {base + MPQ_SEGMENT_HEADER_A, base + MPQ_SEGMENT_HEADER_B};
    for (int i = 0; i < 2; i++) {
        memcpy(copies[i], header, sizeof *header);
        memcpy(copies[i] + MPQ_META_SNAPSHOT_OFFSET, &snapshot, sizeof snapshot);
    }
    int rc = io->msync(io, base, MPQ_SEGMENT_FIRST);
    int saved = errno;
    io->unmap(io, base, MPQ_SEGMENT_FIRST);
    errno = saved;
    return rc;
}

/* Writes the header, links the file to its final name, and sets *installed_bytes to the size of the
 * file with that name.
 *
 * If this process is slow, other processes may already have created, used and reclaimed the same
 * segment. The new file is then obsolete, and *installed_bytes is 0.
 *
 * An obsolete file is always deleted, even if reclamation runs concurrently. This function links
 * the file and then checks oldest_generation, whereas reclamation advances oldest_generation and
 * then looks for the file. At least one of the two therefore notices that the file is obsolete. */
static mpq_status install_file(struct mpq_queue *queue, int fd, uint64_t generation, uint64_t bytes,
                               const char *name, uint64_t *installed_bytes, struct mpq_error *error)
{
    mpq_io *io = queue->io;
    const struct mpq_segment_header header = mpq_segment_header_for(queue, generation, bytes);
    char final[MPQ_NAME_MAX];
    mpq_segment_name(generation, final);
    struct stat now;
    struct mpq_meta_slot meta;
    const mpq_status read = mpq_meta_read(queue, &meta, error);
    if (read != MPQ_OK)
        return read;
    if (store_header(io, fd, &header, &meta) != 0)
        return mpq_fail_errno(error, "%s: cannot write the header of segment %llu", queue->path,
                              (unsigned long long)generation);
    const bool linked = io->link(io, mpq_dir_fd(queue), name, final) == 0;
    if (!linked && errno != EEXIST)
        return mpq_fail_errno(error, "%s: cannot link segment %llu into place", queue->path,
                              (unsigned long long)generation);
    if (generation < atomic_load(&queue->control->oldest_generation)) {
        if (linked)
            (void)io->unlink(io, mpq_dir_fd(queue), final);
        *installed_bytes = 0;
        return MPQ_OK;
    }
    if (io->stat(io, mpq_dir_fd(queue), final, &now) != 0) {
        *installed_bytes = 0;
        /* Another producer created this segment first, and it has since been consumed and
         * deleted. */
        if (errno == ENOENT)
            return MPQ_OK;
        return mpq_fail_errno(error, "%s: cannot stat %s", queue->path, final);
    }
    if (io->sync(io, mpq_dir_fd(queue)) != 0) {
        int saved = errno;
        mpq_poison(queue, saved, MPQ_STAGE_DIRECTORY);
        return mpq_fail_flush(queue, "the directory", saved, error);
    }
    /* Report a nonzero size even if another program has truncated the file to 0 bytes. The caller
     * takes 0 to mean that no file was installed, so the put would keep trying to create the
     * segment forever. With a nonzero size, the put finds that the file is corrupt and skips the
     * segment. */
    *installed_bytes = mpq_max64((uint64_t)now.st_size, MPQ_PAGE);
    return MPQ_OK;
}

/* Raises the high-water marks in meta, if necessary, to cover a new segment's generation and the
 * sequence numbers of its items.
 *
 * Call this only after the segment file exists, because recovery takes the raised values as proof
 * that the file was created. If a crash occurred after raising them but before creating the file,
 * recovery would report the loss of a segment that never existed. */
static mpq_status raise_high_water_marks(struct mpq_queue *queue, uint64_t generation,
                                         const struct mpq_call *call, struct mpq_error *error)
{
    struct mpq_control *control = queue->control;
    const uint64_t ahead = 4 * (queue->segment_size / MPQ_FRAME_ALIGN / 2) + MPQ_BATCH_MAX;
    uint64_t seq_bound = 0, generation_bound = 0;
    struct mpq_tail_snapshot tail;
    if (!mpq_tail_read_verified(control, &tail))
        return mpq_fail_overwritten(queue, error);
    if (tail.next_seq + ahead > mpq_load(control->seq_high_water))
        seq_bound = tail.next_seq + ahead + MPQ_SEQ_BLOCK;
    if (generation >= mpq_load(control->generation_high_water))
        generation_bound = generation + MPQ_GENERATION_BLOCK;
    return seq_bound == 0 && generation_bound == 0
               ? MPQ_OK
               : mpq_raise_high_water_marks(queue, seq_bound, generation_bound, call, error);
}

static mpq_status build(struct mpq_queue *queue, uint64_t generation, uint64_t bytes,
                        const struct mpq_call *call, struct mpq_error *error)
{
    struct mpq_control *control = queue->control;
    mpq_io *io = queue->io;
    char name[MPQ_NAME_MAX];
    preparing_name(queue, name);
    mpq_status status = mpq_check_files_exist(queue, error);
    if (status != MPQ_OK)
        return status;
    /* Delete the temporary files of members that died while preparing a segment. Recovery also
     * deletes them, but it does not run while any process has the queue open. */
    (void)io->list(io, mpq_dir_fd(queue), remove_if_orphaned, queue);
    int fd = reuse_kept_file(queue, bytes, name);
    bool reused = fd >= 0;
    if (!reused)
        status = create_file(queue, bytes, name, &fd, error);
    if (status != MPQ_OK)
        return status;
    uint64_t installed_bytes = bytes;
    status = install_file(queue, fd, generation, bytes, name, &installed_bytes, error);
    io->close(io, fd);
    (void)io->unlink(io, mpq_dir_fd(queue), name);
    if (status == MPQ_OK && installed_bytes != 0)
        status = raise_high_water_marks(queue, generation, call, error);
    if (status != MPQ_OK || installed_bytes == 0)
        return status;
    atomic_fetch_add_explicit(reused ? &control->segments_reused : &control->segments_made, 1,
                              memory_order_relaxed);
    struct mpq_ring_entry *entry = mpq_ring_at(queue, generation);
    uint64_t state = atomic_load(&entry->state);
    while (MPQ_STATE_CODE(state) != MPQ_RING_PREPARED ||
           mpq_load(entry->generation) != generation) {
        /* Do not mark the segment as PREPARED if other members have filled and reclaimed it while
         * this member was creating the file. */
        if (generation < atomic_load(&control->oldest_generation) ||
            (MPQ_STATE_CODE(state) == MPQ_RING_KEPT && mpq_load(entry->generation) == generation))
            break;
        mpq_store(entry->bytes, installed_bytes);
        mpq_store(entry->freed_at, 0);
        mpq_store(entry->generation, generation);
        /* Memory ordering (prepared): this release pairs with the acquire in mpq_ring_ready. */
        if (atomic_compare_exchange_strong(&entry->state, &state,
                                           MPQ_STATE(queue->incarnation, MPQ_RING_PREPARED)))
            break;
    }
    return MPQ_OK;
}

static bool acquire_entry(struct mpq_queue *queue, struct mpq_ring_entry *entry,
                          uint64_t generation)
{
    uint64_t state = atomic_load(&entry->state);
    unsigned code = MPQ_STATE_CODE(state);
    if (code == MPQ_RING_PREPARED && mpq_load(entry->generation) == generation)
        return false; /* Another thread or process has just created the segment. */
    if (code == MPQ_RING_PREPARING && !mpq_member_is_dead(queue, MPQ_STATE_INC(state)))
        return false;
    return atomic_compare_exchange_strong(&entry->state, &state,
                                          MPQ_STATE(queue->incarnation, MPQ_RING_PREPARING));
}

static void release_entry(struct mpq_queue *queue, struct mpq_ring_entry *entry)
{
    uint64_t state = MPQ_STATE(queue->incarnation, MPQ_RING_PREPARING);
    (void)atomic_compare_exchange_strong(&entry->state, &state, MPQ_STATE(0, MPQ_RING_EMPTY));
}

static mpq_status prepare(struct mpq_queue *queue, uint64_t generation, uint64_t bytes, bool spare,
                          const struct mpq_call *call, struct mpq_error *error)
{
    MPQ_ASSERT_MAY_SLEEP(queue);
    struct mpq_control *control = queue->control;
    struct mpq_ring_entry *entry = mpq_ring_at(queue, generation);
    uint64_t deadline = 0;
    for (;;) {
        if (mpq_ring_ready(queue, generation) && (spare || !mpq_ring_is_spare(queue, generation)))
            return MPQ_OK;
        /* The max_segments check also fails if other members have already filled and reclaimed this
         * segment, because the unsigned subtraction in mpq_ring_used() can then underflow. The
         * queue is not full in that case. */
        if (!(spare ? spare_available : mpq_ring_has_space)(queue, generation))
            return generation < atomic_load(&control->oldest_generation)
                       ? MPQ_OK
                       : mpq_fail_ring_full(queue, generation, bytes, error);
        uint64_t now = queue->io->monotonic_ns(queue->io);
        if (deadline == 0)
            deadline = mpq_min64(now + PREPARER_TIMEOUT_NS,
                                 mpq_max64(call->deadline_ns, now + MPQ_GRACE_NS));
        bool owned = acquire_entry(queue, entry, generation);
        if (owned || now >= deadline) {
            mpq_status status = build(queue, generation, bytes, call, error);
            if (owned && status != MPQ_OK)
                release_entry(queue, entry);
            mpq_wake(queue, &control->segment_event, &control->segment_waiting);
            return status;
        }
        struct mpq_waiter waiter = mpq_wait_arm(&control->segment_event, &control->segment_waiting);
        if (mpq_ring_ready(queue, generation))
            return MPQ_OK;
        const struct mpq_call unbounded = {UINT64_MAX, call->check, call->arg};
        const mpq_status status = mpq_wait_sleep(queue, &waiter, &unbounded,
                                                 mpq_min64(20 * MPQ_MS, deadline - now), error);
        if (status != MPQ_OK)
            return status;
    }
}

mpq_status mpq_segment_prepare(struct mpq_queue *queue, uint64_t generation, uint64_t bytes,
                               const struct mpq_call *call, struct mpq_error *error)
{
    return prepare(queue, generation, bytes, false, call, error);
}

mpq_status mpq_segment_prepare_spare(struct mpq_queue *queue, uint64_t generation, uint64_t bytes,
                                     const struct mpq_call *call, struct mpq_error *error)
{
    /* If the segment exceeds the producers' limit, record it as a spare segment before creating it,
     * so that producers cannot start using it. */
    if (!mpq_ring_has_space(queue, generation))
        mpq_atomic_max(&queue->control->spare_generation, generation);
    return prepare(queue, generation, bytes, true, call, error);
}
