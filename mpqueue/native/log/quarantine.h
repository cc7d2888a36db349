/* quarantine.h - Save corrupt data in the corrupt/ directory. */
#ifndef MPQ_LOG_QUARANTINE_H
#define MPQ_LOG_QUARANTINE_H

#include "include/mpq.h"

/* Copies the segment's bytes [from, to) into corrupt/. Returns true if the bytes were saved. A
 * range of more than 64 MiB is never saved. Older ranges in corrupt/ may be deleted to make space.
 * control->corrupt_skipped is incremented for each range that is deleted or cannot be saved. */
bool mpq_quarantine(struct mpq_queue *queue, const struct mpq_segment *segment, uint64_t from,
                    uint64_t to);

#define MPQ_QUARANTINE_DIR "corrupt"

/* Moves the segment file to corrupt/, or deletes it if its size is zero. Returns true if no file
 * with the segment's name remains. */
bool mpq_segment_quarantine(struct mpq_queue *queue, uint64_t generation);

#endif
