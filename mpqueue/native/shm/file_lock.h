/* file_lock.h - Byte-range locks on the meta file. */
#ifndef MPQ_SHM_FILE_LOCK_H
#define MPQ_SHM_FILE_LOCK_H

#include "include/mpq.h"
#include "base/descriptor.h"

struct mpq_file_lock { /* a kernel lock kept by a mapping of its description */
    void *map;
    struct mpq_descriptor file; /* open only where a mapping does not keep the lock */
};

#define MPQ_NO_FILE_LOCK ((struct mpq_file_lock){.file.number = -1})

/* 0 = taken, 1 = somebody holds it, -1 = errno. ESTALE: meta was replaced. */
int mpq_file_lock_try(struct mpq_queue *queue, uint64_t offset, uint64_t bytes,
                      struct mpq_file_lock *pin);
void mpq_file_lock_release(struct mpq_queue *queue, struct mpq_file_lock *pin);

/* Waits for a byte in slices; MPQ_CLOSED once a close of this handle has begun. */
mpq_status mpq_file_lock_acquire(struct mpq_queue *queue, uint64_t offset,
                                 const struct mpq_call *call, struct mpq_file_lock *pin,
                                 const char *what, struct mpq_error *error);

#endif
