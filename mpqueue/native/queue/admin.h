/* admin.h - Administrative operations. */
#ifndef MPQ_QUEUE_ADMIN_H
#define MPQ_QUEUE_ADMIN_H

#include "include/mpq.h"

/* Waits for a running destroy, or finishes an interrupted one. Returns MPQ_EMPTY if there is
 * none. */
mpq_status mpq_destroy_resume(struct mpq_queue *queue, const struct mpq_call *call,
                              char semaphore_name[48], struct mpq_error *error);

#endif
