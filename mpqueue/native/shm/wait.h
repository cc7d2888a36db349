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

/* Sets the waiters flag. The caller must check its condition again before it calls
 * mpq_wait_sleep. No cleanup is needed if it does not sleep. */
struct mpq_waiter mpq_wait_arm(_Atomic uint32_t *event, _Atomic uint32_t *flag);

/* Sleeps until woken, for at most `interval_ns` and not past the call's deadline. Returns
 * MPQ_OK, MPQ_TIMEOUT or MPQ_INTERRUPTED without filling in *error. Any other status means that
 * a signal handler forked and the child could not join, and does fill in *error. */
mpq_status mpq_wait_sleep(struct mpq_queue *queue, const struct mpq_waiter *waiter,
                          const struct mpq_call *call, uint64_t interval_ns,
                          struct mpq_error *error);

/* Wakes all waiters. Call this after changing the state that they wait for. */
void mpq_wake(struct mpq_queue *queue, _Atomic uint32_t *event, _Atomic uint32_t *flag);

/* Like mpq_wait_sleep, but without an event that can end the sleep early. */
mpq_status mpq_pause(struct mpq_queue *queue, const struct mpq_call *call, uint64_t interval_ns,
                     struct mpq_error *error);

/* Wakes every thread that is waiting for a flush. */
void mpq_wake_flush_waiters(struct mpq_queue *queue);

/* Wakes the waiters of flush `number` and of the next flush. If `in_order` is set, only one
 * waiter of the next flush is woken, and it becomes the leader. */
void mpq_wake_flush_tickets(struct mpq_queue *queue, uint64_t number, bool in_order);

#endif
