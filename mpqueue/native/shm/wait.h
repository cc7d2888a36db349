/* wait.h - Interruptible waits on futex words in the control file. */
#ifndef MPQ_SHM_WAIT_H
#define MPQ_SHM_WAIT_H

#include "include/mpq.h"
#include "base/util.h"

#define MPQ_WAIT_INTERVAL_NS (100 * MPQ_MS) /* maximum duration of a single sleep */

/* Even a non-blocking call waits this long for the header lock or the open lock, so that it does
 * not fail merely because the holder was preempted. These locks are normally held for about a
 * microsecond and a millisecond, respectively. */
#define MPQ_GRACE_NS (250 * MPQ_MS)

struct mpq_waiter {
    _Atomic uint32_t *event;
    _Atomic uint32_t *flag;
    uint32_t value;
};

/* Prepares to wait on `event` by reading its value and setting `flag`, which tells mpq_wake that
 * there is a waiter. The caller must check its condition again before it calls mpq_wait_sleep. No
 * cleanup is needed if the caller decides not to sleep. */
struct mpq_waiter mpq_wait_arm(_Atomic uint32_t *event, _Atomic uint32_t *flag);

/* Like mpq_wait_arm, but makes mpq_wake_some wake only one waiter instead of all of them. */
struct mpq_waiter mpq_wait_arm_shared(_Atomic uint32_t *event, _Atomic uint32_t *flag);

/* Sleeps until woken, for at most `interval_ns` and not past the call's deadline. Normally returns
 * MPQ_OK, MPQ_TIMEOUT or MPQ_INTERRUPTED and leaves *error unchanged. If a signal handler forks and
 * the child cannot join the queue, the child gets the status of the failed join, with *error filled
 * in. */
mpq_status mpq_wait_sleep(struct mpq_queue *queue, const struct mpq_waiter *waiter,
                          const struct mpq_call *call, uint64_t interval_ns,
                          struct mpq_error *error);

/* Wakes all waiters. Call this after changing the state that they wait for. */
void mpq_wake(struct mpq_queue *queue, _Atomic uint32_t *event, _Atomic uint32_t *flag);

/* Wakes only the waiter that has slept the longest. That waiter must call this function in turn if
 * the others may be able to proceed too. */
void mpq_wake_next(struct mpq_queue *queue, _Atomic uint32_t *event, _Atomic uint32_t *flag);

/* Wakes one waiter, like mpq_wake_next, if the latest waiter used mpq_wait_arm_shared. Otherwise
 * wakes all waiters, like mpq_wake. */
void mpq_wake_some(struct mpq_queue *queue, _Atomic uint32_t *event, _Atomic uint32_t *flag);

/* Like mpq_wait_sleep, but without an event that can end the sleep early. */
mpq_status mpq_pause(struct mpq_queue *queue, const struct mpq_call *call, uint64_t interval_ns,
                     struct mpq_error *error);

/* Wakes every thread that is waiting for a flush. */
void mpq_wake_flush_waiters(struct mpq_queue *queue);

/* Wakes the threads that are waiting for flush `number`, which has completed, or for the next
 * flush. `in_order` means that the previous flush completed before this one. Only one waiter of the
 * next flush is then woken, so that it can run that flush for the others. */
void mpq_wake_flush_tickets(struct mpq_queue *queue, uint64_t number, bool in_order);

#endif
