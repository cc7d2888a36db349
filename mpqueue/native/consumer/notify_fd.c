/* notify_fd.c - a descriptor for event loops: readable whenever a reserve might have something to
 * say.
 *
 * Producers know nothing of it. A thread of the consumer's process, started with the descriptor,
 * sleeps where a blocking reserve sleeps, and rings: it makes the descriptor readable. A look that
 * finds nothing clears it and arms the bell anew.
 *
 * I1 armed, and whether the descriptor is readable, change under consumer->mutex, together. I2 the
 * thread looks after the bell was armed, and that was after the descriptor was cleared: what comes
 * in between is met by its look. I3 while the bell is not armed the descriptor is readable and the
 * thread sleeps on a word of its own, at no cost to anybody. I4 it holds neither item nor lock
 * across a sleep. A forked child has the descriptor but not the thread; it must not touch it, since
 * both processes share one counter: mpq_consumer_check refuses it before anything is reached. */
#include "consumer/notify_fd.h"

#include <errno.h>
#include <pthread.h>

#include "base/descriptor.h"
#include "base/error.h"
#include "shm/handle.h"
#include "shm/wait.h"
#include "ack/inflight.h"
#include "retry/dead_letter.h"
#include "retry/delay.h"
#include "retry/relocate.h"
#include "consumer/scan.h"

#define FOREVER_NS (3600000 * MPQ_MS)

/* consumer->mutex held. Also when a claim or the window blocked the walk: a slice has passed since,
 * so it is worth another look, as it is to a reserve that blocks. */
static bool due(const struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_queue *queue = consumer->queue;
    return consumer->ready_count != 0 || consumer->has_pending_error ||
           mpq_deadline_due(consumer) || mpq_dead_letter_due(consumer) ||
           mpq_relocate_due(consumer) || mpq_visible_limit(queue) > consumer->read_position ||
           mpq_drained(consumer) || mpq_check_control(queue, NULL) != MPQ_OK;
}

static void ring(struct mpq_consumer *consumer)
{
    mpq_io *io = consumer->queue->io;
    consumer->notify_armed = false;
    (void)io->event_set(io, mpq_descriptor_get(io, &consumer->notify_file));
}

void mpq_notify_arm(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    mpq_io *io = consumer->queue->io;
    if (consumer->notify_armed || atomic_load(&consumer->closing) != 0)
        return;
    (void)io->event_clear(io, mpq_descriptor_get(io, &consumer->notify_file));
    consumer->notify_armed = true;
    mpq_counter_add(consumer->notify_event, 1);
    (void)io->futex_wake(io, &consumer->notify_event, 1);
}

/* One sleep of an armed bell; consumer->mutex held. */
static void listen(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    static const struct mpq_call unbounded = {UINT64_MAX, NULL, NULL};
    struct mpq_error error;
    mpq_mutex_unlock(&consumer->mutex);
    const mpq_status status = mpq_reserve_wait(consumer, &unbounded, &error);
    mpq_mutex_lock(&consumer->mutex);
    if (status != MPQ_OK && status != MPQ_CLOSED && !consumer->has_pending_error) {
        consumer->pending_error = error; /* as a reserve that blocks would have raised it */
        consumer->has_pending_error = true;
    }
    if (consumer->notify_armed && due(consumer))
        ring(consumer);
}

static void *bell_main(void *argument)
{
    struct mpq_consumer *consumer = argument;
    mpq_io *io = consumer->queue->io;
    mpq_mutex_lock(&consumer->mutex);
    while (atomic_load(&consumer->closing) == 0) {
        if (consumer->notify_armed) {
            listen(consumer);
            continue;
        }
        const uint32_t seen = mpq_load(consumer->notify_event);
        mpq_mutex_unlock(&consumer->mutex);
        (void)io->futex_wait(io, &consumer->notify_event, seen, FOREVER_NS);
        mpq_mutex_lock(&consumer->mutex);
    }
    mpq_mutex_unlock(&consumer->mutex);
    return NULL;
}

/* consumer->mutex held: nobody else makes one meanwhile. */
static mpq_status make(struct mpq_consumer *consumer, struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_queue *queue = consumer->queue;
    mpq_io *io = queue->io;
    const bool now = due(consumer);
    const int fd = io->event_create(io);
    if (fd < 0)
        return mpq_fail_errno(error, "%s: cannot make an eventfd for fileno()", queue->path);
    mpq_descriptor_adopt(io, &consumer->notify_file, fd);
    if (consumer->notify_started) { /* other code closed the previous descriptor; the thread still
                                       runs */
        ring(consumer);
        return MPQ_OK;
    }
    consumer->notify_armed = true;
    if (now)
        ring(consumer);
    const int failed = io->spawn(io, &consumer->notify_thread, bell_main, consumer);
    if (failed == 0) {
        consumer->notify_started = true;
        return MPQ_OK;
    }
    mpq_descriptor_close(io, &consumer->notify_file);
    errno = failed;
    return mpq_fail_errno(error, "%s: cannot start the thread behind fileno()", queue->path);
}

mpq_status mpq_consumer_fd(struct mpq_consumer *consumer, int *fd, struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    if (atomic_load(&consumer->closing) != 0)
        status = mpq_fail(error, MPQ_CLOSED, "%s: this consumer was closed", consumer->queue->path);
    else if (mpq_descriptor_get(consumer->queue->io, &consumer->notify_file) < 0)
        status = make(consumer, error);
    *fd = consumer->notify_file.number;
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

/* The consumer is closing, so that nobody arms it any more. */
void mpq_notify_stop(struct mpq_consumer *consumer)
{
    struct mpq_queue *queue = consumer->queue;
    mpq_mutex_lock(&consumer->mutex);
    const bool made = consumer->notify_started;
    if (made) {
        ring(consumer); /* for good: whoever polls it must learn of the end */
        mpq_counter_add(consumer->notify_event, 1);
        (void)queue->io->futex_wake(queue->io, &consumer->notify_event, 1);
    }
    mpq_mutex_unlock(&consumer->mutex);
    if (!made)
        return;
    /* SYNC wait: its look, after it armed the flag, loads `closing` */
    mpq_wake(queue, &queue->control->items_event, &queue->control->items_waiting);
    pthread_join(consumer->notify_thread, NULL);
}
