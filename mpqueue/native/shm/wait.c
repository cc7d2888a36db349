/* wait.c - sleeping on a futex word in control, in slices.
 *
 * A waiter arms its flag, re-checks its condition and sleeps; a waker changes the state, then looks
 * at the flag. Flag and state are accessed sequentially consistent on both sides, so one of the
 * two sees the other. A waker that is killed in between costs one slice: correctness never depends
 * on a wake-up. */
#include "shm/wait.h"

#include <limits.h>

#include "shm/handle.h"
#include "shm/member.h"
#include "shm/sigbus.h"

struct mpq_waiter mpq_wait_arm(_Atomic uint32_t *event, _Atomic uint32_t *flag)
{
    struct mpq_waiter waiter = {event, flag, atomic_load(event)};
    /* SYNC wait: partner is the exchange in mpq_wake */
    atomic_store(flag, 1);
    return waiter;
}

static uint64_t slice_left(struct mpq_queue *queue, const struct mpq_call *call, uint64_t slice_ns)
{
    if (call->deadline_ns == UINT64_MAX)
        return slice_ns;
    if (call->deadline_ns == 0)
        return 0;
    uint64_t now = queue->io->monotonic_ns(queue->io);
    return now >= call->deadline_ns ? 0 : mpq_min64(slice_ns, call->deadline_ns - now);
}

static mpq_status after_slice(struct mpq_queue *queue, const struct mpq_call *call,
                              struct mpq_error *error)
{
    mpq_guard_install(); /* the caller reads control next, unguarded */
    if (queue->member != NULL)
        atomic_fetch_add_explicit(&queue->member->waits, 1, memory_order_relaxed);
    return mpq_call_check(queue, call, error);
}

mpq_status mpq_wait_sleep(struct mpq_queue *queue, const struct mpq_waiter *waiter,
                          const struct mpq_call *call, uint64_t slice_ns, struct mpq_error *error)
{
    MPQ_ASSERT_MAY_SLEEP(queue);
    uint64_t left = slice_left(queue, call, slice_ns);
    if (left == 0)
        return MPQ_TIMEOUT;
    (void)queue->io->futex_wait(queue->io, waiter->event, waiter->value, left);
    return after_slice(queue, call, error);
}

void mpq_wake(struct mpq_queue *queue, _Atomic uint32_t *event, _Atomic uint32_t *flag)
{
    if (MPQ_LIKELY(atomic_load(flag) == 0))
        return;
    /* SYNC wait: partner is the store in mpq_wait_arm. The flag is cleared before the event
     * moves, so that a waiter that arms it now reads the old event and does not sleep. */
    (void)atomic_exchange(flag, 0);
    atomic_fetch_add(event, 1);
    (void)queue->io->futex_wake(queue->io, event, INT_MAX);
}

void mpq_wake_one(struct mpq_queue *queue, _Atomic uint32_t *event, _Atomic uint32_t *flag)
{
    if (atomic_load(flag) == 0)
        return;
    atomic_fetch_add(event, 1); /* the flag stays: others sleep on */
    (void)queue->io->futex_wake(queue->io, event, 1);
}

mpq_status mpq_pause(struct mpq_queue *queue, const struct mpq_call *call, uint64_t slice_ns,
                     struct mpq_error *error)
{
    MPQ_ASSERT_MAY_SLEEP(queue);
    uint64_t left = slice_left(queue, call, slice_ns);
    if (left == 0)
        return MPQ_TIMEOUT;
    queue->io->pause(queue->io, left);
    return after_slice(queue, call, error);
}

void mpq_wake_flush_tickets(struct mpq_queue *queue, uint64_t number, bool in_turn)
{
    struct mpq_control *control = queue->control;
    const unsigned served = number & 1, next = served ^ 1;
    (in_turn ? mpq_wake_one : mpq_wake)(queue, &control->flush_event[next],
                                        &control->flush_waiting[next]);
    mpq_wake(queue, &control->flush_event[served], &control->flush_waiting[served]);
}

void mpq_wake_flush_waiters(struct mpq_queue *queue)
{
    mpq_wake_flush_tickets(queue, 0, false);
}
