/* watermark.h - The durable watermark as recorded in the segments. The caller has armed a SIGBUS
 * guard. */
#ifndef MPQ_LOG_WATERMARK_H
#define MPQ_LOG_WATERMARK_H

#include "include/mpq.h"

/* Returns the segment's newest valid record, or zeros. */
struct mpq_watermark mpq_watermark_read(const struct mpq_queue *queue,
                                        const struct mpq_segment *segment);

/* Records the current watermark. Returns 0, or the errno of a failed sync. */
int mpq_watermark_write(struct mpq_queue *queue, bool sync);

#endif
