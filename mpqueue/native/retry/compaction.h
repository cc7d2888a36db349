/* compaction.h - Free segments that contain only a few delayed items. */
#ifndef MPQ_RETRY_COMPACTION_H
#define MPQ_RETRY_COMPACTION_H

#include "include/mpq.h"
#include "ack/inflight.h"

/* Returns true if mpq_compaction_run() has work to do. The caller holds consumer->mutex. */
bool mpq_compaction_due(const struct mpq_consumer *consumer);

/* Records that a delayed item was copied to the tail, so that the consumer's scan reaches the copy
 * in time to deliver it in order (see consumer/copies.c). The copy ends at or before position
 * `end`, and is due at `due`, in ns since 1970. The caller holds consumer->mutex. */
void mpq_compaction_note_copy(struct mpq_consumer *consumer, uint64_t end, uint64_t due);

/* Does at most one of these two things:
 * - If the queue is short of disk space or segments, moves one batch of items from a detached
 *   segment to the tail. The segment must contain only delayed items, and be at most half full.
 * - If the last segment is larger than segment_size and the ack window has passed all items, starts
 *   a new segment so that the large file can be freed.
 *
 * Returns true if either was attempted, even if it failed. The caller holds no lock. */
bool mpq_compaction_run(struct mpq_consumer *consumer);

#endif
