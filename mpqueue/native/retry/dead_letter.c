/* dead_letter.c - Move items to the dead-letter queue, which is a nested queue in dead/.
 *
 * I1. The dead letter is durable before the original is acked. A crash in between leaves both the
 *     original and the dead letter, with the same item id.
 * I2. Attempts are counted before delivery, so an item that crashes the consumer is also
 *     dead-lettered after max_attempts.
 * I3. If an automatic move fails, the item stays unresolved and the move is retried. Later items
 *     are still delivered. Until the move succeeds, the item counts as delayed. The exception is a
 *     consumer that has called mpq_keep_order(): after a failed move, the item is delivered to it
 *     again.
 * I4. Moves to the dead-letter queue run only in calls that may sleep: mpq_reserve_wait(),
 *     mpq_checkpoint(), mpq_peek_many(), mpq_dead_letter() and mpq_dead_letter_if_exhausted(). A
 *     move holds dead->mutex, which is acquired before any other lock.
 * I5. The item's deduplication key is durably released before the dead letter exists. Code that
 *     reads the dead letter can therefore put the item again with the same key, and the put is not
 *     dropped as a duplicate. If the move then fails, the key stays released, which can cause a
 *     duplicate but not a loss. */
#include "retry/dead_letter.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <stdio.h>
#include <string.h>

#include "base/array.h"
#include "base/error.h"
#include "shm/handle.h"
#include "shm/member.h"
#include "shm/wait.h"
#include "log/frame.h"
#include "log/segment_delete.h"
#include "producer/dedup.h"
#include "producer/dedup_file.h"
#include "ack/attempts.h"
#include "ack/ack.h"
#include "ack/corruption.h"
#include "ack/failure_history.h"
#include "ack/inflight.h"
#include "ack/reread.h"
#include "retry/item_copy.h"
#include "retry/requeue.h"

#define RETRY_NS (1000 * MPQ_MS)
#define SEGMENTS_MAX (MPQ_RING / 2)

struct mpq_dead_letters {
    pthread_mutex_t mutex; /* serializes moves and protects `queue` */
    struct mpq_queue *queue; /* NULL if the dead-letter queue is not open */
    bool open_timed_out; /* The latest open of the dead-letter queue timed out on a lock. */
    /* Seqs that are waiting to be moved, oldest first. Protected by consumer->mutex. */
    uint64_t *pending;
    uint32_t count, capacity;
    /* Set when an item is removed from `pending` to be dead-lettered. While this flag is set, one
     * element of `pending` is kept free, so that the item can be added again if the move fails. */
    bool popped;
    uint64_t after_ns; /* earliest time to retry a failed move */
    bool reported;
};

/* ---- scheduling, with consumer->mutex held */

static struct mpq_dead_letters *ensure_state(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    mpq_io *io = consumer->queue->io;
    if (consumer->dead_letters == nullptr &&
        (consumer->dead_letters = io->alloc(io, sizeof *consumer->dead_letters)) != nullptr)
        pthread_mutex_init(&consumer->dead_letters->mutex, nullptr);
    return consumer->dead_letters;
}

static bool add_pending(struct mpq_consumer *consumer, uint64_t seq)
{
    mpq_io *io = consumer->queue->io;
    struct mpq_dead_letters *dead = ensure_state(consumer);
    if (dead == nullptr)
        return false;
    uint64_t *pending = mpq_array_reserve(io, dead->pending, sizeof seq, dead->count + dead->popped,
                                          &dead->capacity);
    if (pending == nullptr)
        return false;
    dead->pending = pending;
    dead->pending[dead->count++] = seq;
    return true;
}

static void remove_pending(struct mpq_dead_letters *dead, uint32_t index)
{
    uint64_t *seq = &dead->pending[index];
    dead->count--;
    memmove(seq, seq + 1, (dead->count - index) * sizeof *seq);
}

bool mpq_dead_letter_schedule(struct mpq_consumer *consumer, struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    if (!add_pending(consumer, entry->seq))
        return false;
    mpq_tree_remove(&consumer->ready, entry);
    entry->token = 0;
    entry->state = MPQ_ENTRY_MOVING;
    mpq_count_moving(consumer, 1);
    return true;
}

bool mpq_dead_letter_has_work(const struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    return consumer->dead_letters->count != 0 &&
           consumer->queue->io->monotonic_ns(consumer->queue->io) >=
               consumer->dead_letters->after_ns;
}

uint64_t mpq_dead_letter_discard(struct mpq_consumer *consumer, uint64_t end)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_dead_letters *dead = consumer->dead_letters;
    uint64_t discarded = 0;
    for (uint32_t i = dead != nullptr ? dead->count : 0; i-- > 0;) {
        const uint64_t seq = dead->pending[i];
        if (seq >= end)
            continue;
        mpq_entry_discard(consumer, mpq_entry_of(consumer, seq));
        remove_pending(dead, i);
        discarded++;
    }
    return discarded;
}

/* ---- opening dead/, with dead->mutex held */

static bool open_lock_is_held(struct mpq_queue *queue)
{
    mpq_io *io = queue->io;
    const int fd = io->open(io, mpq_dir_fd(queue), MPQ_DEAD_LETTER_DIR "/meta", O_RDWR, 0);
    if (fd < 0)
        return false;
    const bool held = io->locked(io, fd, MPQ_BYTE_OPEN) == 1;
    io->close(io, fd);
    return held;
}

static void close_dead(struct mpq_dead_letters *dead)
{
    if (dead->queue == nullptr)
        return;
    dead->queue->callbacks->close_child(dead->queue);
    dead->queue = nullptr;
}

/* Returns true if the open dead-letter queue is still in dead/. The lookup is relative to the main
 * queue's directory, which may itself have been renamed. */
static bool is_in_place(struct mpq_queue *queue, const struct mpq_queue *dead)
{
    struct stat meta;
    if (queue->io->stat(queue->io, mpq_dir_fd(queue), MPQ_DEAD_LETTER_DIR "/meta", &meta) != 0)
        return errno != ENOENT && errno != ENOTDIR;
    return meta.st_ino == dead->meta_inode;
}

/* Returns true if `queue` is itself the dead-letter queue of another queue. The check compares
 * inodes instead of names, because the queue's path may be a symbolic link. */
static bool is_dead_letter_queue(struct mpq_queue *queue)
{
    mpq_io *io = queue->io;
    const int fd = mpq_dir_fd(queue);
    struct stat meta, dead, own;
    return io->stat(io, fd, "../meta", &meta) == 0 && S_ISREG(meta.st_mode) &&
           io->stat(io, fd, "../" MPQ_DEAD_LETTER_DIR, &dead) == 0 &&
           io->fstat(io, fd, &own) == 0 && dead.st_dev == own.st_dev && dead.st_ino == own.st_ino;
}

static mpq_status open_dead(struct mpq_consumer *consumer, struct mpq_error *error)
{
    MPQ_ASSERT_PTHREAD_LOCKED(&consumer->dead_letters->mutex);
    struct mpq_queue *queue = consumer->queue;
    mpq_io *io = queue->io;
    const struct mpq_call call = {io->monotonic_ns(io) + RETRY_NS, nullptr, nullptr};
    char name[PATH_MAX + sizeof MPQ_DEAD_LETTER_DIR];
    if (consumer->dead_letters->queue != nullptr &&
        !is_in_place(queue, consumer->dead_letters->queue))
        close_dead(consumer->dead_letters);
    mpq_status status = mpq_check_files_exist(queue, error);
    if (status != MPQ_OK || consumer->dead_letters->queue != nullptr)
        return status;
    /* Refuse to create a dead-letter queue inside another one (dead/dead), because its items would
     * not be listed or backed up. */
    if (is_dead_letter_queue(queue)) {
        errno = ENOTSUP;
        return mpq_fail_errno(error,
                              "%s: cannot dead-letter an item that is already a dead letter "
                              "(remove it with `mpqueue dead drop` or `mpqueue dead retry`)",
                              queue->path);
    }
    (void)snprintf(name, sizeof name, "%s/" MPQ_DEAD_LETTER_DIR, queue->path);
    /* If the last open timed out and the dead-letter queue's open lock is still held, fail at once.
     * The process that holds the lock may be suspended, and every move would otherwise wait for the
     * full timeout. */
    if (consumer->dead_letters->open_timed_out && open_lock_is_held(queue))
        return mpq_fail(error, MPQ_TIMEOUT,
                        "%s: cannot open the dead-letter queue, because its open lock is still "
                        "held by another process; check whether that process is stopped",
                        name);
    struct mpq_open_args args = {.path = name,
                                 .create = true,
                                 .nested = true,
                                 .parent_fd = mpq_dir_fd(queue),
                                 .io = io,
                                 .allow_filesystem = "*"};
    mpq_options_default(&args.options);
    struct mpq_options now;
    mpq_options_get(queue, &now);
    args.options.segment_size = now.segment_size;
    args.options.max_segments = SEGMENTS_MAX; /* the largest allowed value */
    args.options.keep_segments = 0;
    /* Use no backoff in the dead-letter queue, because a retry delay would reorder the dead
     * letters. */
    args.options.backoff_count = 0;
    args.options.max_item = now.max_item;
    args.options.durability = now.durability;
    args.options.interval_ns = now.interval_ns;
    args.options.interval_items = now.interval_items;
    args.options.max_members = now.max_members;
    args.options.file_mode = mpq_file_mode(queue);
    args.options.window_items = now.window_items;
    memcpy(args.options.codec, now.codec, sizeof now.codec);
    struct mpq_queue *opened;
    status = queue->callbacks->open_child(&args, &call, &opened, error);
    consumer->dead_letters->open_timed_out = status == MPQ_TIMEOUT;
    if (status != MPQ_OK)
        return status;
    /* The dead-letter queue uses a futex instead of a semaphore. Its header lock is rarely
     * contended, and a named semaphore would be left behind when the queue is deleted. */
    mpq_semaphore_open(opened, nullptr);
    opened->stores_dead_letters = true;
    consumer->dead_letters->queue = opened;
    return MPQ_OK;
}

void mpq_dead_letter_close(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_UNLOCKED(&consumer->mutex);
    if (consumer->dead_letters == nullptr)
        return;
    pthread_mutex_lock(&consumer->dead_letters->mutex);
    close_dead(consumer->dead_letters);
    pthread_mutex_unlock(&consumer->dead_letters->mutex);
}

void mpq_dead_letter_free(struct mpq_consumer *consumer)
{
    mpq_io *io = consumer->queue->io;
    if (consumer->dead_letters == nullptr)
        return;
    /* Do not lock dead_letters->mutex. In a forked child, it may be held by a thread of the
     * parent. */
    close_dead(consumer->dead_letters);
    io->free(io, consumer->dead_letters->pending);
    io->free(io, consumer->dead_letters);
    consumer->dead_letters = nullptr;
}

/* ---- moving one item, with dead->mutex held */

static mpq_status resolve_moved(struct mpq_consumer *consumer, uint64_t seq,
                                struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    entry->token = 0; /* A later ack of this delivery must fail as stale. */
    mpq_resolve(consumer, seq, entry->extent, MPQ_RESOLVE_ACK);
    mpq_counter_add(consumer->queue->control->dead_items, 1);
    mpq_resolve_commit(consumer);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

static mpq_status release_key(struct mpq_consumer *consumer, uint64_t seq,
                              const struct mpq_item_in *item, struct mpq_error *error)
{
    size_t length;
    const uint64_t original = mpq_original_seq(consumer->queue, item->ext, item->ext_length, seq);
    /* Keep a key that `mpqueue import` generated, so that repeating the import does not add the
     * item again. If the item was first put into this queue, release the key of that put. */
    if (mpq_extension_find(item->ext, item->ext_length, MPQ_EXT_IMPORT_KEY, &length) != nullptr) {
        MPQ_GUARD_OR_RETURN(guard, consumer->queue, error);
        if (original != seq)
            mpq_dedup_release_range(consumer->queue, original, original + 1);
        MPQ_GUARD_DISARM(&guard);
        return MPQ_OK;
    }
    const uint8_t *key = mpq_extension_key(item->ext, item->ext_length, &length);
    if (key == nullptr || consumer->queue->dedup == nullptr)
        return MPQ_OK;
    /* Release the deduplication key only if it still belongs to this item, and not to a later put
     * with the same key. The deduplication window lists the key under the seq that the item had
     * when it was first put, even if the item has since been requeued.
     * cursor_mutex protects the `keys` file, which mpq_reclaim() also writes. */
    pthread_mutex_lock(&consumer->cursor_mutex);
    const mpq_status status = mpq_dedup_release(consumer->queue, key, length, original, error);
    pthread_mutex_unlock(&consumer->cursor_mutex);
    return status;
}

static mpq_status store(struct mpq_consumer *consumer, uint64_t original,
                        const struct mpq_item_copy *copy, struct mpq_error *error)
{
    static const struct mpq_call nonblocking = {0, nullptr, nullptr};
    uint64_t seq;
    mpq_status status = open_dead(consumer, error);
    if (status == MPQ_OK)
        status = release_key(consumer, original, &copy->in, error);
    return status != MPQ_OK
               ? status
               : mpq_item_copy_put(consumer->dead_letters->queue, copy, &nonblocking, &seq, error);
}

static mpq_status move(struct mpq_consumer *consumer, uint64_t seq, const char *reason,
                       size_t reason_length, struct mpq_error *error)
{
    MPQ_ASSERT_PTHREAD_LOCKED(&consumer->dead_letters->mutex);
    mpq_io *io = consumer->queue->io;
    struct mpq_copy_args copy_args = {
        .target = MPQ_COPY_TO_DEAD_LETTERS, .reason = reason, .length = reason_length};
    struct mpq_item_copy *copy;
    mpq_status status = mpq_move_copy(consumer, seq, copy_args, true, &copy, error);
    if (status != MPQ_OK)
        return status;
    status = store(consumer, seq, copy, error);
    if (status == MPQ_NO_SPACE && mpq_segments_delete_kept(consumer->queue))
        status = store(consumer, seq, copy, error);
    io->free(io, copy);
    if (status == MPQ_OK)
        return resolve_moved(consumer, seq, error);
    mpq_store(consumer->queue->control->refused_dead_seq, seq);
    /* Close the dead-letter queue so that the next move reopens it, which may clear the error. */
    if (status != MPQ_FULL)
        close_dead(consumer->dead_letters);
    return status;
}

/* ---- items that reached max_attempts */

static mpq_status schedule_if_exhausted(struct mpq_consumer *consumer, uint64_t seq,
                                        bool *exhausted, struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    *exhausted = entry->seq == seq && entry->token == 0 && entry->attributed &&
                 mpq_attempts_exhausted(consumer, entry->attempts);
    if (*exhausted && entry->state == MPQ_ENTRY_READY)
        (void)mpq_dead_letter_schedule(consumer, entry);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

/* Makes a reserve retry any failed move to the dead-letter queue at once, and report the failure.
 * To do so, cancels the pause that normally follows a failed move, and wakes a thread that is
 * waiting in a reserve. */
static mpq_status pass_to_reserve(struct mpq_consumer *consumer, struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    struct mpq_control *control = consumer->queue->control;
    if (consumer->dead_letters != nullptr)
        consumer->dead_letters->after_ns = 0;
    mpq_wake_some(consumer->queue, &control->items_event, &control->items_waiting);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

/* Returns true if the item still has to be dead-lettered. The result can be false even after a
 * failed move, if the item was resolved as lost or a SIGBUS occurred just after its ack. */
static bool is_moving(struct mpq_consumer *consumer, uint64_t seq)
{
    mpq_mutex_lock(&consumer->mutex);
    const struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    const bool moving = entry->seq == seq && entry->state == MPQ_ENTRY_MOVING;
    mpq_mutex_unlock(&consumer->mutex);
    return moving;
}

static bool pop_pending(struct mpq_consumer *consumer, uint64_t *seq)
{
    mpq_mutex_lock(&consumer->mutex);
    const bool due = mpq_dead_letter_due(consumer);
    struct mpq_dead_letters *dead = consumer->dead_letters;
    dead->popped = due;
    if (due) {
        uint32_t i = *seq != 0 ? dead->count - 1 : 0;
        while (i != 0 && dead->pending[i] != *seq)
            i--;
        *seq = dead->pending[i];
        remove_pending(dead, i);
    }
    mpq_mutex_unlock(&consumer->mutex);
    return due;
}

static void schedule_retry(struct mpq_consumer *consumer, uint64_t seq,
                           const struct mpq_error *error)
{
    struct mpq_dead_letters *dead = consumer->dead_letters;
    struct mpq_queue *queue = consumer->queue;
    mpq_mutex_lock(&consumer->mutex);
    dead->pending[dead->count++] = seq;
    dead->popped = false;
    dead->after_ns = queue->io->monotonic_ns(queue->io) + RETRY_NS;
    const bool report = !dead->reported;
    dead->reported = true;
    if (report) {
        queue->event_info.dead_status = error->status;
        queue->event_info.dead_errno = error->os_errno;
    }
    mpq_mutex_unlock(&consumer->mutex);
    if (report)
        mpq_event_post(queue, MPQ_EVENT_DEAD_LETTER_FAILED);
}

/* Called when an item could not be dead-lettered. If the consumer has called mpq_keep_order(),
 * makes the item ready for one more attempt and returns true. Otherwise returns false.
 *
 * The forwarder, which sends items to a sink, uses such a consumer. It must not go on to later
 * items, because once they had reached the sink, the sink would mistake this item for a duplicate
 * and discard it. */
static bool deliver_instead(struct mpq_consumer *consumer, uint64_t seq)
{
    mpq_mutex_lock(&consumer->mutex);
    const bool deliver = consumer->ordered && !consumer->closed &&
                         mpq_tree_reserve(consumer->queue->io, &consumer->ready);
    if (deliver) {
        struct mpq_entry *entry = mpq_entry_of(consumer, seq);
        entry->state = MPQ_ENTRY_READY;
        entry->attributed = false;
        mpq_count_moving(consumer, -1);
        mpq_tree_set(&consumer->ready, entry, seq);
    }
    mpq_mutex_unlock(&consumer->mutex);
    return deliver;
}

/* Moves one of the items that are waiting to be dead-lettered: item `seq` if it is among them, and
 * otherwise the one that has waited longest. */
static bool move_pending(struct mpq_consumer *consumer, uint64_t seq)
{
    static const char reason[] = "attempts";
    struct mpq_error error;
    bool moved = false;
    mpq_mutex_lock(&consumer->mutex);
    const bool due = mpq_dead_letter_due(consumer);
    mpq_mutex_unlock(&consumer->mutex);
    if (!due)
        return false;
    pthread_mutex_lock(&consumer->dead_letters->mutex);
    /* Do nothing if the consumer is closing. The dead-letter queue may already be closed, and
     * moving an item would reopen it. */
    const bool closing = atomic_load(&consumer->closing) != 0;
    if (!closing && pop_pending(consumer, &seq)) {
        const mpq_status status = move(consumer, seq, reason, sizeof reason - 1, &error);
        if (status == MPQ_CORRUPT)
            mpq_defer_error(consumer, &error);
        if (status == MPQ_OK || !is_moving(consumer, seq)) {
            consumer->dead_letters->reported = false;
            moved = true;
        } else if (deliver_instead(consumer, seq)) {
            moved = true;
        } else {
            schedule_retry(consumer, seq, &error);
        }
    }
    pthread_mutex_unlock(&consumer->dead_letters->mutex);
    return moved;
}

bool mpq_dead_letter_run(struct mpq_consumer *consumer)
{
    return move_pending(consumer, 0);
}

void mpq_dead_letter_if_exhausted(struct mpq_consumer *consumer, uint64_t seq,
                                  const struct mpq_item_in *item)
{
    struct mpq_error error;
    bool exhausted = false;
    if (schedule_if_exhausted(consumer, seq, &exhausted, &error) != MPQ_OK || !exhausted ||
        mpq_move_enter(consumer, &error) != MPQ_OK)
        return;
    if (item != nullptr)
        (void)release_key(consumer, seq, item, &error);
    (void)move_pending(consumer, seq);
    (void)pass_to_reserve(consumer, &error);
    mpq_move_exit(consumer);
}

mpq_status mpq_dead_letter_retry_now(struct mpq_consumer *consumer, const struct mpq_call *call,
                                     struct mpq_error *error)
{
    mpq_mutex_lock(&consumer->mutex);
    struct mpq_dead_letters *dead = consumer->dead_letters;
    if (dead != nullptr)
        dead->after_ns = 0;
    mpq_mutex_unlock(&consumer->mutex);
    mpq_status status = MPQ_OK;
    /* Check the consumer before each move, because mpq_call_check() can run a signal handler that
     * closes the consumer or forks. */
    while (status == MPQ_OK && mpq_consumer_check(consumer, nullptr) == MPQ_OK &&
           mpq_dead_letter_run(consumer))
        status = mpq_call_check(consumer->queue, call, error);
    return status;
}

/* ---- explicit dead-lettering of an in-flight item */

static mpq_status ensure_state_or_fail(struct mpq_consumer *consumer, struct mpq_error *error)
{
    mpq_mutex_lock(&consumer->mutex);
    const bool ready = ensure_state(consumer) != nullptr;
    mpq_mutex_unlock(&consumer->mutex);
    return ready ? MPQ_OK : mpq_fail_alloc(error, consumer->queue->path);
}

mpq_status mpq_dead_letter(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                           const char *reason, size_t length, struct mpq_error *error)
{
    mpq_status status = mpq_move_enter(consumer, error);
    if (status != MPQ_OK)
        return status;
    status = ensure_state_or_fail(consumer, error);
    if (status == MPQ_OK)
        status = mpq_move_detach(consumer, seq, token, error);
    if (status == MPQ_OK) {
        pthread_mutex_lock(&consumer->dead_letters->mutex);
        status = move(consumer, seq, reason, length, error);
        pthread_mutex_unlock(&consumer->dead_letters->mutex);
        if (status != MPQ_OK && status != MPQ_CORRUPT)
            mpq_move_abort(consumer, seq);
    }
    mpq_move_exit(consumer);
    return status;
}
