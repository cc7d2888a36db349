/* wait.h - Interruptible waits on futex words in the control file. */
#ifndef MPQ_SHM_WAIT_H
#define MPQ_SHM_WAIT_H

#include "include/mpq.h"
#include "base/util.h"

#define MPQ_WAIT_INTERVAL_NS (100 * MPQ_MS) /* no sleep is longer */

/* The header lock is held for about a microsecond, the gate for about a millisecond, or as long as
 * their owner is off the processor. A call that must not wait for room still gives a living owner
 * this long: being full is an answer, a neighbour's time slice is not. */
#define MPQ_GRACE_NS (250 * MPQ_MS)

struct mpq_waiter {
    _Atomic uint32_t *event;
    _Atomic uint32_t *flag;
    uint32_t value;
};

/* Arms the flag; then the caller re-checks its condition and calls mpq_wait_sleep or just leaves.
 */
struct mpq_waiter mpq_wait_arm(_Atomic uint32_t *event, _Atomic uint32_t *flag);

/* One slice at most, not beyond the deadline. MPQ_OK, MPQ_TIMEOUT, MPQ_INTERRUPTED, or why a child
 * that a signal handler forked could not join; only that fills *error. */
mpq_status mpq_wait_sleep(struct mpq_queue *queue, const struct mpq_waiter *waiter,
                          const struct mpq_call *call, uint64_t slice_ns, struct mpq_error *error);

/* After the state change: wakes whoever armed the flag. */
void mpq_wake(struct mpq_queue *queue, _Atomic uint32_t *event, _Atomic uint32_t *flag);

/* ... one of them. */
void mpq_wake_one(struct mpq_queue *queue, _Atomic uint32_t *event, _Atomic uint32_t *flag);

/* A plain pause of one slice with the same returns. */
mpq_status mpq_pause(struct mpq_queue *queue, const struct mpq_call *call, uint64_t slice_ns,
                     struct mpq_error *error);

/* Whoever waits for a flush looks again. */
void mpq_wake_flush_waiters(struct mpq_queue *queue);

/* Wakes the waiters that flush `number` served, and those of the next flush: all of them, or with
 * `in_turn` one, which then leads that flush. */
void mpq_wake_flush_tickets(struct mpq_queue *queue, uint64_t number, bool in_turn);

#endif
