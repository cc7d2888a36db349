/* dead_letter.c - 7 dead letters: what was handed out too often moves to the queue in dead/.
 *
 * I1 it is durable there before it is acked here: whoever dies in between leaves both, under one
 * identity. I2 attempts are counted before the hand-out, so what kills its consumer comes here too.
 * I3 while dead/ takes nothing the item stays: it keeps the floor, others pass it, and it is tried
 * again. I4 the move is made where a call may sleep, in mpq_reserve_wait or the explicit call;
 * nothing is held but dead->mutex, which is taken before any other. */
#include "retry/dead_letter.h"

#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdio.h>
#include <string.h>

#include "base/array.h"
#include "base/error.h"
#include "shm/handle.h"
#include "ack/ack.h"
#include "ack/corruption.h"
#include "ack/failure.h"
#include "ack/inflight.h"
#include "retry/item_copy.h"
#include "retry/requeue.h"

#define AGAIN_NS (1000 * MPQ_MS)
#define WINDOW_MAX (1u << 22)
#define SEGMENTS_MAX (MPQ_RING / 2)

struct mpq_dead_letters {
    pthread_mutex_t mutex; /* one move at a time */
    struct mpq_queue *queue; /* NULL: not open. With mutex */
    /* with consumer->mutex: seqs in state MPQ_ENTRY_MOVING that nobody moves yet */
    uint64_t *doomed;
    uint32_t count, room;
    uint64_t after_ns; /* the last try failed: not again before this */
    bool told;
};

/* ---- consumer->mutex held */

static struct mpq_dead_letters *dead_of(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    mpq_io *io = consumer->queue->io;
    if (consumer->dead_letters == NULL &&
        (consumer->dead_letters = io->alloc(io, sizeof *consumer->dead_letters)) != NULL)
        pthread_mutex_init(&consumer->dead_letters->mutex, NULL);
    return consumer->dead_letters;
}

static bool keep_seq(struct mpq_consumer *consumer, uint64_t seq)
{
    mpq_io *io = consumer->queue->io;
    struct mpq_dead_letters *dead = dead_of(consumer);
    if (dead == NULL)
        return false;
    if (dead->count == dead->room && !mpq_array_grow(io, &dead->doomed, dead->count, &dead->room))
        return false;
    dead->doomed[dead->count++] = seq;
    return true;
}

bool mpq_dead_letter_schedule(struct mpq_consumer *consumer, uint64_t seq)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    if (!keep_seq(consumer, seq))
        return false;
    mpq_entry_of(consumer, seq)->state = MPQ_ENTRY_MOVING;
    consumer->moving++;
    return true;
}

bool mpq_dead_letter_has_work(const struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    return consumer->dead_letters->count != 0 &&
           consumer->queue->io->monotonic_ns(consumer->queue->io) >=
               consumer->dead_letters->after_ns;
}

/* ---- opening dead/; dead->mutex held */

/* A queue that was renamed while it was open must not leave its letters where another one is. */
static mpq_status at_home(struct mpq_queue *queue, struct mpq_error *error)
{
    char name[4096];
    struct stat now;
    const int length = snprintf(name, sizeof name, "%s/meta", queue->path);
    const bool fits = length >= 0 && (size_t)length < sizeof name;
    const bool there = fits && queue->io->stat(queue->io, AT_FDCWD, name, &now) == 0;
    if (fits && !there && errno != ENOENT && errno != ENOTDIR)
        return mpq_fail_errno(error, "%s: cannot look at meta", queue->path);
    if (!there || now.st_ino != queue->meta_inode || now.st_dev != queue->meta_device)
        return mpq_fail(error, MPQ_REMOVED,
                        "%s: the queue is not at this path any more, so its dead letters cannot be "
                        "kept beside it; open it anew where it is now",
                        queue->path);
    return MPQ_OK;
}

static mpq_status open_dead(struct mpq_consumer *consumer, struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    mpq_io *io = queue->io;
    const struct mpq_call call = {io->monotonic_ns(io) + AGAIN_NS, NULL, NULL};
    char name[4096];
    mpq_status status = at_home(queue, error);
    if (status != MPQ_OK || consumer->dead_letters->queue != NULL)
        return status;
    (void)snprintf(name, sizeof name, "%s/" MPQ_DEAD_LETTER_DIR,
                   queue->path); /* shorter than meta's */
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
    args.options.max_segments = SEGMENTS_MAX; /* unbounded as far as can be */
    args.options.keep_segments = 0;
    args.options.max_item = now.max_item;
    args.options.durability = now.durability;
    args.options.interval_ns = now.interval_ns;
    args.options.interval_items = now.interval_items;
    args.options.max_members = now.max_members;
    args.options.file_mode = now.file_mode;
    /* A look that selects some keeps the others in hand. */
    args.options.ack_window = now.ack_window > WINDOW_MAX / 8 ? WINDOW_MAX : now.ack_window * 8;
    memcpy(args.options.codec, now.codec, sizeof now.codec);
    struct mpq_queue *opened;
    status = queue->callbacks->open_child(&args, &call, &opened, error);
    if (status != MPQ_OK)
        return status;
    mpq_semaphore_open(opened,
                       NULL); /* contention is rare here, and a semaphore would outlive it */
    consumer->dead_letters->queue = opened;
    return MPQ_OK;
}

static void close_dead(struct mpq_dead_letters *dead)
{
    if (dead->queue == NULL)
        return;
    dead->queue->callbacks->close_child(dead->queue);
    dead->queue = NULL;
}

void mpq_dead_letter_close(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_UNLOCKED(&consumer->mutex);
    if (consumer->dead_letters == NULL)
        return;
    pthread_mutex_lock(&consumer->dead_letters->mutex);
    close_dead(consumer->dead_letters);
    pthread_mutex_unlock(&consumer->dead_letters->mutex);
}

void mpq_dead_letter_free(struct mpq_consumer *consumer)
{
    mpq_io *io = consumer->queue->io;
    if (consumer->dead_letters == NULL)
        return;
    close_dead(
        consumer->dead_letters); /* in a forked child its mutex may be a thread's of the parent */
    io->free(io, consumer->dead_letters->doomed);
    io->free(io, consumer->dead_letters);
    consumer->dead_letters = NULL;
}

/* ---- the move; dead->mutex held */

static mpq_status settle_moved(struct mpq_consumer *consumer, uint64_t seq, struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    entry->token = 0; /* its hand-out did not ack it */
    mpq_settle(consumer, seq, entry->extent, MPQ_SETTLE_ACK);
    mpq_counter_add(consumer->queue->control->dead_items, 1);
    mpq_settle_commit(consumer);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

static mpq_status move(struct mpq_consumer *consumer, uint64_t seq, const char *reason,
                       size_t reason_length, struct mpq_error *error)
{
    static const struct mpq_call hasty = {0, NULL, NULL};
    mpq_io *io = consumer->queue->io;
    struct mpq_failure failure;
    struct mpq_copy_args why = {
        .target = MPQ_COPY_TO_DEAD_LETTERS, .reason = reason, .length = reason_length};
    struct mpq_item item;
    struct mpq_item_copy *letter;
    bool failed = false;
    uint64_t put;
    mpq_status status = mpq_move_read_item(consumer, seq, &item, &failure, &failed, error);
    if (status != MPQ_OK)
        return status;
    why.failure = failed ? &failure : NULL;
    status = mpq_item_copy_create(consumer->queue, &item, &why, &letter, error);
    mpq_segment_release(item.segment);
    if (status != MPQ_OK)
        return status;
    status = open_dead(consumer, error);
    if (status == MPQ_OK)
        status = mpq_item_copy_put(consumer->dead_letters->queue, letter, &hasty, &put, error);
    io->free(io, letter);
    if (status == MPQ_OK)
        return settle_moved(consumer, seq, error);
    if (status != MPQ_FULL)
        close_dead(consumer->dead_letters); /* opened anew it may have been repaired */
    return status;
}

/* ---- what is past max_attempts */

static bool next_doomed(struct mpq_consumer *consumer, uint64_t *seq)
{
    mpq_mutex_lock(&consumer->mutex);
    const bool due = mpq_dead_letter_due(consumer);
    if (due)
        *seq = consumer->dead_letters->doomed[--consumer->dead_letters->count];
    mpq_mutex_unlock(&consumer->mutex);
    return due;
}

static void try_later(struct mpq_consumer *consumer, uint64_t seq, const struct mpq_error *error)
{
    struct mpq_dead_letters *dead = consumer->dead_letters;
    struct mpq_queue *queue = consumer->queue;
    mpq_mutex_lock(&consumer->mutex);
    dead->doomed[dead->count++] = seq; /* its place is still there */
    dead->after_ns = queue->io->monotonic_ns(queue->io) + AGAIN_NS;
    const bool tell = !dead->told;
    dead->told = true;
    if (tell)
        queue->event_info.dead_status = error->status;
    mpq_mutex_unlock(&consumer->mutex);
    if (tell)
        mpq_event_post(queue, MPQ_EVENT_DEAD_LETTER_FAILED);
}

bool mpq_dead_letter_run(struct mpq_consumer *consumer)
{
    static const char reason[] = "attempts";
    struct mpq_error error;
    uint64_t seq;
    bool moved = false;
    mpq_mutex_lock(&consumer->mutex);
    const bool due = mpq_dead_letter_due(consumer);
    mpq_mutex_unlock(&consumer->mutex);
    if (!due)
        return false;
    pthread_mutex_lock(&consumer->dead_letters->mutex);
    while (next_doomed(consumer, &seq)) {
        const mpq_status status = move(consumer, seq, reason, sizeof reason - 1, &error);
        if (status == MPQ_CORRUPT)
            mpq_defer_error(consumer, &error);
        if (status == MPQ_OK || status == MPQ_CORRUPT) {
            consumer->dead_letters->told = false;
            moved = true;
        } else {
            try_later(consumer, seq, &error);
        }
    }
    pthread_mutex_unlock(&consumer->dead_letters->mutex);
    return moved;
}

/* ---- one that is in hand */

static mpq_status make_ready(struct mpq_consumer *consumer, struct mpq_error *error)
{
    mpq_mutex_lock(&consumer->mutex);
    const bool ready = dead_of(consumer) != NULL;
    mpq_mutex_unlock(&consumer->mutex);
    return ready ? MPQ_OK : mpq_fail(error, MPQ_MEMORY, "%s: out of memory", consumer->queue->path);
}

mpq_status mpq_dead_letter(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                           const char *reason, size_t length, struct mpq_error *error)
{
    mpq_status status = mpq_move_enter(consumer, error);
    if (status != MPQ_OK)
        return status;
    status = make_ready(consumer, error);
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
