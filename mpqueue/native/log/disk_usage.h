/* disk_usage.h - Measure the size of a queue's files. */
#ifndef MPQ_LOG_DISK_USAGE_H
#define MPQ_LOG_DISK_USAGE_H

#include "include/mpq.h"

/* Returns the total size of the queue's files in bytes, or 0 if it cannot be determined. corrupt/,
 * dead/ and the forwarder's state are not included. */
uint64_t mpq_disk_bytes(struct mpq_queue *queue);

#endif
