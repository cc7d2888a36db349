/* mutex.h - A mutex for the threads of one process, for critical sections of about a
 * microsecond.
 *
 * Locking takes one atomic instruction and unlocking is a plain store. This is cheaper than a
 * pthread mutex, which matters because a mutex is locked three times for each item. Unlocking does
 * not wake waiters, so they poll with exponential backoff of up to 0.8 ms. */
#ifndef MPQ_BASE_MUTEX_H
#define MPQ_BASE_MUTEX_H

#include <assert.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stddef.h>
#include <stdint.h>

#include "base/atomic.h"
#include "base/util.h"

struct mpq_mutex {
    _Atomic uint32_t held;
#ifndef NDEBUG
    const char *_Atomic owner; /* the holder's &mpq_thread_tag, or NULL */
#endif
};

/* Debug builds record the owning thread, so that locking preconditions can be asserted. */
#ifndef NDEBUG
extern MPQ_THREAD_LOCAL char mpq_thread_tag;
#define MPQ_MUTEX_SET_OWNER(mutex, thread) mpq_store((mutex)->owner, thread)
#define MPQ_MUTEX_OWNED(mutex) (mpq_load((mutex)->owner) == &mpq_thread_tag)
#else
#define MPQ_MUTEX_SET_OWNER(mutex, thread) ((void)0)
#endif

/* Assert that the calling thread holds, or does not hold, the mutex. */
#define MPQ_ASSERT_LOCKED(mutex) assert(MPQ_MUTEX_OWNED(mutex))
#define MPQ_ASSERT_UNLOCKED(mutex) assert(!MPQ_MUTEX_OWNED(mutex))

/* Asserts that a pthread mutex is locked. POSIX offers no way to ask which thread holds it. */
#define MPQ_ASSERT_PTHREAD_LOCKED(mutex) assert(pthread_mutex_trylock(mutex) != 0)

void mpq_mutex_wait(struct mpq_mutex *mutex);

static inline void mpq_mutex_init(struct mpq_mutex *mutex)
{
    atomic_init(&mutex->held, 0);
    MPQ_MUTEX_SET_OWNER(mutex, nullptr);
}

static inline void mpq_mutex_lock(struct mpq_mutex *mutex)
{
    MPQ_ASSERT_UNLOCKED(mutex);
    uint32_t free = 0;
    /* Memory ordering (mutex): this acquire pairs with the release in mpq_mutex_unlock. */
    if (__builtin_expect(!atomic_compare_exchange_strong_explicit(&mutex->held, &free, 1,
                                                                  memory_order_acquire,
                                                                  memory_order_relaxed),
                         0))
        mpq_mutex_wait(mutex);
    MPQ_MUTEX_SET_OWNER(mutex, &mpq_thread_tag);
}

static inline void mpq_mutex_unlock(struct mpq_mutex *mutex)
{
    MPQ_ASSERT_LOCKED(mutex);
    MPQ_MUTEX_SET_OWNER(mutex, nullptr);
    /* Memory ordering (mutex): this release pairs with the acquire in mpq_mutex_lock. */
    atomic_store_explicit(&mutex->held, 0, memory_order_release);
}

#endif
