/* recover.h - Validate or rebuild the control file. The caller has exclusive access to the queue.
 */
#ifndef MPQ_RECOVERY_RECOVER_H
#define MPQ_RECOVERY_RECOVER_H

#include "include/mpq.h"

/* Trusts control when it is proved fresh, rebuilds it otherwise. */
mpq_status mpq_recover(struct mpq_queue *queue, struct mpq_error *error);

#endif
