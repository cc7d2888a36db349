/* cursor.c - Make acks durable in the cursor file, on demand or from a background thread.
 *
 * The file has two slots, which are written alternately. Each slot contains the window start, the
 * ack window, the number of held items, and the totals.
 *
 * I1. A torn or corrupt slot causes redelivery but never loss, because the older slot is intact.
 * I2. A snapshot of the consumer's state is taken under consumer->mutex, so no ack can change it
 *     midway.
 * I3. A new consumer syncs the file before writing, and does not overwrite the newest valid slot.
 * I4. A segment's file is freed only after both slots show that all of its items are resolved.
 * I5. A cursor write takes the snapshot, syncs the marks in the frames, and only then writes the
 *     slot. A slot thus never depends on a mark that is not on disk. */
#include "ack/cursor.h"

#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <string.h>

#include "base/descriptor.h"
#include "base/error.h"
#include "shm/control.h"
#include "shm/failed_flush.h"
#include "shm/handle.h"
#include "shm/member.h"
#include "shm/meta.h"
#include "log/flush.h"
#include "log/flush_timer.h"
#include "producer/dedup_file.h"
#include "ack/ack.h"
#include "ack/inflight.h"
#include "ack/reclaim.h"
#include "ack/timer.h"

static uint64_t slot_bytes(const struct mpq_queue *queue)
{
    return MPQ_CURSOR_SLOT_BYTES(queue->initial_options.window_items);
}

static uint64_t slot_hash(const struct mpq_queue *queue, uint8_t *slot)
{
    struct mpq_cursor_slot *head = (void *)slot;
    uint64_t kept = head->hash;
    head->hash = 0;
    uint64_t hash = mpq_xxh64(slot, head->slot_bytes, queue->hash_seed);
    head->hash = kept;
    return hash;
}

uint64_t mpq_cursor_finalize(struct mpq_queue *queue, uint8_t *slot)
{
    struct mpq_cursor_slot *head = (void *)slot;
    const uint32_t *bitmap = (const void *)(slot + MPQ_CURSOR_HEADER);
    while (head->window != 0 && bitmap[head->window / 32 - 1] == 0)
        head->window -= 32;
    head->magic = MPQ_CURSOR_MAGIC;
    head->version = MPQ_FORMAT_VERSION;
    head->slot_bytes = MPQ_CURSOR_HEADER + head->window / 8;
    head->attempts_count = 0;
    memcpy(head->uuid, queue->uuid, 16);
    head->hash = slot_hash(queue, slot);
    /* Write whole pages, so that the kernel need not read them first. */
    const uint64_t bytes = (head->slot_bytes + MPQ_PAGE - 1) & ~(uint64_t)(MPQ_PAGE - 1);
    memset(slot + head->slot_bytes, 0, bytes - head->slot_bytes);
    return bytes;
}

static bool has_valid_size(const struct mpq_queue *queue, const struct mpq_cursor_slot *head)
{
    if (head->window > queue->initial_options.window_items || head->window % 32 != 0)
        return false;
    if (head->version == 1)
        return head->slot_bytes == slot_bytes(queue) && head->attempts_count <= MPQ_CURSOR_ATTEMPTS;
    return head->version == MPQ_FORMAT_VERSION && head->attempts_count == 0 &&
           head->slot_bytes == MPQ_CURSOR_HEADER + head->window / 8;
}

int mpq_cursor_read(struct mpq_queue *queue, int fd, int index, uint8_t *slot)
{
    const uint64_t bytes = slot_bytes(queue);
    const struct mpq_cursor_slot *head = (void *)slot;
    struct stat now;
    if (queue->io->fstat(queue->io, fd, &now) != 0)
        return -1;
    /* Read a truncated file as if mpq_cursor_open() had already extended it with zeros. */
    const uint64_t offset = (uint64_t)index * bytes;
    const uint64_t present = mpq_min64(bytes, mpq_excess((uint64_t)now.st_size, offset));
    memset(slot + present, 0, bytes - present);
    if (mpq_io_read(queue->io, fd, slot, present, offset) != 0)
        return -1;
    return head->magic == MPQ_CURSOR_MAGIC && has_valid_size(queue, head) &&
                   memcmp(head->uuid, queue->uuid, 16) == 0 && head->window_start <= MPQ_SEQ_MAX &&
                   head->next_seq <= MPQ_SEQ_MAX && head->held_items <= MPQ_SEQ_MAX &&
                   head->hash == slot_hash(queue, slot)
               ? 0
               : 1;
}

/* Creates the cursor file and returns its descriptor, or -1 with errno set. The permissions are set
 * under a temporary name, so that a killed process cannot leave behind a cursor file that other
 * users are unable to open. */
static int create_cursor(struct mpq_queue *queue)
{
    mpq_io *io = queue->io;
    const int directory = mpq_dir_fd(queue);
    if (io->unlink(io, directory, "cursor-new") != 0 && errno != ENOENT)
        return -1;
    const int fd = io->open(io, directory, "cursor-new", O_RDWR | O_CREAT | O_EXCL, 0600);
    if (fd < 0 || (io->chmod(io, fd, mpq_file_mode(queue)) == 0 &&
                   io->rename(io, directory, "cursor-new", "cursor") == 0))
        return fd;
    const int saved = errno;
    io->close(io, fd);
    (void)io->unlink(io, directory, "cursor-new");
    errno = saved;
    return -1;
}

uint64_t mpq_cursor_missing_bytes(struct mpq_queue *queue)
{
    const uint64_t bytes = 2 * slot_bytes(queue);
    struct stat now;
    if (queue->io->stat(queue->io, mpq_dir_fd(queue), "cursor", &now) != 0)
        return errno == ENOENT ? bytes : 0;
    return mpq_excess(bytes, (uint64_t)now.st_size & ~(uint64_t)(MPQ_PAGE - 1));
}

mpq_status mpq_cursor_open(struct mpq_queue *queue, int *out, struct mpq_error *error)
{
    mpq_io *io = queue->io;
    const uint64_t bytes = 2 * slot_bytes(queue);
    int fd = io->open(io, mpq_dir_fd(queue), "cursor", O_RDWR, 0);
    /* No other process can be creating the file at the same time, because the caller is the
     * consumer or has exclusive access. */
    if (fd < 0 && errno == ENOENT)
        fd = create_cursor(queue);
    if (fd < 0)
        return mpq_fail_errno(error, "%s: cannot open the cursor file", queue->path);
    struct stat now;
    if (io->fstat(io, fd, &now) != 0)
        goto failed;
    if ((uint64_t)now.st_size < bytes) {
        /* The file may be new, so sync its directory entry. Do so before extending the file,
         * because a process that finds a full-size file does not sync the directory. In the
         * opposite order, a kill between the two steps would leave the directory entry unsynced. */
        if (io->sync(io, mpq_dir_fd(queue)) != 0 || io->allocate(io, fd, bytes) != 0 ||
            io->sync(io, fd) != 0)
            goto failed;
    } else if (io->datasync(io, fd) != 0) {
        goto failed;
    }
    *out = fd;
    return MPQ_OK;
failed:;
    mpq_status status = mpq_fail_errno(error, "%s: cannot prepare the cursor file (%llu bytes)",
                                       queue->path, (unsigned long long)bytes);
    io->close(io, fd);
    return status;
}

/* Returns a number that changes with every delivery, nack and lease expiry. The cursor file stores
 * the counts of these events, so a change means that the file is out of date even if no item was
 * acked. */
static uint64_t activity_count(const struct mpq_control *control)
{
    return mpq_load(control->delivered_items) + mpq_load(control->nacked_items) +
           mpq_load(control->expired_leases);
}

mpq_status mpq_cursor_attach(struct mpq_consumer *consumer, struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    int fd = -1;
    mpq_status status = mpq_cursor_open(queue, &fd, error);
    if (status != MPQ_OK)
        return status;
    mpq_descriptor_adopt(queue->io, &consumer->cursor_file, fd);
    const struct mpq_cursor_slot *head = (void *)consumer->cursor_buffer;
    int newest = 1;
    for (int i = 0; i < 2; i++) {
        int rc = mpq_cursor_read(queue, fd, i, consumer->cursor_buffer);
        if (rc < 0)
            return mpq_fail_errno(error, "%s: cannot read the cursor file", queue->path);
        if (rc != 0)
            continue;
        consumer->slot_committed_mark_number[i] = head->committed_mark_number;
        consumer->slot_position[i] = head->window_position;
        if (head->number >= consumer->cursor_number) {
            consumer->cursor_number = head->number;
            consumer->moves_flushed = head->moved_items;
            /* timer.c needs a wall-clock time by which the previous consumers had stored all their
             * retry delays. If the clock later shows an earlier time, it must have been set back.
             * The time at which this slot was written is such a time, unless a delivery, nack or
             * lease expiry has happened since. In that case, store 0, which means unknown. */
            const bool current =
                head->delivered_items + head->nacked_items + head->expired_leases ==
                activity_count(queue->control);
            consumer->retries_stored_at = current ? head->written_at : 0;
            newest = i;
        }
    }
    consumer->cursor_next = 1 - newest;
    /* Treat the cursor file as out of date, because the previous consumer may have died before it
     * wrote its last acks to disk. */
    consumer->cursor_dirty = true;
    return MPQ_OK;
}

/* ---- writing a cursor slot */

static void fill_bitmap(const struct mpq_queue *queue, struct mpq_cursor_slot *head)
{
    uint32_t *bitmap = (void *)((uint8_t *)head + MPQ_CURSOR_HEADER);
    const uint64_t first = head->window_start >> 5;
    const uint32_t words =
        (uint32_t)mpq_min64(queue->window_words, (head->next_seq >> 5) + 1 - first);
    for (uint32_t i = 0; i < words; i++) {
        const struct mpq_window_word *word = mpq_window_word_at(queue, (first + i) << 5);
        uint64_t value = mpq_load(word->value);
        bool valid =
            value == ~mpq_load(word->complement) && value >> 32 == ((first + i) & 0xFFFFFFFFu);
        bitmap[i] = valid ? (uint32_t)value : 0;
    }
    head->window = words * 32;
}

static void snapshot(struct mpq_consumer *consumer)
{
    struct mpq_queue *queue = consumer->queue;
    struct mpq_control *control = queue->control;
    memset(consumer->cursor_buffer, 0, MPQ_CURSOR_HEADER);
    struct mpq_cursor_slot *head = (void *)consumer->cursor_buffer;
    const struct mpq_consumer_snapshot *record = &consumer->record;
    head->number = consumer->cursor_number + 1;
    head->window_start = record->window_start;
    head->window_position = record->window_position;
    const struct mpq_tail_snapshot tail = mpq_tail_read(control);
    head->next_seq = tail.next_seq;
    head->claimed_items = tail.items;
    head->claimed_bytes = tail.bytes;
    /* control->durable_items has no checksum and could be corrupt, so limit it to the number of
     * claimed items. */
    head->durable_items = mpq_min64(mpq_load(control->durable_items), tail.items);
    head->recoveries = mpq_load(control->recoveries);
    head->durable_position = mpq_load(control->durable_position);
    head->epoch = control->epoch;
    head->written_at = queue->io->wall_ns(queue->io);
    head->totals = record->totals;
    head->totals.torn_items = mpq_load(control->torn_items);
    head->delivered_items = mpq_load(control->delivered_items);
    head->redelivered_items = mpq_load(control->redelivered_items);
    head->nacked_items = mpq_load(control->nacked_items);
    head->loss_events = mpq_load(control->loss_events);
    head->lost_segments = mpq_load(control->lost_segments);
    mpq_members_sum(queue, &head->full_items, &head->dropped_items);
    head->expired_leases = mpq_load(control->expired_leases);
    head->dead_items = mpq_load(control->dead_items);
    head->moved_items = mpq_load(control->moved_items);
    consumer->cursor_activity = activity_count(control);
    head->held_items = record->held_items;
    head->committed_mark_number = record->committed_mark_number;
    fill_bitmap(queue, head);
}

static mpq_status snapshot_guarded(struct mpq_consumer *consumer, struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    mpq_resolve_commit(consumer);
    snapshot(consumer);
    consumer->cursor_dirty = false;
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

/* Overwrites the older of the two cursor slots with the current acks and counters, and syncs the
 * file. The caller holds cursor_mutex. */
static mpq_status try_write_slot(struct mpq_consumer *consumer, struct mpq_error *error)
{
    MPQ_ASSERT_PTHREAD_LOCKED(&consumer->cursor_mutex);
    struct mpq_queue *queue = consumer->queue;
    mpq_io *io = queue->io;
    if (consumer->cursor_file.number < 0) /* Another thread closed the consumer. */
        return mpq_fail(error, MPQ_CLOSED, "%s: this consumer was closed", queue->path);
    if (mpq_load(queue->control->poison_errno) != 0)
        return mpq_fail_poisoned(queue, error);
    mpq_status status = snapshot_guarded(consumer, error);
    /* If the control file was overwritten, the acks and counters that were just copied from it may
     * be wrong, so do not write them to disk. */
    if (status == MPQ_OK)
        status = mpq_check_control(queue, error);
    if (status != MPQ_OK)
        return status;
    const struct mpq_cursor_slot *head = (void *)consumer->cursor_buffer;
    const int slot = consumer->cursor_next;
    /* If items were moved to the tail since the last write, flush their copies first. Otherwise the
     * ack of an original could reach the disk before its copy, and a power cut would lose the item.
     * Only an item that was moved under the durability policy `none` can have an unflushed copy.
     * Flush under every policy nevertheless, because the policy may have changed since the move. */
    if (head->moved_items != consumer->moves_flushed &&
        (status = mpq_flush_now(queue, error)) != MPQ_OK)
        return status;
    if ((status = mpq_held_sync(consumer, error)) != MPQ_OK ||
        (status = mpq_dedup_save_lost(queue, error)) != MPQ_OK)
        return status;
    const int fd = mpq_file_fd(queue, &consumer->cursor_file, "cursor");
    if (fd < 0) {
        errno = EBADF;
        return mpq_fail_errno(
            error, "%s: cannot write the cursor file (recent acks will not survive a reboot)",
            queue->path);
    }
    const uint64_t bytes = mpq_cursor_finalize(queue, consumer->cursor_buffer);
    /* The queue stays usable after a failed write, because the other cursor slot is intact, and the
     * next write replaces the corrupt one. */
    if (mpq_io_write(io, fd, consumer->cursor_buffer, bytes, (uint64_t)slot * slot_bytes(queue)) !=
        0)
        return mpq_fail_errno(
            error,
            "%s: cannot save acks in the cursor file (recent acks will not survive a "
            "reboot until a later write succeeds)",
            queue->path);
    if (io->datasync(io, fd) != 0) {
        const int failed = errno;
        mpq_poison(queue, failed, MPQ_STAGE_CURSOR);
        return mpq_fail_acks_unsynced(queue, failed, error);
    }
    /* The acks are not durable if the queue's files have been deleted. */
    if (mpq_check_files_exist(queue, error) == MPQ_REMOVED)
        return MPQ_REMOVED;
    consumer->cursor_number = head->number;
    consumer->moves_flushed = head->moved_items;
    consumer->cursor_next = 1 - slot;
    consumer->slot_committed_mark_number[slot] = head->committed_mark_number;
    consumer->slot_position[slot] = head->window_position;
    mpq_counter_add(queue->control->cursor_writes, 1);
    return MPQ_OK;
}

/* Calls try_write_slot(). After any failure the acks count as unsaved again, so that the next sync
 * cannot succeed without writing them. */
static mpq_status write_slot(struct mpq_consumer *consumer, struct mpq_error *error)
{
    const mpq_status status = try_write_slot(consumer, error);
    if (status != MPQ_OK) {
        mpq_mutex_lock(&consumer->mutex);
        consumer->cursor_dirty = true;
        mpq_mutex_unlock(&consumer->mutex);
    }
    return status;
}

mpq_status mpq_cursor_write(struct mpq_consumer *consumer, struct mpq_error *error)
{
    MPQ_ASSERT_UNLOCKED(&consumer->mutex);
    pthread_mutex_lock(&consumer->cursor_mutex);
    mpq_status status = write_slot(consumer, error);
    pthread_mutex_unlock(&consumer->cursor_mutex);
    return status;
}

static mpq_status sync_if_dirty(struct mpq_consumer *consumer, struct mpq_error *error)
{
    mpq_status status = MPQ_OK;
    pthread_mutex_lock(&consumer->cursor_mutex);
    /* Skip the write if the cursor file is up to date, as when another thread has just written
     * it. */
    mpq_mutex_lock(&consumer->mutex);
    bool dirty = consumer->cursor_dirty || consumer->record_open || consumer->record_changed ||
                 consumer->cursor_activity != activity_count(consumer->queue->control);
    mpq_mutex_unlock(&consumer->mutex);
    if (dirty)
        status = write_slot(consumer, error);
    pthread_mutex_unlock(&consumer->cursor_mutex);
    return status;
}

mpq_status mpq_consumer_sync(struct mpq_consumer *consumer, struct mpq_error *error)
{
    mpq_status status = mpq_consumer_enter(consumer, error);
    if (status != MPQ_OK)
        return status;
    status = sync_if_dirty(consumer, error);
    mpq_exit(consumer->queue);
    return status;
}

mpq_status mpq_cursor_sync_on_close(struct mpq_consumer *consumer, struct mpq_error *error)
{
    mpq_status status = mpq_consumer_sync(consumer, error);
    const uint64_t older_position =
        mpq_min64(consumer->slot_position[0], consumer->slot_position[1]);
    /* A segment file can be freed only when both cursor slots show that its items are resolved.
     * Write the second slot too if it lacks acks that could free a file. */
    if (status == MPQ_OK &&
        (MPQ_POSITION_GEN(consumer->record.window_position) > MPQ_POSITION_GEN(older_position) ||
         consumer->slot_committed_mark_number[0] != consumer->slot_committed_mark_number[1]))
        status = mpq_cursor_write(consumer, error);
    return status;
}

/* ---- the cursor writer thread, which is started on demand. It syncs acks and frees segments. It
 * also ends delays and leases, so that other processes see correct counts while the application is
 * busy. Under the interval policy, it flushes the overdue items of producers that have died. */

static uint64_t window_generation(const struct mpq_consumer *consumer)
{
    return MPQ_POSITION_GEN(consumer->record.window_position);
}

#define RETRY_NS (250 * MPQ_MS)
#define DELAY_CHECK_MIN_NS (10 * MPQ_MS)
/* The writer thread checks the delayed items at least this often, so that it notices a change of
 * the wall clock. */
#define DELAY_CHECK_MAX_NS (1000 * MPQ_MS)
#define IDLE_WAIT_NS (3600000 * MPQ_MS)

/* Returns true if an earlier mpq_reclaim() could not free all the disk space of resolved items, for
 * example because the `retain` option keeps them or a system call failed. */
static bool has_unreclaimed(const struct mpq_consumer *consumer)
{
    return mpq_load(consumer->queue->control->oldest_generation) < consumer->reclaimed ||
           consumer->held.unfreed;
}

static bool can_reclaim(const struct mpq_consumer *consumer)
{
    return window_generation(consumer) > consumer->reclaimed || consumer->held.emptied;
}

/* Sleeps until wake_writer() is called or `ns` nanoseconds have passed, and releases
 * consumer->mutex meanwhile. Returns false on timeout. */
static bool writer_wait(struct mpq_consumer *consumer, uint64_t ns)
{
    mpq_io *io = consumer->queue->io;
    const uint32_t seen = mpq_load(consumer->writer_event);
    consumer->writer_asleep = true;
    mpq_mutex_unlock(&consumer->mutex);
    const bool woken = io->futex_wait(io, &consumer->writer_event, seen, ns) == 0;
    mpq_mutex_lock(&consumer->mutex);
    consumer->writer_asleep = false;
    return woken || mpq_load(consumer->writer_event) != seen;
}

static void wake_writer(struct mpq_consumer *consumer)
{
    mpq_counter_add(consumer->writer_event, 1);
    if (consumer->writer_asleep)
        (void)consumer->queue->io->futex_wake(consumer->queue->io, &consumer->writer_event, 1);
}

/* Puts the cursor writer thread to sleep until it is woken or its next periodic check is due. If
 * the sleep times out, this function also does two periodic tasks:
 * - It flushes any items that are overdue under the policy `interval`.
 * - It tries again to free the segments that an earlier reclamation could not free. */
static void writer_idle(struct mpq_consumer *consumer)
{
    const bool unreclaimed = has_unreclaimed(consumer);
    uint64_t ns =
        mpq_min64(unreclaimed ? RETRY_NS : IDLE_WAIT_NS, mpq_interval_check_ns(consumer->queue));
    consumer->writer_deadline = mpq_next_deadline(consumer);
    if (consumer->writer_deadline != UINT64_MAX) {
        const uint64_t now = mpq_now(consumer);
        const uint64_t left = mpq_max64(consumer->writer_deadline, now + DELAY_CHECK_MIN_NS) - now;
        ns = mpq_min64(ns, mpq_min64(left, DELAY_CHECK_MAX_NS));
    }
    if (writer_wait(consumer, ns))
        return;
    mpq_mutex_unlock(&consumer->mutex);
    mpq_flush_if_due(consumer->queue);
    if (unreclaimed)
        mpq_reclaim(consumer);
    mpq_mutex_lock(&consumer->mutex);
}

/* Syncs the acks, and frees segments if that was requested. Releases consumer->mutex meanwhile.
 * If the write fails but may succeed later, requests another sync and reclamation, and returns
 * false. */
static bool serve_requests(struct mpq_consumer *consumer)
{
    struct mpq_queue *queue = consumer->queue;
    const bool reclaim = consumer->writer_reclaim_requested;
    consumer->writer_sync_requested = consumer->writer_reclaim_requested = false;
    consumer->held.emptied &= !reclaim;
    mpq_mutex_unlock(&consumer->mutex);
    /* This background work has no caller to report errors to, so they are reported later. A failed
     * flush is recorded in shared memory, and after a failed write the acks still count as unsaved.
     * The next call that needs the acks on disk therefore fails or writes them again. */
    mpq_flush_if_due(queue);
    mpq_status status = mpq_cursor_write(consumer, nullptr);
    if (status == MPQ_OK && reclaim)
        status = mpq_cursor_write(consumer, nullptr);
    if (status == MPQ_OK && reclaim)
        mpq_reclaim(consumer);
    mpq_mutex_lock(&consumer->mutex);
    consumer->writer_failed |= status == MPQ_FLUSH_FAILED;
    consumer->held.emptied |= reclaim && status != MPQ_OK;
    /* Retry a failed cursor write without waiting for the next ack. Segments are freed only after a
     * successful write. If producers are waiting for that space, no new item arrives, so the next
     * ack may never come. */
    const bool retry = status != MPQ_OK && status != MPQ_REMOVED &&
                       mpq_load(queue->control->fault) == 0 &&
                       mpq_load(queue->control->poison_errno) == 0;
    consumer->writer_sync_requested |= retry;
    consumer->writer_reclaim_requested |= retry;
    /* Another thread may have requested reclamation while the cursor was being written. Cancel
     * any such request if no segment is left to reclaim. */
    consumer->writer_reclaim_requested &= can_reclaim(consumer);
    return !retry;
}

static void *writer_main(void *argument)
{
    struct mpq_consumer *consumer = argument;
    struct mpq_queue *queue = consumer->queue;
    mpq_mutex_lock(&consumer->mutex);
    while (!consumer->writer_stop) {
        if (mpq_next_deadline(consumer) != UINT64_MAX) {
            mpq_mutex_unlock(&consumer->mutex);
            (void)consumer->poll_deadlines(consumer, nullptr);
            mpq_mutex_lock(&consumer->mutex);
            if (consumer->writer_stop)
                break;
            /* Check the free disk space again, because other programs can fill the disk at any
             * time. */
            mpq_held_check_disk(consumer);
        }
        if (!consumer->writer_sync_requested && !consumer->writer_reclaim_requested) {
            writer_idle(consumer);
            continue;
        }
        /* Wait for the time set by the ack_linger option, so that one disk write covers several
         * acks. */
        if (!consumer->writer_reclaim_requested) {
            uint64_t end =
                queue->io->monotonic_ns(queue->io) + mpq_load(queue->control->ack_linger_ns);
            for (uint64_t now = end;
                 !consumer->writer_stop && !consumer->writer_reclaim_requested;) {
                now = queue->io->monotonic_ns(queue->io);
                if (now >= end || !writer_wait(consumer, end - now))
                    break;
            }
        }
        if (consumer->writer_stop)
            break;
        if (!serve_requests(consumer) && !consumer->writer_stop)
            (void)writer_wait(consumer, RETRY_NS);
    }
    mpq_mutex_unlock(&consumer->mutex);
    return nullptr;
}

static void run_writer(struct mpq_consumer *consumer)
{
    mpq_io *io = consumer->queue->io;
    if (consumer->writer_started) {
        wake_writer(consumer);
    } else {
        const int failed = io->spawn(io, &consumer->writer_thread, writer_main, consumer);
        consumer->writer_started = failed == 0;
        if (failed == 0 || failed == MPQ_SPAWN_SIMULATED)
            consumer->writer_retry_ns = 0;
        else if (consumer->writer_retry_ns == 0)
            consumer->writer_retry_ns = mpq_now(consumer) + RETRY_NS;
    }
}

bool mpq_cursor_writer_retry_due(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    return consumer->writer_retry_ns != 0 && !consumer->writer_stop &&
           mpq_now(consumer) >= consumer->writer_retry_ns;
}

bool mpq_cursor_writer_retry(struct mpq_consumer *consumer)
{
    mpq_mutex_lock(&consumer->mutex);
    const bool due = mpq_cursor_writer_retry_due(consumer);
    if (due)
        run_writer(consumer);
    if (due && !consumer->writer_started) {
        /* Make mpq_cursor_writer_retry_due() false, so that no other thread also syncs and reclaims
         * while this one has the mutex unlocked. */
        consumer->writer_retry_ns = UINT64_MAX;
        if (consumer->writer_sync_requested || consumer->writer_reclaim_requested)
            (void)serve_requests(consumer);
        if (has_unreclaimed(consumer)) {
            mpq_mutex_unlock(&consumer->mutex);
            mpq_reclaim(consumer);
            mpq_mutex_lock(&consumer->mutex);
        }
        consumer->writer_retry_ns = consumer->writer_started ? 0 : mpq_now(consumer) + RETRY_NS;
    }
    mpq_mutex_unlock(&consumer->mutex);
    return due;
}

MPQ_INLINE void request_work(struct mpq_consumer *consumer, bool dirty)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const struct mpq_control *control = consumer->queue->control;
    const uint32_t durability = mpq_load(control->durability);
    const bool reclaim = !consumer->writer_reclaim_requested && can_reclaim(consumer);
    const bool persist =
        (durability == MPQ_DURABILITY_GROUP || durability == MPQ_DURABILITY_INTERVAL) && dirty &&
        !consumer->writer_sync_requested;
    const uint64_t deadline = mpq_next_deadline(consumer);
    if (MPQ_LIKELY(!reclaim && !persist && deadline >= consumer->writer_deadline) ||
        consumer->writer_stop || mpq_load(control->poison_errno) != 0)
        return;
    consumer->writer_sync_requested |= persist;
    consumer->writer_reclaim_requested |= reclaim;
    consumer->writer_deadline = mpq_min64(consumer->writer_deadline, deadline);
    run_writer(consumer);
}

void mpq_cursor_writer_notify(struct mpq_consumer *consumer)
{
    request_work(consumer, consumer->cursor_dirty);
}

void mpq_cursor_writer_start(struct mpq_consumer *consumer)
{
    mpq_mutex_lock(&consumer->mutex);
    request_work(consumer, false);
    /* Under the policy `interval`, always start the writer thread. If a producer is killed right
     * after a put, the writer thread has to flush the item. The thread cannot be started on demand
     * for that, because the consumer is not told when a producer dies. */
    if (mpq_load(consumer->queue->control->durability) == MPQ_DURABILITY_INTERVAL &&
        !consumer->writer_stop)
        run_writer(consumer);
    mpq_mutex_unlock(&consumer->mutex);
}

void mpq_cursor_writer_stop(struct mpq_consumer *consumer)
{
    mpq_mutex_lock(&consumer->mutex);
    consumer->writer_stop = true;
    wake_writer(consumer);
    bool started = consumer->writer_started;
    consumer->writer_started = false;
    mpq_mutex_unlock(&consumer->mutex);
    if (started)
        pthread_join(consumer->writer_thread, nullptr);
}
