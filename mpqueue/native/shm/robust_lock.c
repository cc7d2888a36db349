/* robust_lock.c - The header lock, which serializes claims and survives the death of its holder.
 *
 * Killing a process, even with SIGKILL, never loses an accepted item or deadlocks the others. This
 * file prevents the deadlock: a waiter takes over the lock from a holder that has died.
 *
 * The owner word provides mutual exclusion, and changes only by compare-and-swap. It is 0 while the
 * lock is free. Otherwise its upper bits are the holder's incarnation (see member.c). Bit 0 is the
 * waiters bit, which tells the holder to wake a waiter when it releases the lock. The named
 * semaphore only lets waiters sleep, so a lost or extra post can delay a waiter but cannot break
 * exclusion. Work under the lock is committed by a single store, so there is nothing to repair when
 * the lock is taken over from a dead process.
 *
 * I1. At most one live member holds the lock.
 * I2. Releasing the lock clears the waiters bit and wakes only one waiter. A thread that has slept
 *     therefore sets the bit again when it acquires the lock, so that its own release wakes the
 *     next waiter.
 * I3. The lock is taken over only after the kernel has released the owner's file lock. A waiter
 *     never concludes from a timeout that the owner has died.
 *
 * Model: tests/models/spin/lock.pml. */
#include "shm/robust_lock.h"

#include <errno.h>
#include <sched.h>

#include "base/error.h"
#include "shm/dead_process.h"
#include "shm/handle.h"
#include "shm/member.h"
#include "shm/sigbus.h"
#include "shm/wait.h"

#define SPINS 100

/* A producer yields the CPU after finding the lock busy this many times. Competing producers spend
 * most of their time moving the cache lines of the lock and the tail between cores, so it is better
 * to let another process run, typically the consumer. */
#define CONTENTIONS_PER_YIELD 4

static bool swap_owner(struct mpq_queue *queue, uint64_t expected, uint64_t mine)
{
    /* Memory ordering (owner): this acquire pairs with the release in mpq_lock_release. */
    return atomic_compare_exchange_strong_explicit(&queue->control->owner, &expected, mine,
                                                   memory_order_acquire, memory_order_relaxed);
}

bool mpq_lock_try(struct mpq_queue *queue, const struct mpq_lock_wait *wait)
{
    MPQ_ASSERT_HEADER_UNLOCKED(queue);
    struct mpq_control *control = queue->control;
    const bool contended = wait != nullptr && wait->contended;
    const uint64_t mine = queue->incarnation << 1 | (contended ? 1u : 0u);
    bool acquired = swap_owner(queue, 0, mine);
    if (MPQ_UNLIKELY(!acquired)) {
        mpq_counter_add(queue->lock_contentions, 1);
        if (mpq_load(queue->lock_contentions) >= CONTENTIONS_PER_YIELD) {
            mpq_store(queue->lock_contentions, 0);
            sched_yield();
        }
    }
    for (int i = 0; !acquired && i < SPINS; i++) {
        mpq_cpu_relax();
        if (mpq_load(control->owner) == 0)
            acquired = swap_owner(queue, 0, mine);
    }
    if (!acquired && contended) {
        uint64_t owner = mpq_load(control->owner);
        if (owner == 0) {
            acquired = swap_owner(queue, 0, mine);
        } else if (owner >> 1 == wait->last_owner >> 1 && mpq_member_is_dead(queue, owner >> 1) &&
                   swap_owner(queue, owner, mine | 1)) {
            atomic_fetch_add_explicit(&control->takeovers, 1, memory_order_relaxed);
            mpq_event_post(queue, MPQ_EVENT_TAKEOVER);
            acquired = true;
        }
    }
    if (acquired && mpq_guard_top != nullptr)
        mpq_guard_top->locked = queue;
    return acquired;
}

/* Returns a pointer to the low 32 bits of the owner word. Waiters that have no semaphore use those
 * bits as a futex. */
static _Atomic uint32_t *owner_half(struct mpq_queue *queue)
{
    return (_Atomic uint32_t *)(uintptr_t)&queue->control->owner;
}

static void wake_waiter(struct mpq_queue *queue)
{
    if (queue->semaphore != nullptr)
        (void)queue->io->sem_post(queue->io, queue->semaphore);
    if (mpq_load(queue->control->futex_fallback) != 0)
        (void)queue->io->futex_wake(queue->io, owner_half(queue), 1);
}

void mpq_lock_release(struct mpq_queue *queue)
{
    struct mpq_control *control = queue->control;
    uint64_t mine = queue->incarnation << 1;
    if (mpq_guard_top != nullptr)
        mpq_guard_top->locked = nullptr;
    /* Memory ordering (owner): this release pairs with the acquire in swap_owner. Compare-and-swap
     * is used because a plain store would release the lock even if another member had taken it
     * over. */
    if (atomic_compare_exchange_strong(&control->owner, &mine, 0))
        return;
    mine = queue->incarnation << 1 | 1;
    if (atomic_compare_exchange_strong(&control->owner, &mine, 0)) {
        wake_waiter(queue);
        return;
    }
    /* Another member took over the lock although this process is alive. Set `fault`, so that all
     * further puts fail. */
    mpq_store(control->fault, 1);
}

static void sleep_on_lock(struct mpq_queue *queue, uint64_t owner, uint64_t timeout_ns)
{
    mpq_io *io = queue->io;
    if (queue->semaphore != nullptr) {
        if (io->sem_wait(io, queue->semaphore, timeout_ns) != 0 && errno == EINVAL)
            io->pause(io, mpq_min64(timeout_ns, MPQ_MS));
    } else {
        (void)io->futex_wait(io, owner_half(queue), (uint32_t)owner, timeout_ns);
    }
}

static mpq_status timed_out(struct mpq_queue *queue, uint64_t owner, struct mpq_error *error)
{
    int64_t pid = mpq_member_pid(queue, owner >> 1);
    mpq_fail(error, MPQ_LOCK_TIMEOUT,
             "%s: timed out waiting for the header lock; nothing was changed. The lock is held by "
             "%s, which may be stopped, frozen or in a debugger; resume or kill it",
             queue->path, mpq_member_name(queue, owner >> 1).text);
    if (error != nullptr)
        error->pid = pid;
    return MPQ_LOCK_TIMEOUT;
}

mpq_status mpq_lock_sleep(struct mpq_queue *queue, struct mpq_lock_wait *wait,
                          const struct mpq_call *call, struct mpq_error *error)
{
    MPQ_ASSERT_MAY_SLEEP(queue);
    struct mpq_control *control = queue->control;
    mpq_io *io = queue->io;
    uint64_t now = io->monotonic_ns(io);
    if (wait->since_ns == 0)
        wait->since_ns = now;
    uint64_t owner = mpq_load(control->owner);
    wait->contended = true;
    if (owner == 0)
        return MPQ_OK;
    if (now >= mpq_max64(call->deadline_ns, wait->since_ns + MPQ_GRACE_NS))
        return timed_out(queue, owner, error);
    if ((owner & 1) == 0) {
        uint64_t expected = owner;
        if (!atomic_compare_exchange_strong(&control->owner, &expected, owner | 1))
            return MPQ_OK;
        owner |= 1;
    }
    if (wait->interval_ns == 0 || owner >> 1 != wait->last_owner >> 1)
        wait->interval_ns = MPQ_MS;
    else
        wait->interval_ns = mpq_min64(wait->interval_ns * 2, 64 * MPQ_MS);
    wait->last_owner = owner;
    sleep_on_lock(queue, owner, wait->interval_ns);
    atomic_fetch_add_explicit(&queue->member->lock_waits, 1, memory_order_relaxed);
    uint64_t waited = io->monotonic_ns(io) - wait->since_ns;
    mpq_atomic_max(&queue->member->lock_wait_max_ns, waited);
    if (waited > MPQ_LOCK_WARN_NS && !wait->warned) {
        wait->warned = true;
        int64_t pid = mpq_member_pid(queue, owner >> 1);
        queue->event_info.lock_holder_pid = pid < 0 ? 0 : (uint64_t)pid;
        mpq_event_post(queue, MPQ_EVENT_LOCK_WAIT);
    }
    return mpq_call_check(queue, call, error);
}

mpq_status mpq_lock_acquire(struct mpq_queue *queue, const struct mpq_call *call,
                            struct mpq_error *error)
{
    struct mpq_lock_wait wait = {};
    mpq_status status = MPQ_OK;
    while (status == MPQ_OK && !mpq_lock_try(queue, &wait)) {
        status = mpq_lock_sleep(queue, &wait, call, error);
        if (status == MPQ_OK && atomic_load(&queue->closing) != 0)
            status = mpq_fail(error, MPQ_CLOSED, "%s: this handle was closed", queue->path);
    }
    return status;
}
