/* error.h - Fill in a struct mpq_error. */
#ifndef MPQ_BASE_ERROR_H
#define MPQ_BASE_ERROR_H

#include "include/mpq.h"

mpq_status mpq_fail(struct mpq_error *error, mpq_status status, const char *format, ...)
    __attribute__((format(printf, 3, 4)));

/* From errno: ENOSPC and EDQUOT = MPQ_NO_SPACE, ENOMEM = MPQ_MEMORY, else MPQ_SYSTEM. */
mpq_status mpq_fail_errno(struct mpq_error *error, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

#endif
