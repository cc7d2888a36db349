/* disk_usage.h - Measure the size of a queue's files. */
#ifndef MPQ_LOG_DISK_USAGE_H
#define MPQ_LOG_DISK_USAGE_H

#include "include/mpq.h"

/* Lists the directory; 0 = it cannot. */
uint64_t mpq_disk_bytes(struct mpq_queue *queue);

#endif
