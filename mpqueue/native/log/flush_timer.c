/* flush_timer.c - Enforce the item and time bounds of the "interval" durability policy.
 *
 * A put waits for a flush if too many items are unflushed or the last flush was too long ago. Any
 * other put leaves the flush to a timer thread, which exits once the handle's items are flushed.
 *
 * I1. A put returns without a flush only while a timer thread is responsible for its items.
 * I2. The timer's state is in a page that fork zeroes, so a forked child starts without a timer.
 * I3. SIGTERM is postponed briefly, so that the timer can flush before the process dies.
 * I4. If a process dies without flushing, as with SIGKILL, the consumer's cursor writer thread
 *     flushes that process's items. If there is no consumer, they are flushed as soon as any
 *     process puts an item, opens or closes the queue, or exits with the queue open. */
#include "log/flush_timer.h"

#include <limits.h>
#include <pthread.h>

#include "shm/control.h"
#include "shm/handle.h"
#include "shm/member.h"
#include "shm/wait.h"
#include "log/flush.h"
#include "log/sigterm.h"

/* The consumer waits this much longer than the flush interval before it flushes overdue puts, so
 * that their producer normally flushes first. */
#define GRACE_NS (10 * MPQ_MS)

/* The values of timer->disabled. */
enum { TIMER_ENABLED, TIMER_CLOSED, TIMER_EXITING };

static uint64_t time_left_ns(struct mpq_queue *queue)
{
    const uint64_t interval = mpq_load(queue->control->interval_ns);
    const uint64_t flushed_at = mpq_load(queue->control->flushed_at_ns);
    return mpq_excess(interval, queue->io->monotonic_ns(queue->io) - flushed_at);
}

static bool flush_due(struct mpq_queue *queue, uint64_t items)
{
    struct mpq_control *control = queue->control;
    const uint64_t unsynced = mpq_excess(items, mpq_load(control->durable_items));
    return unsynced > mpq_load(control->interval_items) || time_left_ns(queue) == 0;
}

bool mpq_interval_pending(const struct mpq_queue *queue)
{
    return queue->fork->timer.ticket > atomic_load(&queue->control->flush_done);
}

/* Runs one iteration of the timer thread: flushes if a flush is due, and otherwise sleeps. If
 * `last` is true, it always flushes. Returns false after an error that retrying cannot fix. */
static bool timer_step(struct mpq_queue *queue, bool last)
{
    struct mpq_flush_timer *timer = &queue->fork->timer;
    uint64_t sleep_ns = last || mpq_sigterm_pending() ? 0 : time_left_ns(queue);
    /* If another queue has replaced this one at the same path, make the next put fail. */
    (void)mpq_detect_replacement(queue);
    /* Also flush if the policy is no longer "interval", because the items that were put under that
     * policy must still become durable in time. */
    if (sleep_ns == 0 || mpq_load(queue->control->durability) != MPQ_DURABILITY_INTERVAL) {
        const mpq_status status = mpq_flush_now(queue, nullptr);
        if (status != MPQ_SYSTEM && status != MPQ_MEMORY && status != MPQ_NO_SPACE)
            return status == MPQ_OK;
        sleep_ns = MPQ_WAIT_INTERVAL_NS;
    }
    /* Wake up at least every MPQ_WAIT_INTERVAL_NS, because another process may flush or change the
     * options. */
    (void)queue->io->futex_wait(queue->io, &timer->disabled, TIMER_ENABLED,
                                mpq_min64(sleep_ns, MPQ_WAIT_INTERVAL_NS));
    return true;
}

static void *timer_main(void *argument)
{
    struct mpq_queue *queue = argument;
    struct mpq_flush_timer *timer = &queue->fork->timer;
    for (bool running = true; running;) {
        const bool last = mpq_load(timer->disabled) == TIMER_EXITING;
        running = timer_step(queue, last) && !last;
        mpq_mutex_lock(&queue->mutex);
        running =
            running && mpq_load(timer->disabled) != TIMER_CLOSED && mpq_interval_pending(queue);
        timer->running = running;
        mpq_mutex_unlock(&queue->mutex);
    }
    mpq_sigterm_release();
    return nullptr;
}

static void timer_join(struct mpq_flush_timer *timer)
{
    if (timer->joinable)
        pthread_join(timer->thread, nullptr);
    timer->joinable = false;
}

/* Arranges for the timer thread to flush all items published so far, starting the thread if
 * necessary. Returns false if the timer is disabled, its thread cannot start, or SIGTERM has
 * arrived. The caller holds queue->mutex. */
static bool timer_arm(struct mpq_queue *queue)
{
    MPQ_ASSERT_QUEUE_LOCKED(queue);
    struct mpq_flush_timer *timer = &queue->fork->timer;
    if (mpq_load(timer->disabled) != TIMER_ENABLED || mpq_sigterm_pending())
        return false;
    timer->ticket = atomic_load(&queue->control->flush_started) + 1;
    if (MPQ_LIKELY(timer->running))
        return true;
    timer_join(timer);
    mpq_sigterm_hold();
    const int failed = queue->io->spawn(queue->io, &timer->thread, timer_main, queue);
    if (failed != 0)
        mpq_sigterm_release();
    timer->running = timer->joinable = failed == 0;
    return failed == 0 || failed == MPQ_SPAWN_SIMULATED;
}

bool mpq_interval_defer(struct mpq_queue *queue, uint64_t items)
{
    MPQ_ASSERT_QUEUE_LOCKED(queue);
    return !flush_due(queue, items) && timer_arm(queue);
}

bool mpq_interval_unsynced(const struct mpq_queue *queue)
{
    const struct mpq_control *control = queue->control;
    return mpq_load(control->durability) == MPQ_DURABILITY_INTERVAL &&
           mpq_load(control->poison_errno) == 0 &&
           mpq_tail_read(control).items > mpq_load(control->durable_items);
}

void mpq_flush_if_due(struct mpq_queue *queue)
{
    if (mpq_interval_unsynced(queue) && flush_due(queue, mpq_tail_read(queue->control).items))
        /* Ignore the result. A failed write to disk poisons the queue, so the next put reports
         * it. */
        (void)mpq_flush_now(queue, nullptr);
}

uint64_t mpq_interval_check_ns(struct mpq_queue *queue)
{
    if (mpq_load(queue->control->durability) != MPQ_DURABILITY_INTERVAL)
        return UINT64_MAX;
    /* Check again when the current flush interval ends. If it has already ended, the queue is idle,
     * and the next put will flush its own items at once. That flush starts a new interval, so no
     * item can become overdue until a whole interval from now. Wait that long.
     *
     * Never wait much longer than MPQ_WAIT_INTERVAL_NS, because another process may change the
     * options. */
    const uint64_t left_ns = time_left_ns(queue);
    const uint64_t due_ns = left_ns != 0 ? left_ns : mpq_load(queue->control->interval_ns);
    return mpq_min64(due_ns, MPQ_WAIT_INTERVAL_NS) + GRACE_NS;
}

void mpq_interval_open(struct mpq_queue *queue)
{
    mpq_mutex_lock(&queue->mutex);
    if (mpq_interval_unsynced(queue))
        (void)timer_arm(queue);
    mpq_mutex_unlock(&queue->mutex);
}

void mpq_interval_close(struct mpq_queue *queue)
{
    struct mpq_flush_timer *timer = &queue->fork->timer;
    mpq_mutex_lock(&queue->mutex);
    atomic_store(&timer->disabled, TIMER_CLOSED);
    mpq_mutex_unlock(&queue->mutex);
    if (timer->joinable)
        (void)queue->io->futex_wake(queue->io, &timer->disabled, INT_MAX);
    timer_join(timer);
}

mpq_status mpq_flush_at_exit(struct mpq_queue *queue, struct mpq_error *error)
{
    static const struct mpq_call unbounded = {UINT64_MAX, nullptr, nullptr};
    struct mpq_flush_timer *timer = &queue->fork->timer;
    uint32_t enabled = TIMER_ENABLED;
    (void)atomic_compare_exchange_strong(&timer->disabled, &enabled, TIMER_EXITING);
    if (mpq_forked(queue) || mpq_enter(queue, &unbounded, nullptr) != MPQ_OK)
        return MPQ_OK; /* The handle is closed, or this process never used it. */
    mpq_mutex_lock(&queue->mutex);
    /* If the timer thread is running, wait for it to flush instead of flushing here. SIGTERM could
     * interrupt a flush in this thread, but is never delivered to the timer thread. */
    while (timer->running && timer->joinable) {
        mpq_mutex_unlock(&queue->mutex);
        (void)queue->io->futex_wake(queue->io, &timer->disabled, INT_MAX);
        (void)queue->io->futex_wait(queue->io, &timer->disabled, mpq_load(timer->disabled), 200000);
        mpq_mutex_lock(&queue->mutex);
    }
    const bool pending = mpq_interval_pending(queue) || mpq_interval_unsynced(queue);
    mpq_mutex_unlock(&queue->mutex);
    const mpq_status status = pending ? mpq_flush_now(queue, error) : MPQ_OK;
    mpq_exit(queue);
    return status;
}
