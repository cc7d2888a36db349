/* compaction.h - Free segments that contain only a few delayed items. */
#ifndef MPQ_RETRY_COMPACTION_H
#define MPQ_RETRY_COMPACTION_H

#include "include/mpq.h"
#include "ack/inflight.h"

/* Returns true if mpq_compaction_run() has work to do. The caller holds consumer->mutex. */
bool mpq_compaction_due(const struct mpq_consumer *consumer);

/* Adds a copy that ends at or before position `end` to consumer->copies. The caller holds
 * consumer->mutex. */
void mpq_compaction_note_copy(struct mpq_consumer *consumer, uint64_t end, uint64_t due);

/* Moves one batch of delayed items from a half-empty segment to the tail, if space is short, or
 * moves the tail out of a settled segment that is larger than segment_size. Returns true if a move
 * was attempted, even if it failed. The caller holds no lock. */
bool mpq_compaction_run(struct mpq_consumer *consumer);

#endif
