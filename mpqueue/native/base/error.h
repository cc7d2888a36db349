/* error.h - Fill in a struct mpq_error. */
#ifndef MPQ_BASE_ERROR_H
#define MPQ_BASE_ERROR_H

#include "include/mpq.h"

/* Fills in *error, unless it is NULL, and returns `status`. */
[[gnu::format(printf, 3, 4)]]
mpq_status mpq_fail(struct mpq_error *error, mpq_status status, const char *format, ...);

/* Like mpq_fail, but derives the status from errno: MPQ_NO_SPACE for ENOSPC and EDQUOT,
 * MPQ_MEMORY for ENOMEM, and otherwise MPQ_SYSTEM. Appends a remedy for common errors. Preserves
 * errno. */
[[gnu::format(printf, 2, 3)]]
mpq_status mpq_fail_errno(struct mpq_error *error, const char *format, ...);

/* Like mpq_fail_errno, for a failure to open the existing file `name` for writing. */
mpq_status mpq_fail_open(struct mpq_error *error, const char *path, const char *name);

/* Like mpq_fail_errno, for a failure to read the kernel's boot id. */
mpq_status mpq_fail_boot_id(struct mpq_error *error, const char *path);

/* Reports a failed memory allocation for the queue at `path`, and returns MPQ_MEMORY. */
mpq_status mpq_fail_alloc(struct mpq_error *error, const char *path);

/* Given the errno from a failure to open or read a file, returns true if the error proves nothing
 * about the file itself, as with EMFILE (too many open files) or EIO. Returns false if the error
 * shows that the file is missing, inaccessible or not a regular file. */
bool mpq_errno_is_inconclusive(int code);

/* Like mpq_errno_is_inconclusive(), for the error from a failed attempt to map a segment. */
static inline bool mpq_error_is_inconclusive(const struct mpq_error *error)
{
    return error->status != MPQ_CORRUPT && mpq_errno_is_inconclusive(error->os_errno);
}

#endif
