/* sigbus_unwind.c - Clean up after a call that a SIGBUS interrupted.
 *
 * The signal handler in sigbus.c only jumps to the call's guard. The guard records the locks and
 * the claim that the call held, and this file releases them outside the signal handler.
 *
 * I1. A claim is turned into gaps before the header lock is released. */
#include "shm/sigbus.h"

#include <errno.h>

#include "base/error.h"
#include "shm/handle.h"
#include "shm/robust_lock.h"

/* Turns this thread's unpublished frames into gaps. If doing so causes another SIGBUS, the state of
 * the frames is unknown, so control->fault is set to make all further puts fail. */
static void abandon_claim(struct mpq_guard *guard, struct mpq_queue *queue)
{
    _Atomic uint64_t *claimed = guard->claimed;
    uint64_t state = guard->claimed_state;
    volatile uint32_t left = guard->claimed_count;
    guard->claimed = nullptr;
    struct mpq_guard second;
    mpq_guard_init(&second);
    if (sigsetjmp(second.jump, 0) != 0) {
        MPQ_GUARD_DISARM(&second);
        mpq_store(queue->control->fault, 1);
        return;
    }
    MPQ_GUARD_ARM(&second);
    uint8_t *at = (uint8_t *)(uintptr_t)claimed;
    /* Turn the frames into gaps in reverse order. The consumer cannot move past the first frame
     * while that frame is unpublished, so changing it last makes the consumer see the whole batch
     * become gaps at once. */
    for (; left > 0; left = left - 1) {
        uint64_t offset = 0;
        for (uint32_t i = 1; i < left; i++) {
            const struct mpq_frame *before = (const void *)(at + offset);
            offset += MPQ_FRAME_EXTENT(before->ext_length, before->length);
        }
        struct mpq_frame *frame = (void *)(at + offset);
        uint64_t expected = state;
        (void)atomic_compare_exchange_strong(mpq_frame_state(frame), &expected,
                                             MPQ_STATE(MPQ_STATE_INC(state), MPQ_GAP));
    }
    MPQ_GUARD_DISARM(&second);
}

mpq_status mpq_guard_recover(struct mpq_guard *guard, struct mpq_queue *queue,
                             struct mpq_error *error)
{
    MPQ_GUARD_DISARM(guard);
    if (guard->mutex != nullptr)
        mpq_mutex_unlock(guard->mutex);
    if (guard->claimed != nullptr)
        abandon_claim(guard, queue);
    if (guard->locked != nullptr)
        mpq_lock_release(guard->locked);
    mpq_status status = mpq_check_files_exist(queue, error);
    if (status != MPQ_OK)
        return status;
    if (mpq_fail_copy_on_write(queue, MPQ_SYSTEM, error))
        return MPQ_SYSTEM;
    errno = EFAULT;
    mpq_fail(error, MPQ_SYSTEM,
             "%s: a memory-mapped file became inaccessible (a queue file or a file being put "
             "was truncated, or its disk failed or is full); run `mpqueue verify`, then `mpqueue "
             "repair`",
             queue->path);
    if (error != nullptr)
        error->os_errno = EFAULT;
    return MPQ_SYSTEM;
}
