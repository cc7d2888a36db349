/* file_lock.h - Byte-range locks on the meta file. */
#ifndef MPQ_SHM_FILE_LOCK_H
#define MPQ_SHM_FILE_LOCK_H

#include "include/mpq.h"
#include "base/descriptor.h"

struct mpq_pin { /* a kernel lock kept by a mapping of its description */
    void *map;
    struct mpq_descriptor file; /* open only where a mapping does not keep the lock */
};

#define MPQ_NO_PIN ((struct mpq_pin){.file.number = -1})

/* 0 = taken, 1 = somebody holds it, -1 = errno. ESTALE: meta was replaced. */
int mpq_pin_take(struct mpq_queue *queue, uint64_t offset, uint64_t bytes, struct mpq_pin *pin);
void mpq_pin_drop(struct mpq_queue *queue, struct mpq_pin *pin);

/* Waits for a byte in slices; MPQ_CLOSED once a close of this handle has begun. */
mpq_status mpq_pin_wait(struct mpq_queue *queue, uint64_t offset, const struct mpq_call *call,
                        struct mpq_pin *pin, const char *what, struct mpq_error *error);

#endif
