/* watermark.h - Read and write the durable watermark, the position up to which the queue is known
 * to be on disk. Callers must have armed a SIGBUS guard (see shm/sigbus.h). */
#ifndef MPQ_LOG_WATERMARK_H
#define MPQ_LOG_WATERMARK_H

#include "include/mpq.h"

/* Returns how far the queue was flushed according to this segment's header, or zeros if the header
 * has no valid record of that. */
struct mpq_watermark mpq_watermark_read(const struct mpq_queue *queue,
                                        const struct mpq_segment *segment);

/* Writes the current durable watermark into the segment that contains that position, and syncs the
 * record if `sync` is set. Returns 0, or the errno of a failed sync. Recovery can work without the
 * record, so the result is also 0 if nothing was written, for example because the segment was
 * reclaimed or cannot be mapped. */
int mpq_watermark_write(struct mpq_queue *queue, bool sync);

#endif
