/* quarantine.h - Save corrupt data in the corrupt/ directory. */
#ifndef MPQ_LOG_QUARANTINE_H
#define MPQ_LOG_QUARANTINE_H

#include "include/mpq.h"

/* Copies the segment's bytes [from, to) into corrupt/. Older ranges there may be deleted to make
 * space. If the range is larger than 64 MiB or cannot be saved, increments
 * control->corrupt_skipped, as does each deletion of an older range. Returns true if the bytes were
 * saved. */
bool mpq_quarantine(struct mpq_queue *queue, const struct mpq_segment *segment, uint64_t from,
                    uint64_t to);

#define MPQ_QUARANTINE_DIR "corrupt"

/* Moves the segment file to corrupt/, or deletes it if its size is zero. Returns true if no file
 * with the segment's name remains. */
bool mpq_segment_quarantine(struct mpq_queue *queue, uint64_t generation);

#endif
