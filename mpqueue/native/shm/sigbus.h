/* sigbus.h - Turn SIGBUS from a truncated mapping into an error of the current call. */
#ifndef MPQ_SHM_SIGBUS_H
#define MPQ_SHM_SIGBUS_H

#include <assert.h>
#include <setjmp.h>

#include "base/util.h"
#include "shm/file_lock.h"
#include "shm/handle.h"

struct mpq_guard {
    sigjmp_buf jump;
    struct mpq_guard *outer;
    struct mpq_queue *locked; /* the queue whose header lock this thread holds, or NULL */
    struct mpq_mutex *volatile mutex; /* the mutex that mpq_guarded_lock acquired, or NULL */
    _Atomic uint64_t *claimed; /* state field of this thread's first unpublished frame, or NULL */
    uint64_t claimed_state;
    uint32_t claimed_count; /* number of consecutive frames in the claim */
};

extern MPQ_THREAD_LOCAL struct mpq_guard *mpq_guard_top;

void mpq_guard_install(void);

/* Cleans up after a SIGBUS: releases the locks recorded in the guard and turns the thread's
 * unpublished frames into gaps. Returns the error to report. */
mpq_status mpq_guard_recover(struct mpq_guard *guard, struct mpq_queue *queue,
                             struct mpq_error *error);

static inline void mpq_guard_init(struct mpq_guard *guard)
{
    guard->outer = mpq_guard_top;
    guard->locked = nullptr;
    guard->mutex = nullptr;
    guard->claimed = nullptr;
}

#define MPQ_GUARD_ARM(guard) (mpq_guard_top = (guard))
#define MPQ_GUARD_DISARM(guard) (mpq_guard_top = (guard)->outer)

/* Declares `guard` and makes it the jump target of this thread's SIGBUS handler. If a SIGBUS occurs
 * before MPQ_GUARD_DISARM, the calling function returns the error from mpq_guard_recover. */
#define MPQ_GUARD_OR_RETURN(guard, queue, error)                                                   \
    struct mpq_guard guard;                                                                        \
    mpq_guard_init(&guard);                                                                        \
    if (sigsetjmp(guard.jump, 0) != 0)                                                             \
        return mpq_guard_recover(&guard, queue, error);                                            \
    MPQ_GUARD_ARM(&guard)

/* Locks queue->mutex and records it in the current guard, so that it is released after a fault. */
static inline void mpq_guarded_lock(struct mpq_queue *queue)
{
    mpq_mutex_lock(&queue->mutex);
    if (mpq_guard_top != nullptr)
        mpq_guard_top->mutex = &queue->mutex;
}

static inline void mpq_guarded_unlock(struct mpq_queue *queue)
{
    if (mpq_guard_top != nullptr)
        mpq_guard_top->mutex = nullptr;
    mpq_mutex_unlock(&queue->mutex);
}

/* These functions register a handle with the SIGBUS handler, and unregister it. If the control file
 * of a registered handle is truncated, the SIGBUS handler replaces the missing pages with private
 * memory. */
void mpq_guard_register(struct mpq_queue *queue);
void mpq_guard_unregister(struct mpq_queue *queue);
mpq_status mpq_fail_truncated(struct mpq_queue *queue, struct mpq_error *error);

/* Checks whether a full disk may have caused a SIGBUS, which the signal itself does not reveal. If
 * the disk is so full that a store to a mapped file may have failed for lack of space, fills in
 * *error with `status` and ENOSPC and returns true. Otherwise returns false. */
bool mpq_fail_copy_on_write(struct mpq_queue *queue, mpq_status status, struct mpq_error *error);

/* Assert that this thread holds, or does not hold, the header lock. The assertions check the
 * thread's SIGBUS guard rather than the owner word, because the owner word is in shared memory that
 * another program may overwrite. */
#define MPQ_ASSERT_HEADER_LOCKED(queue)                                                            \
    assert(mpq_guard_top != nullptr && mpq_guard_top->locked == (queue))
#define MPQ_ASSERT_HEADER_UNLOCKED(queue)                                                          \
    assert(mpq_guard_top == nullptr || mpq_guard_top->locked != (queue))

/* Like MPQ_ASSERT_HEADER_LOCKED, but also passes if the handle has exclusive access. */
#define MPQ_ASSERT_HEADER_LOCKED_OR_EXCLUSIVE(queue)                                               \
    assert((mpq_guard_top != nullptr && mpq_guard_top->locked == (queue)) ||                       \
           (mpq_load((queue)->file_locks) & MPQ_LOCKED_EXCLUSIVE) != 0)

/* Asserts that the caller holds neither queue->mutex nor the header lock. */
#define MPQ_ASSERT_MAY_SLEEP(queue)                                                                \
    do {                                                                                           \
        MPQ_ASSERT_UNLOCKED(&(queue)->mutex);                                                      \
        MPQ_ASSERT_HEADER_UNLOCKED(queue);                                                         \
    } while (0)

#endif
