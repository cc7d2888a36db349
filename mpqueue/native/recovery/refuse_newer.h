/* refuse_newer.h - Refuse files that have a newer format version. */
#ifndef MPQ_RECOVERY_REFUSE_NEWER_H
#define MPQ_RECOVERY_REFUSE_NEWER_H

#include "include/mpq.h"
#include "log/generations.h"

/* Fails with MPQ_FORMAT if the control file, the cursor file or a segment has a newer format
 * version. */
mpq_status mpq_versions_check(struct mpq_queue *queue, const struct mpq_generations *found,
                              struct mpq_error *error);

#endif
