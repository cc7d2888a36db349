/* notify_fd.c - An eventfd that is readable whenever a reserve might return an item or an error.
 *
 * Producers do not use the descriptor. A thread in the consumer's process waits as a blocking
 * reserve would, then signals the descriptor. A reserve that finds nothing clears the descriptor
 * and "arms" the thread, which means that it tells the thread to wait for items again.
 *
 * I1. notify_armed and the descriptor's readability change together, under consumer->mutex.
 * I2. The descriptor is cleared before the thread is armed, and the thread checks for items after
 *     being armed, so no notification is lost.
 * I3. While the thread is disarmed, the descriptor is readable and the thread sleeps on its own
 *     futex, so producers do not have to wake it.
 * I4. The thread holds no item and no lock while it sleeps.
 *
 * A forked child shares the eventfd counter but has no thread. mpq_consumer_check() rejects the
 * child's calls before they reach the descriptor. */
#include "consumer/notify_fd.h"

#include <errno.h>
#include <pthread.h>

#include "base/descriptor.h"
#include "base/error.h"
#include "shm/handle.h"
#include "shm/wait.h"
#include "ack/corruption.h"
#include "ack/inflight.h"
#include "consumer/reserve_wait.h"

#define IDLE_WAIT_NS (3600000 * MPQ_MS)

/* Returns true if the descriptor should become readable, so that the application calls reserve.
 * That is so in these cases:
 * - A reserve might return an item or an error.
 * - The last scan stopped at an unfinished put. Only another reserve can tell whether that put has
 *   finished.
 * - A warning about a stalled put is waiting to be logged, which a reserve does. */
static bool should_signal(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    return mpq_reserve_has_work(consumer, true) ||
           (mpq_load(consumer->queue->events) & MPQ_EVENT_STALLED_PUT) != 0 ||
           mpq_check_control(consumer->queue, nullptr) != MPQ_OK;
}

static void signal_fd(struct mpq_consumer *consumer)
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

/* Calls mpq_reserve_wait() once, with consumer->mutex released, and saves its error for the next
 * reserve. Then signals the descriptor if a reserve might return an item or an error. */
static void wait_for_items(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    static const struct mpq_call unbounded = {UINT64_MAX, nullptr, nullptr};
    struct mpq_error error;
    mpq_mutex_unlock(&consumer->mutex);
    const mpq_status status = mpq_reserve_wait(consumer, &unbounded, &error);
    mpq_mutex_lock(&consumer->mutex);
    if (status != MPQ_OK && status != MPQ_CLOSED)
        mpq_defer_error_locked(consumer, &error);
    if (consumer->notify_armed && should_signal(consumer))
        signal_fd(consumer);
    if (!consumer->notify_armed)
        mpq_reserve_wake_another(consumer);
}

static void *notify_main(void *argument)
{
    struct mpq_consumer *consumer = argument;
    mpq_io *io = consumer->queue->io;
    mpq_mutex_lock(&consumer->mutex);
    while (atomic_load(&consumer->closing) == 0) {
        if (consumer->notify_armed) {
            wait_for_items(consumer);
            continue;
        }
        const uint32_t seen = mpq_load(consumer->notify_event);
        mpq_mutex_unlock(&consumer->mutex);
        (void)io->futex_wait(io, &consumer->notify_event, seen, IDLE_WAIT_NS);
        mpq_mutex_lock(&consumer->mutex);
    }
    mpq_mutex_unlock(&consumer->mutex);
    return nullptr;
}

/* Creates the eventfd, and starts the thread if it is not running. */
static mpq_status create_fd(struct mpq_consumer *consumer, struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_queue *queue = consumer->queue;
    mpq_io *io = queue->io;
    const bool ready = should_signal(consumer);
    const int fd = io->event_create(io);
    if (fd < 0)
        return mpq_fail_errno(error, "%s: cannot create an eventfd for fileno()", queue->path);
    mpq_descriptor_adopt(io, &consumer->notify_file, fd);
    /* The thread is already running if this eventfd replaces one that the application closed by
     * mistake. */
    if (consumer->notify_started) {
        signal_fd(consumer);
        return MPQ_OK;
    }
    consumer->notify_armed = true;
    if (ready)
        signal_fd(consumer);
    const int failed = io->spawn(io, &consumer->notify_thread, notify_main, consumer);
    if (failed == 0) {
        consumer->notify_started = true;
        return MPQ_OK;
    }
    mpq_descriptor_close(io, &consumer->notify_file);
    errno = failed;
    return mpq_fail_errno(error, "%s: cannot start the notification thread for fileno()",
                          queue->path);
}

mpq_status mpq_consumer_fd(struct mpq_consumer *consumer, int *fd, struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    if (atomic_load(&consumer->closing) != 0)
        status = mpq_fail(error, MPQ_CLOSED, "%s: this consumer was closed", consumer->queue->path);
    else if (mpq_descriptor_get(consumer->queue->io, &consumer->notify_file) < 0)
        status = create_fd(consumer, error);
    *fd = consumer->notify_file.number;
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

/* The caller has already set consumer->closing, so mpq_notify_arm() cannot make the notification
 * thread wait for items again. */
void mpq_notify_stop(struct mpq_consumer *consumer)
{
    struct mpq_queue *queue = consumer->queue;
    mpq_mutex_lock(&consumer->mutex);
    const bool started = consumer->notify_started;
    if (started) {
        /* Leave the eventfd readable, so that event loops notice that the consumer is closing. */
        signal_fd(consumer);
        mpq_counter_add(consumer->notify_event, 1);
        (void)queue->io->futex_wake(queue->io, &consumer->notify_event, 1);
    }
    mpq_mutex_unlock(&consumer->mutex);
    if (!started)
        return;
    /* Memory ordering (wait): the notification thread sets items_waiting before it checks
     * `closing`, so it either sees `closing` or receives this wakeup. */
    mpq_wake(queue, &queue->control->items_event, &queue->control->items_waiting);
    pthread_join(consumer->notify_thread, nullptr);
}
