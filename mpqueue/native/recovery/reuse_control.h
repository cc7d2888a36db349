/* reuse_control.h - Validate or rebuild the control file. The caller has exclusive access. */
#ifndef MPQ_RECOVERY_REUSE_CONTROL_H
#define MPQ_RECOVERY_REUSE_CONTROL_H

#include "include/mpq.h"

/* Reuses the control file if all of these conditions hold, and otherwise rebuilds it:
 * - The control file is valid and up to date.
 * - The queue is not poisoned, and its files were not restored from a copy.
 * - No earlier rebuild or repair has left an intent record (see interrupted_rebuild.c).
 *
 * The rebuild of a poisoned queue can fail because the disk still cannot be flushed. If the old
 * control file is up to date, it is then reused after all, so that the items can still be read. */
mpq_status mpq_recover(struct mpq_queue *queue, struct mpq_error *error);

#endif
