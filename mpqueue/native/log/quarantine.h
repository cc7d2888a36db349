/* quarantine.h - Save corrupt data in the corrupt/ directory. */
#ifndef MPQ_LOG_QUARANTINE_H
#define MPQ_LOG_QUARANTINE_H

#include "include/mpq.h"

/* Saves bytes of a damaged extent; best effort, bounded, counted. */
void mpq_quarantine(struct mpq_queue *queue, const struct mpq_segment *segment, uint64_t from,
                    uint64_t to);

#define MPQ_QUARANTINE_DIR "corrupt"

/* The directory is there, and is one. */
bool mpq_quarantine_mkdir(struct mpq_queue *queue);

#endif
