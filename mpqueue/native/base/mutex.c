/* mutex.c - The contended path of the mutex, which spins, then yields, then sleeps.
 *
 * I1. A waiter never sleeps without a timeout, because unlocking does not wake it. */
#include "base/mutex.h"

#include <sched.h>
#include <time.h>

#include "base/atomic.h"

#define SPINS 100
#define YIELDS 10
#define PAUSE_NS 50000
#define PAUSE_MAX_NS 800000

#ifndef NDEBUG
MPQ_THREAD_LOCAL char mpq_thread_tag;
#endif

static bool try_lock(struct mpq_mutex *mutex)
{
    uint32_t free = 0;
    return mpq_load(mutex->held) == 0 &&
           atomic_compare_exchange_strong_explicit(&mutex->held, &free, 1, memory_order_acquire,
                                                   memory_order_relaxed);
}

void mpq_mutex_wait(struct mpq_mutex *mutex)
{
    for (int i = 0; i < SPINS; i++) {
        if (try_lock(mutex))
            return;
        mpq_cpu_relax();
    }
    for (int i = 0; i < YIELDS; i++) {
        if (try_lock(mutex))
            return;
        sched_yield();
    }
    for (long pause_ns = PAUSE_NS; !try_lock(mutex);
         pause_ns = pause_ns < PAUSE_MAX_NS ? 2 * pause_ns : pause_ns) {
        const struct timespec pause = {0, pause_ns};
        (void)nanosleep(&pause, nullptr);
    }
}
