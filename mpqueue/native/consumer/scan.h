/* scan.h - Scan the log for the next item. The caller holds consumer->mutex and has armed a SIGBUS
 * guard. */
#ifndef MPQ_CONSUMER_SCAN_H
#define MPQ_CONSUMER_SCAN_H

#include "include/mpq.h"
#include "ack/reread.h"

/* Where the consumer may read up to, by policy. */
uint64_t mpq_visible_limit(const struct mpq_queue *queue);

/* MPQ_OK: the read position stands at an item, which is *out. */
mpq_status mpq_scan_next(struct mpq_consumer *consumer, struct mpq_scan_result *out,
                         struct mpq_error *error);

/* Reads pages from offset on, not beyond the limit. */
void mpq_read_ahead(struct mpq_consumer *consumer, struct mpq_segment *segment, uint64_t offset);

#endif
