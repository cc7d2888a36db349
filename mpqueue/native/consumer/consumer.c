/* consumer.c - Acquire and release the consumer role.
 *
 * I1. At most one handle has the role. It holds a file lock that the kernel releases if the process
 *     dies. */
#include "consumer/consumer.h"

#include <pthread.h>

#include "base/descriptor.h"
#include "base/error.h"
#include "shm/control.h"
#include "shm/dead_process.h"
#include "shm/file_lock.h"
#include "shm/handle.h"
#include "shm/member.h"
#include "shm/sigbus.h"
#include "shm/wait.h"
#include "ack/attempts.h"
#include "ack/cursor.h"
#include "ack/failure_history.h"
#include "ack/fairness.h"
#include "ack/inflight.h"
#include "ack/reclaim.h"
#include "ack/corruption.h"
#include "retry/dead_letter.h"
#include "retry/lease.h"
#include "consumer/notify_fd.h"
#include "consumer/resume_unacked.h"

/* Releases the consumer's cached segment mappings. The caller holds consumer->mutex or the last
 * reference to the consumer. */
static void release_segments(struct mpq_consumer *consumer)
{
    mpq_segment_release(consumer->segment);
    mpq_segment_release(consumer->view);
    consumer->segment = consumer->view = nullptr;
    mpq_held_unmap(consumer);
}

static void free_resources(struct mpq_consumer *consumer)
{
    mpq_io *io = consumer->queue->io;
    mpq_descriptor_close(io, &consumer->cursor_file);
    mpq_descriptor_close(io, &consumer->notify_file);
    release_segments(consumer);
    io->free(io, consumer->entries);
    mpq_held_free(consumer);
    mpq_tree_free(io, &consumer->ready);
    mpq_heap_free(io, &consumer->leases);
    mpq_heap_free(io, &consumer->delays);
    mpq_failures_free(consumer);
    mpq_dead_letter_free(consumer);
    io->free(io, consumer->cursor_buffer);
    consumer->entries = nullptr;
    consumer->cursor_buffer = nullptr;
}

static mpq_status fail_busy(struct mpq_queue *queue, struct mpq_error *error)
{
    uint64_t holder = mpq_load(queue->control->consumer);
    int64_t pid = holder == 0 ? -1 : mpq_member_pid(queue, holder);
    const struct mpq_process_name owner = mpq_member_name(queue, holder);
    if (holder == queue->incarnation)
        mpq_fail(error, MPQ_CONSUMER_BUSY,
                 "%s: this handle already has a consumer, opened by consumer() or get(); a queue "
                 "allows only one consumer, so use that one or close it first. If you no longer "
                 "have a reference to it, close the Queue and open it again",
                 queue->path);
    else if (pid > 0 && mpq_member_is_local(queue, holder))
        mpq_fail(error, MPQ_CONSUMER_BUSY,
                 "%s: another handle in this process (%s) is already consuming this queue; a queue "
                 "allows only one consumer, so use that handle or close it first. In code that "
                 "runs repeatedly, such as a notebook cell, open the Queue in a `with` statement",
                 queue->path, owner.text);
    else
        mpq_fail(error, MPQ_CONSUMER_BUSY,
                 "%s: %s is already consuming this queue; a queue allows only one consumer, so "
                 "stop that one or wait for it (consumer(wait=seconds), `--wait`). To use several "
                 "processes, run mpqueue.WorkerPool or `mpqueue work -j N`",
                 queue->path, owner.text);
    if (error != nullptr)
        error->pid = pid;
    return MPQ_CONSUMER_BUSY;
}

static mpq_status acquire_role(struct mpq_queue *queue, const struct mpq_call *call,
                               struct mpq_consumer **out, struct mpq_error *error)
{
    mpq_io *io = queue->io;
    struct mpq_file_lock lock = MPQ_NO_FILE_LOCK;
    mpq_status status =
        mpq_file_lock_acquire(queue, MPQ_BYTE_CONSUMER, call, &lock, "the consumer role", error);
    if (status == MPQ_TIMEOUT)
        return fail_busy(queue, error);
    if (status != MPQ_OK)
        return status;
    struct mpq_consumer *consumer = io->alloc(io, sizeof *consumer);
    uint64_t table = 64;
    while (table < queue->initial_options.window_items)
        table *= 2;
    if (consumer != nullptr) {
        consumer->queue = queue;
        atomic_store(&consumer->references, 1);
        consumer->cursor_file.number = consumer->notify_file.number = -1;
        consumer->entry_mask = table - 1;
        consumer->writer_deadline = UINT64_MAX;
        consumer->poll_deadlines = mpq_deadlines_poll;
        consumer->entries = io->alloc(io, table * sizeof *consumer->entries);
        consumer->cursor_buffer =
            io->alloc(io, MPQ_CURSOR_SLOT_BYTES(queue->initial_options.window_items));
    }
    if (consumer == nullptr || consumer->entries == nullptr || consumer->cursor_buffer == nullptr) {
        status = mpq_fail_alloc(error, queue->path);
    } else {
        mpq_mutex_init(&consumer->mutex);
        pthread_mutex_init(&consumer->cursor_mutex, nullptr);
        consumer->role_lock = lock;
        consumer->incarnation = queue->incarnation;
        /* Lock the mutex although the consumer is new, because mpq_resume_unacked() can start the
         * cursor writer thread. */
        mpq_mutex_lock(&consumer->mutex);
        status = mpq_resume_unacked(consumer, error);
        mpq_mutex_unlock(&consumer->mutex);
    }
    if (status == MPQ_OK) {
        mpq_mutex_lock(&queue->mutex);
        if (atomic_load(&queue->close_started) == 0) {
            mpq_store(queue->control->consumer, queue->incarnation);
            if (!queue->member_is_shared)
                mpq_store(queue->member->role, MPQ_ROLE_PRODUCER | MPQ_ROLE_CONSUMER);
            queue->consumer = consumer; /* From here on, mpq_close() also closes the consumer. */
        } else {
            status = mpq_fail(error, MPQ_CLOSED, "%s: this handle was closed", queue->path);
        }
        mpq_mutex_unlock(&queue->mutex);
    }
    if (status != MPQ_OK) {
        /* mpq_resume_unacked() may have started the cursor writer thread before the open failed. */
        if (consumer != nullptr && consumer->writer_started)
            mpq_cursor_writer_stop(consumer);
        mpq_file_lock_release(queue, &lock);
        if (consumer != nullptr) {
            free_resources(consumer);
            io->free(io, consumer);
        }
        return status;
    }
    mpq_cursor_writer_start(consumer);
    *out = consumer;
    return MPQ_OK;
}

/* Waits until another thread closes this handle's current consumer, if there is one. Returns
 * MPQ_CONSUMER_BUSY if the call's deadline passes first. */
static mpq_status wait_for_local_consumer(struct mpq_queue *queue, const struct mpq_call *call,
                                          struct mpq_error *error)
{
    for (;;) {
        mpq_mutex_lock(&queue->mutex);
        const bool exists = queue->consumer != nullptr;
        mpq_mutex_unlock(&queue->mutex);
        if (!exists)
            return MPQ_OK;
        mpq_status status = mpq_pause(queue, call, MPQ_MS, error);
        if (status == MPQ_TIMEOUT)
            return fail_busy(queue, error);
        if (status != MPQ_OK)
            return status;
        if (atomic_load(&queue->close_started) != 0)
            return mpq_fail(error, MPQ_CLOSED, "%s: this handle was closed", queue->path);
    }
}

mpq_status mpq_consumer_open(struct mpq_queue *queue, const struct mpq_call *call,
                             struct mpq_consumer **consumer, struct mpq_error *error)
{
    struct mpq_error local;
    error = error != nullptr ? error : &local;
    mpq_status status = mpq_enter(queue, call, error);
    if (status != MPQ_OK)
        return status;
    status = wait_for_local_consumer(queue, call, error);
    if (status == MPQ_OK)
        status = acquire_role(queue, call, consumer, error);
    mpq_exit(queue);
    return status;
}

static mpq_status commit_on_close(struct mpq_consumer *consumer)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, nullptr);
    mpq_attempts_attribute_on_close(consumer);
    mpq_fairness_close(consumer);
    mpq_commit_held_loss(consumer);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

static mpq_status release_role(struct mpq_consumer *consumer, struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    mpq_notify_stop(consumer);
    mpq_cursor_writer_stop(consumer);
    mpq_dead_letter_close(consumer);
    /* If this fails, the next consumer treats the items in flight as if this one had crashed. */
    (void)commit_on_close(consumer);
    mpq_status status = MPQ_OK;
    /* After a failed flush, the queue is poisoned and cannot save acks, so the sync is normally
     * skipped. However, if that flush ran in the background (writer_failed), no caller received its
     * error. Attempt the sync in that case, so that the close reports the failure. */
    if (mpq_load(queue->control->poison_errno) == 0 || consumer->writer_failed)
        status = mpq_cursor_sync_on_close(consumer, error);
    if (status == MPQ_REMOVED) /* The queue was deleted, so the acks no longer matter. */
        status = MPQ_OK;
    else if (status == MPQ_OK)
        mpq_reclaim(consumer);
    pthread_mutex_lock(&consumer->cursor_mutex);
    mpq_mutex_lock(&consumer->mutex);
    consumer->closed = true; /* Calls that lock the mutex after this point fail. */
    consumer->in_flight = consumer->in_flight_bytes = 0;
    mpq_store(queue->control->reserved_items, 0);
    mpq_store(queue->control->reserved_bytes, 0);
    release_segments(consumer);
    mpq_mutex_unlock(&consumer->mutex);
    mpq_descriptor_close(queue->io, &consumer->cursor_file);
    pthread_mutex_unlock(&consumer->cursor_mutex);
    mpq_store(queue->control->consumer, 0);
    if (!queue->member_is_shared)
        mpq_store(queue->member->role, MPQ_ROLE_PRODUCER);
    mpq_mutex_lock(&queue->mutex);
    if (queue->consumer == consumer)
        queue->consumer = nullptr;
    mpq_mutex_unlock(&queue->mutex);
    mpq_file_lock_release(queue, &consumer->role_lock);
    return status;
}

mpq_status mpq_consumer_close(struct mpq_consumer *consumer, struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    static const struct mpq_call unbounded = {UINT64_MAX, nullptr, nullptr};
    if (mpq_forked(queue) || queue->incarnation != consumer->incarnation) {
        /* This is a forked child. The consumer's file lock belongs to the parent, so do not release
         * it. */
        consumer->closed = true;
        return MPQ_OK;
    }
    if (atomic_exchange(&consumer->closing, 1) != 0) {
        /* Another thread is closing the consumer. Wait until it has made the acks durable. */
        while (atomic_load(&consumer->close_finished) == 0)
            queue->io->pause(queue->io, MPQ_MS);
        return MPQ_OK;
    }
    while (atomic_load(&consumer->active_moves) != 0)
        queue->io->pause(queue->io, MPQ_MS);
    mpq_status status = mpq_enter_for_close(queue, &unbounded, nullptr);
    if (status == MPQ_OK) {
        status = release_role(consumer, error);
        mpq_exit(queue);
    } else { /* Closing the queue handle has already released the consumer's file lock. */
        consumer->closed = true;
        status = MPQ_OK;
    }
    atomic_store(&consumer->close_finished, 1);
    return status;
}

struct mpq_consumer *mpq_consumer_retain(struct mpq_queue *queue)
{
    mpq_mutex_lock(&queue->mutex);
    /* queue->consumer cannot point to freed memory, because it is cleared under queue->mutex before
     * the consumer is freed. */
    struct mpq_consumer *consumer = queue->consumer;
    if (consumer != nullptr)
        atomic_fetch_add(&consumer->references, 1);
    mpq_mutex_unlock(&queue->mutex);
    return consumer;
}

void mpq_consumer_free(struct mpq_consumer *consumer)
{
    mpq_io *io = consumer->queue->io;
    if (atomic_fetch_sub(&consumer->references, 1) != 1)
        return;
    free_resources(consumer);
    io->free(io, consumer);
}
