/* consumer.c - the consumer role: taking it, giving it back.
 *
 * One process has it, by a pinned lock byte that the kernel frees at its death. What is handed out
 * lives in memory only; what was acked lives in control (survives the death of processes) and in
 * the cursor file (survives the machine's). */
#include "consumer/consumer.h"

#include <pthread.h>
#include <stdio.h>

#include "base/descriptor.h"
#include "base/error.h"
#include "shm/control.h"
#include "shm/file_lock.h"
#include "shm/handle.h"
#include "shm/member.h"
#include "shm/sigbus.h"
#include "shm/wait.h"
#include "ack/attempts.h"
#include "ack/cursor.h"
#include "ack/failure.h"
#include "ack/inflight.h"
#include "ack/reclaim.h"
#include "ack/recount.h"
#include "retry/dead_letter.h"
#include "consumer/notify_fd.h"

static bool window_disagrees(const struct mpq_queue *queue)
{
    for (uint32_t i = 0; i < queue->window_words; i++) {
        uint64_t value = mpq_load(queue->window[i].value);
        uint64_t complement = mpq_load(queue->window[i].complement);
        if (value != ~complement && (value != 0 || complement != 0))
            return true;
    }
    return false;
}

static mpq_status take_over(struct mpq_consumer *consumer, struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    struct mpq_control *control = queue->control;
    mpq_status status = mpq_check_control(queue, error);
    if (status == MPQ_OK && !mpq_consumer_record_is_valid(control))
        status = mpq_fail_overwritten(queue, error);
    if (status != MPQ_OK)
        return status;
    consumer->record = mpq_consumer_record_read(control);
    struct mpq_consumer_snapshot *record = &consumer->record;
    record->due = 0; /* as far as this consumer knows */
    /* The last flip may have been made without its window word. */
    bool recount = false;
    if (record->word_index < queue->window_words) {
        struct mpq_window_word *word = &queue->window[record->word_index];
        if (record->word_value != 0) {
            mpq_store(word->value, record->word_value);
            mpq_store(word->complement, ~record->word_value);
        }
        recount = window_disagrees(queue);
    }
    consumer->read_position = record->floor_position;
    consumer->read_seq = record->floor;
    consumer->reclaimed = mpq_load(control->oldest_generation);
    mpq_store(control->reserved_items, 0);
    mpq_store(control->reserved_bytes, 0);
    mpq_store(control->delayed_in_place, 0);
    mpq_store(control->blocked_on_claim, 0);
    mpq_store(control->blocked_on_window, 0);
    status = mpq_cursor_attach(consumer, error);
    if (status == MPQ_OK && recount)
        mpq_recount(consumer);
    if (status == MPQ_OK && !mpq_retried_load(consumer))
        status = mpq_fail(error, MPQ_MEMORY, "%s: out of memory", queue->path);
    mpq_store(control->read_seq, consumer->read_seq);
    mpq_store(control->read_position, consumer->read_position);
    return status;
}

/* The guard holds nothing but what the caller gives back: the role's byte is not lost in a jump. */
static mpq_status take_over_guarded(struct mpq_consumer *consumer, struct mpq_error *error)
{
    struct mpq_guard guard;
    mpq_guard_init(&guard);
    if (sigsetjmp(guard.jump, 0) != 0)
        return mpq_guard_recover(&guard, consumer->queue, error);
    MPQ_GUARD_ARM(&guard);
    mpq_status status = take_over(consumer, error);
    MPQ_GUARD_DISARM(&guard);
    return status;
}

/* mutex held, or nobody else there */
static void let_go(struct mpq_consumer *consumer)
{
    mpq_segment_release(consumer->segment);
    mpq_segment_release(consumer->view);
    consumer->segment = consumer->view = NULL;
}

static void discard(struct mpq_consumer *consumer)
{
    mpq_io *io = consumer->queue->io;
    mpq_descriptor_close(io, &consumer->cursor_file);
    mpq_descriptor_close(io, &consumer->notify_file);
    let_go(consumer);
    io->free(io, consumer->entries);
    io->free(io, consumer->timers);
    mpq_failures_free(consumer);
    mpq_dead_letter_free(consumer);
    io->free(io, consumer->ready);
    io->free(io, consumer->retried);
    io->free(io, consumer->cursor_buffer);
    consumer->entries = NULL;
    consumer->timers = NULL;
    consumer->ready = consumer->retried = NULL;
    consumer->cursor_buffer = NULL;
}

static mpq_status busy(struct mpq_queue *queue, struct mpq_error *error)
{
    uint64_t holder = mpq_load(queue->control->consumer);
    int64_t pid = holder == 0 ? -1 : mpq_member_pid(queue, holder);
    char who[64] = "another process"; /* that begins or ends just now, or has no entry here */
    if (pid > 0)
        snprintf(who, sizeof who, "process %lld", (long long)pid);
    if (holder == queue->incarnation)
        mpq_fail(error, MPQ_CONSUMER_BUSY,
                 "%s: this handle has its consumer already, by consumer() or get(); there is one "
                 "consumer: use that one, or close it first",
                 queue->path);
    else
        mpq_fail(error, MPQ_CONSUMER_BUSY,
                 "%s: %s consumes it already; there is one consumer: stop that one, or wait for it "
                 "(consumer(wait=seconds), `mpqueue get --wait`)",
                 queue->path, who);
    if (error != NULL)
        error->pid = pid;
    return MPQ_CONSUMER_BUSY;
}

static mpq_status open_inside(struct mpq_queue *queue, const struct mpq_call *call,
                              struct mpq_consumer **out, struct mpq_error *error)
{
    mpq_io *io = queue->io;
    struct mpq_file_lock pin = MPQ_NO_FILE_LOCK;
    mpq_status status =
        mpq_file_lock_acquire(queue, MPQ_BYTE_CONSUMER, call, &pin, "the consumer role", error);
    if (status == MPQ_TIMEOUT)
        return busy(queue, error);
    if (status != MPQ_OK)
        return status;
    struct mpq_consumer *consumer = io->alloc(io, sizeof *consumer);
    uint64_t table = 64;
    while (table < queue->initial_options.ack_window)
        table *= 2;
    if (consumer != NULL) {
        consumer->queue = queue;
        atomic_store(&consumer->references, 1);
        consumer->cursor_file.number = consumer->notify_file.number = -1;
        consumer->entry_mask = table - 1;
        consumer->entries = io->alloc(io, table * sizeof *consumer->entries);
        consumer->cursor_bytes = MPQ_CURSOR_SLOT_BYTES(queue->initial_options.ack_window);
        consumer->cursor_buffer = io->alloc(io, consumer->cursor_bytes);
    }
    if (consumer == NULL || consumer->entries == NULL || consumer->cursor_buffer == NULL) {
        status = mpq_fail(error, MPQ_MEMORY, "%s: out of memory", queue->path);
    } else {
        mpq_mutex_init(&consumer->mutex);
        pthread_mutex_init(&consumer->cursor_mutex, NULL);
        consumer->role_lock = pin;
        consumer->incarnation = queue->incarnation;
        mpq_mutex_lock(&consumer->mutex); /* a recount can start the cursor writer thread */
        status = take_over_guarded(consumer, error);
        mpq_mutex_unlock(&consumer->mutex);
    }
    if (status == MPQ_OK) {
        mpq_mutex_lock(&queue->mutex);
        if (atomic_load(&queue->close_started) == 0) {
            mpq_store(queue->control->consumer, queue->incarnation);
            if (!queue->member_is_shared)
                mpq_store(queue->member->role, MPQ_ROLE_PRODUCER | MPQ_ROLE_CONSUMER);
            queue->consumer = consumer; /* from here on closing the handle closes it too */
        } else {
            status = mpq_fail(error, MPQ_CLOSED, "%s: this handle was closed", queue->path);
        }
        mpq_mutex_unlock(&queue->mutex);
        if (status == MPQ_OK)
            mpq_cursor_writer_start(consumer);
        else
            mpq_cursor_writer_stop(consumer); /* a recount may have woken it */
    }
    if (status != MPQ_OK) {
        mpq_file_lock_release(queue, &pin);
        if (consumer != NULL) {
            discard(consumer);
            io->free(io, consumer);
        }
        return status;
    }
    *out = consumer;
    return MPQ_OK;
}

/* The consumer of this handle has ended, in another thread. */
static mpq_status wait_for_own(struct mpq_queue *queue, const struct mpq_call *call,
                               struct mpq_error *error)
{
    for (;;) {
        mpq_mutex_lock(&queue->mutex);
        const bool there = queue->consumer != NULL;
        mpq_mutex_unlock(&queue->mutex);
        if (!there)
            return MPQ_OK;
        mpq_status status = mpq_pause(queue, call, MPQ_MS, error);
        if (status == MPQ_TIMEOUT)
            return busy(queue, error);
        if (status != MPQ_OK)
            return status;
        if (atomic_load(&queue->close_started) != 0)
            return mpq_fail(error, MPQ_CLOSED, "%s: this handle was closed", queue->path);
    }
}

mpq_status mpq_consumer_open(struct mpq_queue *queue, const struct mpq_call *call,
                             struct mpq_consumer **consumer, struct mpq_error *error)
{
    mpq_status status = mpq_enter(queue, call, error);
    if (status != MPQ_OK)
        return status;
    status = wait_for_own(queue, call, error);
    if (status == MPQ_OK)
        status = open_inside(queue, call, consumer, error);
    mpq_exit(queue);
    return status;
}

static mpq_status give_up_role(struct mpq_consumer *consumer, struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    mpq_notify_stop(consumer);
    mpq_cursor_writer_stop(consumer);
    mpq_dead_letter_close(consumer);
    mpq_status status = MPQ_OK;
    if (mpq_load(queue->control->poison_errno) == 0)
        status = mpq_cursor_sync_on_close(consumer, error);
    if (status == MPQ_REMOVED) /* nothing is left that acks could be kept in */
        status = MPQ_OK;
    else if (status == MPQ_OK)
        mpq_reclaim(consumer, false);
    mpq_mutex_lock(&consumer->mutex);
    consumer->closed = true; /* whoever takes the mutex after this touches nothing */
    consumer->in_flight = consumer->in_flight_bytes = 0;
    mpq_store(queue->control->reserved_items, 0);
    mpq_store(queue->control->reserved_bytes, 0);
    mpq_store(queue->control->delayed_in_place, 0);
    let_go(consumer);
    mpq_mutex_unlock(&consumer->mutex);
    pthread_mutex_lock(&consumer->cursor_mutex);
    mpq_descriptor_close(queue->io, &consumer->cursor_file);
    pthread_mutex_unlock(&consumer->cursor_mutex);
    mpq_store(queue->control->consumer, 0);
    if (!queue->member_is_shared)
        mpq_store(queue->member->role, MPQ_ROLE_PRODUCER);
    mpq_mutex_lock(&queue->mutex);
    if (queue->consumer == consumer)
        queue->consumer = NULL;
    mpq_mutex_unlock(&queue->mutex);
    mpq_file_lock_release(queue, &consumer->role_lock);
    return status;
}

mpq_status mpq_consumer_close(struct mpq_consumer *consumer, struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    static const struct mpq_call unbounded = {UINT64_MAX, NULL, NULL};
    if (mpq_forked(queue) || queue->incarnation != consumer->incarnation) {
        consumer->closed = true; /* of the parent: nothing is ours to touch */
        return MPQ_OK;
    }
    if (atomic_exchange(&consumer->closing, 1) != 0) {
        /* Another thread does it: acks are durable when this returns, too. */
        while (atomic_load(&consumer->close_finished) == 0)
            queue->io->pause(queue->io, MPQ_MS);
        return MPQ_OK;
    }
    while (atomic_load(&consumer->active_moves) != 0)
        queue->io->pause(queue->io, MPQ_MS);
    mpq_status status = mpq_enter_for_close(queue, &unbounded, NULL);
    if (status == MPQ_OK) {
        status = give_up_role(consumer, error);
        mpq_exit(queue);
    } else { /* the handle was closed, and gave it back */
        consumer->closed = true;
        status = MPQ_OK;
    }
    atomic_store(&consumer->close_finished, 1);
    return status;
}

struct mpq_consumer *mpq_consumer_retain(struct mpq_queue *queue)
{
    mpq_mutex_lock(&queue->mutex);
    struct mpq_consumer *consumer = queue->consumer; /* until it is closed, so not freed yet */
    if (consumer != NULL)
        atomic_fetch_add(&consumer->references, 1);
    mpq_mutex_unlock(&queue->mutex);
    return consumer;
}

void mpq_consumer_free(struct mpq_consumer *consumer)
{
    mpq_io *io = consumer->queue->io;
    if (atomic_fetch_sub(&consumer->references, 1) != 1)
        return;
    discard(consumer);
    io->free(io, consumer);
}
