/* segment_check.h - Detect preallocated segment files that were truncated or replaced. */
#ifndef MPQ_LOG_SEGMENT_CHECK_H
#define MPQ_LOG_SEGMENT_CHECK_H

#include "include/mpq.h"

enum mpq_intact { MPQ_INTACT_NO, MPQ_INTACT_YES, MPQ_INTACT_UNKNOWN };

/* Checks that the segment is a regular file with a valid header and its original size. Returns
 * MPQ_INTACT_UNKNOWN if the file is missing or cannot be read. */
enum mpq_intact mpq_segment_intact(struct mpq_queue *queue, uint64_t generation);

#endif
