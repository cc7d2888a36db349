/* wait.h - Interruptible waits on futex words in the control file. */
#ifndef MPQ_SHM_WAIT_H
#define MPQ_SHM_WAIT_H

#include "include/mpq.h"
#include "base/util.h"

#define MPQ_WAIT_INTERVAL_NS (100 * MPQ_MS) /* the usual limit on the duration of one sleep */

/* The minimum timeout of a wait for the header lock, the open lock, a new segment or another put of
 * the same deduplication key. A call waits this long even if its deadline has passed, so that it
 * does not fail merely because the process that it waits for was preempted. The header lock is
 * normally held for about a microsecond, and the open lock for about a millisecond. */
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

/* Like mpq_wait_arm, but tells mpq_wake_some to wake only one of the threads that wait on `event`,
 * instead of all of them. */
struct mpq_waiter mpq_wait_arm_shared(_Atomic uint32_t *event, _Atomic uint32_t *flag);

/* Sleeps until woken, for at most `interval_ns` and not past the call's deadline. The result is one
 * of the following, and *error is left unchanged:
 * - MPQ_OK after any sleep, even one that timed out.
 * - MPQ_INTERRUPTED if the callback call->check asks to stop.
 * - MPQ_TIMEOUT, without sleeping, if the deadline has already passed or `interval_ns` is 0.
 *
 * Other errors occur only if call->check runs a signal handler that forks. This call then continues
 * in the child, which must join the queue. If the join fails, its error is returned and *error is
 * filled in. */
mpq_status mpq_wait_sleep(struct mpq_queue *queue, const struct mpq_waiter *waiter,
                          const struct mpq_call *call, uint64_t interval_ns,
                          struct mpq_error *error);

/* Wakes all threads that wait on `event`. Call this after changing the condition that they wait
 * for. */
void mpq_wake(struct mpq_queue *queue, _Atomic uint32_t *event, _Atomic uint32_t *flag);

/* Wakes one waiter, normally the one that has slept the longest. That waiter must then call this
 * function itself to wake the next one, unless it knows that no other waiter can proceed. */
void mpq_wake_next(struct mpq_queue *queue, _Atomic uint32_t *event, _Atomic uint32_t *flag);

/* Wakes one waiter, like mpq_wake_next, if the thread that most recently set `flag` did so with
 * mpq_wait_arm_shared. Otherwise wakes all waiters, like mpq_wake. */
void mpq_wake_some(struct mpq_queue *queue, _Atomic uint32_t *event, _Atomic uint32_t *flag);

/* Like mpq_wait_sleep, but without an event that can end the sleep early. */
mpq_status mpq_pause(struct mpq_queue *queue, const struct mpq_call *call, uint64_t interval_ns,
                     struct mpq_error *error);

/* Wakes every thread that is waiting for a flush. */
void mpq_wake_flush_waiters(struct mpq_queue *queue);

/* Call this when flush `number` has completed. It wakes all threads that wait for that flush.
 *
 * The function also wakes threads that wait for the next flush, so that one of them starts that
 * flush. If `in_order` is true, only one of those threads is woken, and otherwise all of them are.
 * Pass true if the highest flush that had completed before this one was `number` - 1. */
void mpq_wake_flush_tickets(struct mpq_queue *queue, uint64_t number, bool in_order);

#endif
