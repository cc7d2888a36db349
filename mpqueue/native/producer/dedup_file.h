/* dedup_file.h - The `keys` file, which keeps deduplication keys after their frames are reclaimed.
 */
#ifndef MPQ_PRODUCER_DEDUP_FILE_H
#define MPQ_PRODUCER_DEDUP_FILE_H

#include "include/mpq.h"

#define MPQ_DEDUP_CHUNK 512 /* slots written at once */

/* The file has every remembered key below the floor. The consumer, or the range is held. */
mpq_status mpq_dedup_save(struct mpq_queue *queue, struct mpq_error *error);

uint64_t mpq_dedup_record_checksum(const struct mpq_queue *queue,
                                   const struct mpq_dedup_record *saved, uint64_t slot);

uint64_t mpq_dedup_end_below(const struct mpq_queue *queue, uint64_t first, uint64_t floor);

/* The whole file anew, beside the old one. */
mpq_status mpq_dedup_write_file(struct mpq_queue *queue, uint64_t first, uint64_t end,
                                struct mpq_error *error);

#endif
