/* failed_flush.c - Stop puts after a failed flush, and report the failure.
 *
 * After a failed write, the kernel can treat the unwritten pages as clean, so a later flush could
 * report success without writing them. A failed flush therefore *poisons* the queue: puts fail in
 * every process until recovery has written those pages again.
 *
 * I1. The error code of the first failure is kept. Later failures do not replace it. */
#include "shm/failed_flush.h"

#include <errno.h>
#include <string.h>

#include "base/error.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "shm/wait.h"

bool mpq_poison_in_memory(struct mpq_queue *queue, int failed_errno, uint32_t stage)
{
    struct mpq_control *control = queue->control;
    uint32_t none = 0;
    const uint32_t latch = failed_errno == 0 ? EIO : (uint32_t)failed_errno;
    if (mpq_load(control->poison_errno) == 0)
        mpq_store(control->poison_stage, stage);
    if (!atomic_compare_exchange_strong(&control->poison_errno, &none, latch))
        return false;
    mpq_wake_flush_waiters(queue);
    mpq_wake(queue, &control->space_event, &control->space_waiting);
    mpq_wake(queue, &control->items_event, &control->items_waiting);
    return true;
}

mpq_status mpq_fail_poisoned(struct mpq_queue *queue, struct mpq_error *error)
{
    mpq_status status = mpq_check_control_identity(queue, error);
    if (status != MPQ_OK)
        return status;
    static const char *const stages[] = {"?", "segment", "cursor", "meta", "directory", "keys"};
    uint32_t stage = mpq_load(queue->control->poison_stage);
    int failed = (int)mpq_load(queue->control->poison_errno);
    mpq_fail(
        error, MPQ_POISONED,
        "%s: the queue rejects puts because a %s flush failed earlier (%s). Items can still be "
        "read. Check the disk, close the queue in every process and open it again to run recovery",
        queue->path, stages[stage <= MPQ_STAGE_KEYS ? stage : 0], strerror(failed));
    if (error != nullptr)
        error->os_errno = failed;
    return MPQ_POISONED;
}

mpq_status mpq_fail_flush(struct mpq_queue *queue, const char *what, int failed_errno,
                          struct mpq_error *error)
{
    mpq_fail(error, MPQ_FLUSH_FAILED,
             "%s: flushing %s failed: %s. The outcome of this call is unknown, and the queue now "
             "rejects puts. Check the disk, close the queue in every process and open it again",
             queue->path, what, strerror(failed_errno));
    if (error != nullptr)
        error->os_errno = failed_errno;
    return MPQ_FLUSH_FAILED;
}

mpq_status mpq_fail_acks_unsynced(struct mpq_queue *queue, int failed_errno,
                                  struct mpq_error *error)
{
    mpq_fail(error, MPQ_FLUSH_FAILED,
             "%s: flushing acks to disk failed: %s. Recently acked items may be delivered again "
             "after a power cut. Close the queue in every process, then open it again",
             queue->path, strerror(failed_errno));
    if (error != nullptr)
        error->os_errno = failed_errno;
    return MPQ_FLUSH_FAILED;
}
