/* admin.h - Administrative operations. */
#ifndef MPQ_QUEUE_ADMIN_H
#define MPQ_QUEUE_ADMIN_H

#include "include/mpq.h"

/* Waits until another process has finished destroying the queue, or removes the remaining files if
 * that process died. Returns MPQ_EMPTY if there is neither a running nor an interrupted destroy. */
mpq_status mpq_destroy_resume(struct mpq_queue *queue, const struct mpq_call *call,
                              char semaphore_name[48], struct mpq_error *error);

#endif
