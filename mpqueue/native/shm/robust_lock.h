/* robust_lock.h - The header lock, which serializes claims across processes. */
#ifndef MPQ_SHM_ROBUST_LOCK_H
#define MPQ_SHM_ROBUST_LOCK_H

#include "include/mpq.h"

/* A wait for the header lock that lasts longer than this causes a warning. */
#define MPQ_LOCK_WARN_NS 10000000000ULL

struct mpq_lock_wait {
    /* Set once the caller has waited for the lock. Other threads may be waiting too. When the
     * caller acquires the lock, it must therefore set the waiters bit in control->owner, so that
     * releasing the lock wakes the next waiter (see I2 in robust_lock.c). */
    bool contended;
    uint64_t last_owner;
    uint64_t interval_ns;
    uint64_t since_ns;
    bool warned;
};

bool mpq_lock_try(struct mpq_queue *queue, const struct mpq_lock_wait *wait);
void mpq_lock_release(struct mpq_queue *queue);

/* Sleeps until the lock is released or one backoff interval has passed. Does not acquire the lock,
 * so MPQ_OK only means that the caller should try again. Returns MPQ_LOCK_TIMEOUT once the call's
 * deadline has passed and the wait has lasted at least MPQ_GRACE_NS. Returns MPQ_INTERRUPTED if
 * call->check asks to stop. */
mpq_status mpq_lock_sleep(struct mpq_queue *queue, struct mpq_lock_wait *wait,
                          const struct mpq_call *call, struct mpq_error *error);

/* Waits for the lock and acquires it. Times out like mpq_lock_sleep, and returns MPQ_CLOSED if the
 * handle is closed during the wait. */
mpq_status mpq_lock_acquire(struct mpq_queue *queue, const struct mpq_call *call,
                            struct mpq_error *error);

#endif
