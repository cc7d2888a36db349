/* admin.h - Administrative operations. */
#ifndef MPQ_QUEUE_ADMIN_H
#define MPQ_QUEUE_ADMIN_H

#include "include/mpq.h"

/* Waits for a living destroyer, ends what a dead one began; MPQ_EMPTY: there was none. */
mpq_status mpq_destroy_resume(struct mpq_queue *queue, const struct mpq_call *call,
                              char gate_name[48], struct mpq_error *error);

#endif
