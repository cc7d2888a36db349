/* meta_snapshot.h - The copies of `meta` in a segment's header, from which repair restores it. */
#ifndef MPQ_LOG_META_SNAPSHOT_H
#define MPQ_LOG_META_SNAPSHOT_H

#include "shm/handle.h"

struct mpq_meta_snapshot {
    uint8_t bytes[MPQ_META_SNAPSHOT_BYTES];
    uint64_t hash;
};

struct mpq_meta_snapshot mpq_meta_snapshot_of(const struct mpq_meta_slot *meta);

/* Writes the current `meta` into the newest segments, unless they have its encryption keys. The
 * keys are already durable in `meta`, so a failed write is left to the next call. A failed sync
 * is reported and poisons the queue, because the kernel may have discarded unwritten items. */
mpq_status mpq_meta_snapshot_refresh(struct mpq_queue *queue, struct mpq_error *error);

#endif
