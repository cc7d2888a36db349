/* recover.h - Validate or rebuild the control file. The caller has exclusive access. */
#ifndef MPQ_RECOVERY_RECOVER_H
#define MPQ_RECOVERY_RECOVER_H

#include "include/mpq.h"

/* Reuses the control file if it is verifiably current, and rebuilds it otherwise. */
mpq_status mpq_recover(struct mpq_queue *queue, struct mpq_error *error);

#endif
