/* descriptor.h - File descriptors that stay open between calls.
 *
 * A process that daemonizes closes every descriptor and reuses the numbers for its own files.
 * Before a stored descriptor is used or closed, these functions therefore check that it still
 * refers to the file that mpqueue opened. */
#ifndef MPQ_BASE_DESCRIPTOR_H
#define MPQ_BASE_DESCRIPTOR_H

#include "base/io.h"

struct mpq_descriptor {
    _Atomic int number; /* the file descriptor, or -1 when not open */
    int tag; /* distinguishes our open file description from others of the same file */
    uint64_t inode, device; /* identify the open file; 0 if unknown */
};

/* Stores fd in `descriptor`, which takes ownership of it. fd may be -1. Returns fd. */
int mpq_descriptor_adopt(mpq_io *io, struct mpq_descriptor *descriptor, int fd);
/* Returns the stored file descriptor, or -1 if it is not open or other code has closed it. */
int mpq_descriptor_get(mpq_io *io, const struct mpq_descriptor *descriptor);
/* Calls fstat() on the stored descriptor, and makes no other system call. Returns -1 if that fails
 * or if the descriptor now refers to a different file. */
int mpq_descriptor_stat(mpq_io *io, const struct mpq_descriptor *descriptor, struct stat *out);
/* Returns the stored file descriptor. If other code has closed that descriptor, the function opens
 * `name` again and stores and returns the new descriptor. The function is thread-safe. It returns
 * -1 in these cases:
 * - `name` cannot be opened, or is now a different file.
 * - No descriptor is stored, for example because mpq_descriptor_close() was called. */
int mpq_descriptor_reopen(mpq_io *io, struct mpq_descriptor *descriptor, int dirfd,
                          const char *name, int flags);
void mpq_descriptor_close(mpq_io *io, struct mpq_descriptor *descriptor);

#endif
