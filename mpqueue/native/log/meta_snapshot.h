/* meta_snapshot.h - The copies of `meta` in a segment's header, from which repair restores it. */
#ifndef MPQ_LOG_META_SNAPSHOT_H
#define MPQ_LOG_META_SNAPSHOT_H

#include "shm/handle.h"

struct mpq_meta_snapshot {
    uint8_t bytes[MPQ_META_SNAPSHOT_BYTES];
    uint64_t hash;
};

struct mpq_meta_snapshot mpq_meta_snapshot_of(const struct mpq_meta_slot *meta);

/* Updates the copies of `meta` in the newest segments if they lack the current encryption keys.
 * - A failed write is ignored, because the keys are already durable in `meta` and the next call
 *   tries again.
 * - A failed sync returns an error and poisons the queue. The sync also covers the segment's
 *   unflushed items, which the kernel may have discarded. */
mpq_status mpq_meta_snapshot_refresh(struct mpq_queue *queue, struct mpq_error *error);

#endif
