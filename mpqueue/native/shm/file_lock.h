/* file_lock.h - Byte-range locks on the meta file. */
#ifndef MPQ_SHM_FILE_LOCK_H
#define MPQ_SHM_FILE_LOCK_H

#include "include/mpq.h"

/* The file locks that some functions require their caller to hold. See MPQ_ASSERT_FILE_LOCKED. */
enum mpq_file_lock_kind {
    MPQ_LOCKED_OPEN = 1,
    MPQ_LOCKED_META = 2,
    /* Each member locks one byte of the meta file. The exclusive lock covers all of those bytes, so
     * it can be acquired only when no other handle is attached to the queue. */
    MPQ_LOCKED_EXCLUSIVE = 4,
};

struct mpq_file_lock { /* The lock is held for as long as `map` or `weak` exists. */
    void *map;
    struct mpq_weak_lock *weak; /* used only if a mapping cannot hold the lock; see file_lock.c */
    uint32_t kind; /* the lock's mpq_file_lock_kind, or 0 if it has none or is not held */
};

#define MPQ_NO_FILE_LOCK ((struct mpq_file_lock){.map = nullptr})

/* Tries to lock a byte range of the meta file without waiting. Returns 0 on success, 1 if the range
 * is already locked, or -1 with errno set. ESTALE means that the meta file was replaced. */
int mpq_file_lock_try(struct mpq_queue *queue, uint64_t offset, uint64_t bytes,
                      struct mpq_file_lock *file_lock);
void mpq_file_lock_release(struct mpq_queue *queue, struct mpq_file_lock *file_lock);

/* Locks the byte at `offset` in the meta file, retrying until the call's deadline. If that byte is
 * the open lock (MPQ_BYTE_OPEN), the function retries for at least MPQ_GRACE_NS, even if the
 * deadline is earlier. `lock_name` is used in error messages. The possible errors include:
 * - MPQ_TIMEOUT: another handle still holds the lock when the time is up.
 * - MPQ_CLOSED: this handle started closing during the wait.
 * - MPQ_REMOVED: the meta file was deleted or replaced.
 * - MPQ_INTERRUPTED: the callback call->check asked to stop waiting. */
mpq_status mpq_file_lock_acquire(struct mpq_queue *queue, uint64_t offset,
                                 const struct mpq_call *call, struct mpq_file_lock *file_lock,
                                 const char *lock_name, struct mpq_error *error);

#endif
