/* wait.c - Wait on futex words in the control file.
 *
 * A waiter sets a flag, checks its condition again and sleeps. A waker changes the state and
 * then checks the flag.
 *
 * I1. Both sides use sequentially consistent accesses, so at least one sees the other's write.
 * I2. Every sleep has a timeout, so the death of a waker delays a waiter by at most one
 *     interval. */
#include "shm/wait.h"

#include <limits.h>

#include "shm/handle.h"
#include "shm/member.h"
#include "shm/sigbus.h"

enum { FLAG_WAKE_ALL = 1, FLAG_WAKE_ONE = 2 };

static struct mpq_waiter arm(_Atomic uint32_t *event, _Atomic uint32_t *flag, uint32_t value)
{
    struct mpq_waiter waiter = {event, flag, atomic_load(event)};
    /* Memory ordering (wait): this store pairs with the exchange in mpq_wake. */
    atomic_store(flag, value);
    return waiter;
}

struct mpq_waiter mpq_wait_arm(_Atomic uint32_t *event, _Atomic uint32_t *flag)
{
    return arm(event, flag, FLAG_WAKE_ALL);
}

struct mpq_waiter mpq_wait_arm_shared(_Atomic uint32_t *event, _Atomic uint32_t *flag)
{
    return arm(event, flag, FLAG_WAKE_ONE);
}

static uint64_t sleep_duration(struct mpq_queue *queue, const struct mpq_call *call,
                               uint64_t interval_ns)
{
    if (call->deadline_ns == UINT64_MAX)
        return interval_ns;
    if (call->deadline_ns == 0)
        return 0;
    uint64_t now = queue->io->monotonic_ns(queue->io);
    return now >= call->deadline_ns ? 0 : mpq_min64(interval_ns, call->deadline_ns - now);
}

static mpq_status after_sleep(struct mpq_queue *queue, const struct mpq_call *call,
                              struct mpq_error *error)
{
    /* Reinstall our SIGBUS handler in case another library replaced it during the sleep. The caller
     * is about to read the control file, which may have been truncated. */
    mpq_guard_install();
    /* Count the sleep only if the handle has joined the queue. Before that, another thread that
     * performs the join may be changing queue->member. */
    if (atomic_load(&queue->fork->incarnation) != 0)
        atomic_fetch_add_explicit(&queue->member->waits, 1, memory_order_relaxed);
    return mpq_call_check(queue, call, error);
}

mpq_status mpq_wait_sleep(struct mpq_queue *queue, const struct mpq_waiter *waiter,
                          const struct mpq_call *call, uint64_t interval_ns,
                          struct mpq_error *error)
{
    MPQ_ASSERT_MAY_SLEEP(queue);
    uint64_t left = sleep_duration(queue, call, interval_ns);
    if (left == 0)
        return MPQ_TIMEOUT;
    (void)queue->io->futex_wait(queue->io, waiter->event, waiter->value, left);
    return after_sleep(queue, call, error);
}

void mpq_wake(struct mpq_queue *queue, _Atomic uint32_t *event, _Atomic uint32_t *flag)
{
    if (MPQ_LIKELY(atomic_load(flag) == 0))
        return;
    /* Memory ordering (wait): this exchange pairs with the store in arm(). A waiter reads *event
     * before it sets the flag, and this function clears the flag before it increments *event. A
     * waiter whose flag is cleared here has therefore read the old value of *event, so its futex
     * wait is either woken or returns immediately. */
    (void)atomic_exchange(flag, 0);
    atomic_fetch_add(event, 1);
    (void)queue->io->futex_wake(queue->io, event, INT_MAX);
}

void mpq_wake_next(struct mpq_queue *queue, _Atomic uint32_t *event, _Atomic uint32_t *flag)
{
    if (MPQ_LIKELY(atomic_load(flag) == 0))
        return;
    atomic_fetch_add(event, 1); /* The flag stays set for the remaining waiters. */
    if (queue->io->futex_wake(queue->io, event, 1) <= 0)
        mpq_wake(queue, event, flag); /* No waiter was asleep, so clear the flag. */
}

void mpq_wake_some(struct mpq_queue *queue, _Atomic uint32_t *event, _Atomic uint32_t *flag)
{
    const uint32_t value = atomic_load(flag);
    if (MPQ_UNLIKELY(value != 0))
        (value == FLAG_WAKE_ONE ? mpq_wake_next : mpq_wake)(queue, event, flag);
}

mpq_status mpq_pause(struct mpq_queue *queue, const struct mpq_call *call, uint64_t interval_ns,
                     struct mpq_error *error)
{
    MPQ_ASSERT_MAY_SLEEP(queue);
    uint64_t left = sleep_duration(queue, call, interval_ns);
    if (left == 0)
        return MPQ_TIMEOUT;
    queue->io->pause(queue->io, left);
    return after_sleep(queue, call, error);
}

void mpq_wake_flush_tickets(struct mpq_queue *queue, uint64_t number, bool in_order)
{
    struct mpq_control *control = queue->control;
    const unsigned served = number & 1, next = served ^ 1;
    (in_order ? mpq_wake_next : mpq_wake)(queue, &control->flush_event[next],
                                          &control->flush_waiting[next]);
    mpq_wake(queue, &control->flush_event[served], &control->flush_waiting[served]);
}

void mpq_wake_flush_waiters(struct mpq_queue *queue)
{
    mpq_wake_flush_tickets(queue, 0, false);
}
