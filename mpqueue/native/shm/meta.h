/* meta.h - The meta file: identity, options and high-water marks of a queue. */
#ifndef MPQ_SHM_META_H
#define MPQ_SHM_META_H

#include "include/mpq.h"
#include "base/io.h"

#define MPQ_SEQ_BLOCK (1ULL << 20)
#define MPQ_SEQ_MAX (UINT64_MAX / 4) /* nothing above it was written here, whatever its hash */

/* Fails with MPQ_FORMAT because the file `name` has the unsupported format `version`. */
mpq_status mpq_fail_version(const struct mpq_queue *queue, const char *name, uint32_t version,
                            struct mpq_error *error);
mpq_status mpq_meta_read(struct mpq_queue *queue, struct mpq_meta_slot *meta,
                         struct mpq_error *error);

/* Returns a value that changes when meta is overwritten or control is replaced, 0 if unknown. */
uint64_t mpq_files_stamp(struct mpq_queue *queue);

/* Both slots, each synced. The caller holds MPQ_BYTE_META or the range. */
mpq_status mpq_meta_write(struct mpq_queue *queue, struct mpq_meta_slot *meta,
                          struct mpq_error *error);

/* Read, change, write under MPQ_BYTE_META. */
mpq_status mpq_meta_update(struct mpq_queue *queue,
                           void (*change)(struct mpq_meta_slot *meta, void *arg), void *arg,
                           const struct mpq_call *call, struct mpq_error *error);

/* errno is left alone. */
int mpq_uuid_generate(mpq_io *io, uint8_t uuid[16]); /* 0, or -1 and errno */
bool mpq_meta_exists(struct mpq_queue *queue);
mpq_status mpq_meta_create(struct mpq_queue *queue, const struct mpq_options *options,
                           struct mpq_error *error);

/* Latches a failed flush for every process, present and future. */
void mpq_poison(struct mpq_queue *queue, int failed_errno, uint32_t stage);
mpq_status mpq_fail_poisoned(struct mpq_queue *queue, struct mpq_error *error);

/* Raises meta's seq mark so that claims up to `seq` may be made; ahead, in blocks. */
mpq_status mpq_raise_high_water_marks(struct mpq_queue *queue, uint64_t seq, uint64_t generation,
                                      const struct mpq_call *call, struct mpq_error *error);

/* The directory's own name is durable. */
mpq_status mpq_sync_parent(struct mpq_queue *queue, struct mpq_error *error);

#endif
