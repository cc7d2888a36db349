/* quarantine.h - Save corrupt data in the corrupt/ directory. */
#ifndef MPQ_LOG_QUARANTINE_H
#define MPQ_LOG_QUARANTINE_H

#include "include/mpq.h"

/* Copies the segment's bytes [from, to) into corrupt/. Older files there may be deleted to make
 * space. If the range is larger than 64 MiB or cannot be saved, increments corrupt_skipped.
 * Returns true if the bytes were saved. */
bool mpq_quarantine(struct mpq_queue *queue, const struct mpq_segment *segment, uint64_t from,
                    uint64_t to);

#define MPQ_QUARANTINE_DIR "corrupt"

/* Creates corrupt/ if necessary. Returns true if it exists and is a directory. */
bool mpq_quarantine_mkdir(struct mpq_queue *queue);

#endif
