/* quarantine.h - Save corrupt data in the corrupt/ directory. */
#ifndef MPQ_LOG_QUARANTINE_H
#define MPQ_LOG_QUARANTINE_H

#include "include/mpq.h"

/* Saves bytes of a damaged extent; best effort, bounded, counted. */
void mpq_quarantine(struct mpq_queue *queue, const struct mpq_segment *segment, uint64_t from,
                    uint64_t to);

#define MPQ_SAVED "corrupt"

/* The directory is there, and is one. */
bool mpq_saved_make(struct mpq_queue *queue);

#endif
