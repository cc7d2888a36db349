/* lock.h - The header lock, which serializes claims across processes. */
#ifndef MPQ_SHM_LOCK_H
#define MPQ_SHM_LOCK_H

#include "include/mpq.h"

#define MPQ_LOCK_WARN_NS 10000000000ULL /* a longer wait for the header lock is worth a warning */

struct mpq_lock_wait {
    bool contended; /* has slept: takes the lock with the waiters bit set */
    uint64_t last_owner;
    uint64_t interval_ns;
    uint64_t since_ns;
    bool warned;
};

bool mpq_lock_try(struct mpq_queue *queue, const struct mpq_lock_wait *wait);
void mpq_lock_release(struct mpq_queue *queue);

/* Sleeps one slice for the lock. */
mpq_status mpq_lock_sleep(struct mpq_queue *queue, struct mpq_lock_wait *wait,
                          const struct mpq_call *call, struct mpq_error *error);

/* Both, until it is taken; MPQ_CLOSED when the handle is closed meanwhile. */
mpq_status mpq_lock_acquire(struct mpq_queue *queue, const struct mpq_call *call,
                            struct mpq_error *error);

/* Gives up a semaphore that is not the others', and tells them when this handle has none. */
void mpq_semaphore_verify(struct mpq_queue *queue);

#endif
