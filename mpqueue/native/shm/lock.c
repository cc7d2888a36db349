/* lock.c - the header lock: an owner word with an owner.
 *
 * The word (incarnation << 1 | waiters) is the truth and changes by CAS only: 0 -> me, me -> 0,
 * dead -> me. The named semaphore only puts waiters to sleep: lost, surplus or foreign tokens cost
 * a slice, never exclusion. What is done under the lock takes effect by one selector store, so
 * that a takeover has nothing to repair.
 *
 * I1 at most one live incarnation is inside. I2 whoever takes the lock after having slept keeps
 * the waiters bit, or the wake-up of another sleeper would be lost. I3 dead means that the kernel
 * says so. */
#include "shm/lock.h"

#include <errno.h>
#include <sched.h>

#include "base/error.h"
#include "shm/handle.h"
#include "shm/member.h"
#include "shm/sigbus.h"
#include "shm/wait.h"

#define SPINS 100

/* Producers that run side by side pass the lines of lock and tail to and fro, at the price of all
 * their work. One that met the lock taken this often lets another process have its processor: the
 * consumer, as a rule, which needs neither line. Where no process waits for one, it returns at
 * once. */
#define MEETINGS 4

static bool take(struct mpq_queue *queue, uint64_t expected, uint64_t mine)
{
    /* SYNC owner: acquire here, release in mpq_lock_release */
    return atomic_compare_exchange_strong_explicit(&queue->control->owner, &expected, mine,
                                                   memory_order_acquire, memory_order_relaxed);
}

bool mpq_lock_try(struct mpq_queue *queue, const struct mpq_lock_wait *wait)
{
    MPQ_ASSERT_HEADER_UNLOCKED(queue);
    struct mpq_control *control = queue->control;
    const bool contended = wait != NULL && wait->contended;
    const uint64_t mine = queue->incarnation << 1 | (contended ? 1u : 0u);
    bool got = take(queue, 0, mine);
    if (MPQ_UNLIKELY(!got)) {
        mpq_counter_add(queue->lock_contentions, 1);
        if (mpq_load(queue->lock_contentions) >= MEETINGS) {
            mpq_store(queue->lock_contentions, 0);
            sched_yield();
        }
    }
    for (int i = 0; !got && i < SPINS; i++) {
        mpq_cpu_relax();
        if (mpq_load(control->owner) == 0)
            got = take(queue, 0, mine);
    }
    if (!got && contended) {
        uint64_t owner = mpq_load(control->owner);
        if (owner == 0) {
            got = take(queue, 0, mine);
        } else if (owner >> 1 == wait->last_owner >> 1 && mpq_member_is_dead(queue, owner >> 1) &&
                   take(queue, owner, mine | 1)) {
            atomic_fetch_add_explicit(&control->takeovers, 1, memory_order_relaxed);
            mpq_event_post(queue, MPQ_EVENT_TAKEOVER);
            got = true;
        }
    }
    if (got && mpq_guard_top != NULL)
        mpq_guard_top->locked = queue;
    return got;
}

/* Where waiters without a semaphore sleep: the low half of the owner word. */
static _Atomic uint32_t *owner_half(struct mpq_queue *queue)
{
    return (_Atomic uint32_t *)(uintptr_t)&queue->control->owner;
}

static void gate_post(struct mpq_queue *queue)
{
    if (queue->semaphore != NULL)
        (void)queue->io->sem_post(queue->io, queue->semaphore);
    if (mpq_load(queue->control->futex_fallback) != 0)
        (void)queue->io->futex_wake(queue->io, owner_half(queue), 1);
}

void mpq_lock_release(struct mpq_queue *queue)
{
    struct mpq_control *control = queue->control;
    uint64_t mine = queue->incarnation << 1;
    if (mpq_guard_top != NULL)
        mpq_guard_top->locked = NULL;
    /* SYNC owner: release here, acquire in take(). CAS, not a store: never clobbers a successor. */
    if (atomic_compare_exchange_strong(&control->owner, &mine, 0))
        return;
    mine = queue->incarnation << 1 | 1;
    if (atomic_compare_exchange_strong(&control->owner, &mine, 0)) {
        gate_post(queue);
        return;
    }
    mpq_store(control->fault, 1); /* we were declared dead while alive */
}

static mpq_status gate_sleep(struct mpq_queue *queue, uint64_t owner, uint64_t slice_ns)
{
    mpq_io *io = queue->io;
    if (queue->semaphore != NULL) {
        if (io->sem_wait(io, queue->semaphore, slice_ns) != 0 && errno == EINVAL)
            io->pause(io, mpq_min64(slice_ns, MPQ_MS));
    } else {
        (void)io->futex_wait(io, owner_half(queue), (uint32_t)owner, slice_ns);
    }
    return MPQ_OK;
}

static mpq_status timed_out(struct mpq_queue *queue, uint64_t owner, struct mpq_error *error)
{
    int64_t pid = mpq_member_pid(queue, owner >> 1);
    mpq_fail(
        error, MPQ_LOCK_TIMEOUT,
        "%s: the header lock is held by process %lld, which is alive but does not go on "
        "(stopped, in a debugger, or frozen?); let it continue or kill it: nothing was changed",
        queue->path, (long long)pid);
    if (error != NULL)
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
    (void)gate_sleep(queue, owner, wait->interval_ns);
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
    struct mpq_lock_wait wait = {0};
    mpq_status status = MPQ_OK;
    while (status == MPQ_OK && !mpq_lock_try(queue, &wait)) {
        status = mpq_lock_sleep(queue, &wait, call, error);
        if (status == MPQ_OK && atomic_load(&queue->closing) != 0)
            status = mpq_fail(error, MPQ_CLOSED, "%s: this handle was closed", queue->path);
    }
    return status;
}

/* ---- the semaphore */

/* Takes the place of an unknown word, or compares with a known one. */
static bool agrees(_Atomic uint64_t *word, uint64_t mine)
{
    uint64_t found = 0;
    return atomic_compare_exchange_strong(word, &found, mine) || found == mine;
}

/* The device comes first: whoever finds his own there may add the inode, so that the pair is one
 * even when its first writer was killed between the two. */
static bool gate_is_theirs(struct mpq_queue *queue)
{
    struct mpq_control *control = queue->control;
    return queue->semaphore_inode == 0 ||
           (agrees(&control->semaphore_device, queue->semaphore_device) &&
            agrees(&control->semaphore_inode, queue->semaphore_inode));
}

void mpq_semaphore_verify(struct mpq_queue *queue)
{
    if (queue->semaphore != NULL && !gate_is_theirs(queue)) {
        queue->io->sem_close(queue->io, queue->semaphore);
        queue->semaphore = NULL;
        mpq_event_post(queue, MPQ_EVENT_NO_SEMAPHORE);
    }
    if (queue->semaphore == NULL)
        mpq_store(queue->control->futex_fallback, 1);
}

void mpq_semaphore_open(struct mpq_queue *queue, const char *semaphore_name)
{
    if (semaphore_name != NULL && queue->semaphore == NULL)
        queue->semaphore = queue->io->sem_open(queue->io, semaphore_name);
    if (queue->semaphore == NULL)
        mpq_event_post(queue, MPQ_EVENT_NO_SEMAPHORE);
    mpq_semaphore_verify(queue);
}

void mpq_semaphore_set_identity(struct mpq_queue *queue, uint64_t device, uint64_t inode)
{
    queue->semaphore_device = device;
    queue->semaphore_inode = inode;
    mpq_semaphore_verify(queue);
}
