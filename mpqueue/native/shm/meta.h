/* meta.h - The meta file: identity, options and high-water marks of a queue. */
#ifndef MPQ_SHM_META_H
#define MPQ_SHM_META_H

#include "include/mpq.h"
#include "base/io.h"

#define MPQ_SEQ_BLOCK (1ULL << 20)
#define MPQ_SEQ_MAX (UINT64_MAX / 4) /* a higher sequence number is always treated as corrupt */

/* Fails with MPQ_FORMAT because the file `name` has the unsupported format `version`. */
mpq_status mpq_fail_version(const struct mpq_queue *queue, const char *name, uint32_t version,
                            struct mpq_error *error);
mpq_status mpq_meta_read(struct mpq_queue *queue, struct mpq_meta_slot *meta,
                         struct mpq_error *error);

/* Like mpq_meta_read, but also ensures that the result is durable. If another process has written
 * the file but not yet synced it, this function syncs it. A failed sync poisons the open queue. */
mpq_status mpq_meta_read_durable(struct mpq_queue *queue, struct mpq_meta_slot *meta,
                                 struct mpq_error *error);

/* Returns true if the meta file now describes another queue than the handle's, as after cp has
 * copied a backup over the open queue. The result is false if the file is unreadable. */
bool mpq_meta_is_overwritten(struct mpq_queue *queue);

/* Returns a fingerprint that is used to detect files restored from a copy, or 0 if it cannot be
 * computed. The fingerprint changes when the meta file is written or the control file is
 * replaced. */
uint64_t mpq_files_stamp(struct mpq_queue *queue);

/* Returns true if `meta` belongs to a backup that has not been opened yet.
 *
 * A backup includes no control file. If the directory of an unopened backup has one nevertheless,
 * the backup was copied over another queue, and the control file is left over from that queue. */
static inline bool mpq_meta_is_unopened_backup(const struct mpq_meta_slot *meta)
{
    return meta->previous_uuid_count != 0 &&
           meta->previous_uuids[meta->previous_uuid_count - 1].epoch == meta->epoch;
}

/* Writes and syncs both slots, and sets errno on failure. The caller holds the MPQ_BYTE_META lock
 * or has exclusive access. */
mpq_status mpq_meta_write(struct mpq_queue *queue, struct mpq_meta_slot *meta,
                          struct mpq_error *error);

/* Like mpq_meta_write, but a failure poisons the open queue and returns MPQ_FLUSH_FAILED. */
mpq_status mpq_meta_write_or_poison(struct mpq_queue *queue, struct mpq_meta_slot *meta,
                                    struct mpq_error *error);

/* Reads meta, applies `change` and writes the result, all under the MPQ_BYTE_META lock, which this
 * function acquires. A failed write poisons the open queue. */
mpq_status mpq_meta_update(struct mpq_queue *queue,
                           void (*change)(struct mpq_meta_slot *meta, void *arg), void *arg,
                           const struct mpq_call *call, struct mpq_error *error);

/* Returns the low 32 bits of the queue directory's inode number, or 0 if it is unknown. */
uint32_t mpq_directory_inode(struct mpq_queue *queue);

/* Generates a random UUID. Returns 0, or -1 with errno set. */
int mpq_uuid_generate(mpq_io *io, uint8_t uuid[16]);

/* Returns true if the directory has an entry named meta. Preserves errno. */
bool mpq_meta_exists(struct mpq_queue *queue);
mpq_status mpq_meta_create(struct mpq_queue *queue, const struct mpq_options *options,
                           struct mpq_error *error);

/* Records a failed flush in the control file and in the meta file, so that puts fail in every
 * process until recovery has run. */
void mpq_poison(struct mpq_queue *queue, int failed_errno, uint32_t stage);

/* Durably raises the meta file's upper bounds on sequence numbers (seq_high_water) and segment
 * generations (generation_high_water) to at least the given values. Callers raise them in large
 * steps, so that the meta file is rarely written. */
mpq_status mpq_raise_high_water_marks(struct mpq_queue *queue, uint64_t seq, uint64_t generation,
                                      const struct mpq_call *call, struct mpq_error *error);

/* Syncs the parent directory, which makes the queue directory's name durable. Returns MPQ_OK
 * without syncing if this process lacks permission to open the parent. */
mpq_status mpq_sync_parent(struct mpq_queue *queue, struct mpq_error *error);

#endif
