/* segment_check.h - Detect and quarantine preallocated segment files that were truncated or
 * replaced. */
#ifndef MPQ_LOG_SEGMENT_CHECK_H
#define MPQ_LOG_SEGMENT_CHECK_H

#include "include/mpq.h"

enum mpq_intact { MPQ_INTACT_NO, MPQ_INTACT_YES, MPQ_INTACT_UNKNOWN };

/* Is what has that name a segment as it was prepared? */
enum mpq_intact mpq_segment_intact(struct mpq_queue *queue, uint64_t generation);

/* Takes what has that name away: into corrupt/, or for good where it is an empty file. True: the
 * name is free. */
bool mpq_segment_quarantine(struct mpq_queue *queue, uint64_t generation);

#endif
