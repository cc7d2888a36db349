/* faulty.h - An I/O table on top of memory.h that fails the Nth call of one kind.
 *
 * The failing call has no effect, except that a write stores half of its data.
 */
#ifndef FAULTY_H
#define FAULTY_H

#include "base/io.h"

#include "memory.h"

/* clang-format off */
#define KINDS \
    X(open) X(mkdir) X(rename) X(link) X(unlink) X(list) X(stat) X(fstat) X(statfs) X(chmod) \
    X(allocate) X(pread) X(pwrite) X(datasync) X(sync) X(map) X(msync) X(lock) X(locked) \
    X(sem_open) X(sem_wait) X(sem_post) X(alloc) X(random) X(boot_id)
/* clang-format on */

enum kind {
#define X(name) KIND_##name,
    KINDS
#undef X
        KIND_COUNT
};

extern const char *const faulty_names[KIND_COUNT];
/* Plausible errno values for each kind of call, terminated by 0. */
extern const int faulty_errnos[KIND_COUNT][7];

struct faulty {
    struct mpq_io io; /* Must be first: callbacks cast the table to this struct. */
    struct memory world;
    enum kind kind;
    int error;
    uint64_t at, calls; /* the call to fail (0 = none), and the calls so far */
    bool always;
    uint64_t fired;
    bool hit_temporary; /* The fault hit a temporary file that is not in use yet. */
};

void faulty_start(struct faulty *f);

#endif
