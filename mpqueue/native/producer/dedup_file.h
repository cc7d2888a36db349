/* dedup_file.h - The `keys` file, which keeps deduplication keys after their items are deleted. */
#ifndef MPQ_PRODUCER_DEDUP_FILE_H
#define MPQ_PRODUCER_DEDUP_FILE_H

#include "include/mpq.h"

#define MPQ_DEDUP_CHUNK 512 /* maximum number of key records per read or write of `keys` */

/* Durably saves the deduplication keys of the items below the window start in the `keys` file.
 * Until then, those keys are stored only in their items' segments, which therefore cannot be
 * reclaimed. Only the newest key_window keys need to be saved. The caller is the consumer or has
 * exclusive access to the queue. */
mpq_status mpq_dedup_save(struct mpq_queue *queue, struct mpq_error *error);

/* Durably releases the deduplication key of the item at `seq`, so that the key can be put again.
 * The caller is the consumer, and must not run mpq_dedup_save() concurrently. */
mpq_status mpq_dedup_release(struct mpq_queue *queue, const uint8_t *key, size_t length,
                             uint64_t seq, struct mpq_error *error);

/* Durably records that the keys of lost or purged items were released. If the `keys` file is
 * missing or incomplete and the disk has no space to replace it, records nothing and still returns
 * MPQ_OK. The caller is the consumer, and must not run mpq_dedup_save() concurrently. */
mpq_status mpq_dedup_save_lost(struct mpq_queue *queue, struct mpq_error *error);

uint64_t mpq_dedup_record_checksum(const struct mpq_queue *queue,
                                   const struct mpq_dedup_record *saved, uint64_t slot);

/* Searches the deduplication keys from number `first` on, and returns the number of the first key
 * whose item has seq >= window_start. If there is none, returns the number after the newest key. */
uint64_t mpq_dedup_end_below(const struct mpq_queue *queue, uint64_t first, uint64_t window_start);

/* Atomically replaces the `keys` file. The caller syncs the directory. The new file contains:
 * - The valid keys that are among the newest key_window keys and are numbered below `end`.
 * - The recent keys that were released, whatever their numbers, with a flag that says so. */
mpq_status mpq_dedup_write_file(struct mpq_queue *queue, uint64_t end, struct mpq_error *error);

/* Returns false if the `keys` file is missing or has the wrong size. mpq_dedup_save() replaces such
 * a file. */
bool mpq_dedup_file_is_complete(struct mpq_queue *queue);

/* On a full disk, recovery keeps a safety copy of the `keys` file inside the previous control file,
 * after erasing that file's header. This is the offset of the safety copy. The copy always fits,
 * because the control file's deduplication table is larger than the `keys` file. */
#define MPQ_DEDUP_SAFETY_COPY MPQ_CONTROL_MEMBERS

/* Overwrites the existing `keys` file with the deduplication table that recovery has just rebuilt.
 * Writing in place needs no free disk space, but a crash during the write could lose keys. The keys
 * are therefore first written durably to `copy_fd`, the previous control file (see
 * MPQ_DEDUP_SAFETY_COPY). `end` is as for mpq_dedup_write_file. */
mpq_status mpq_dedup_overwrite_file(struct mpq_queue *queue, int copy_fd, uint64_t end,
                                    struct mpq_error *error);

#endif
