/* open.h - Open a queue in two steps, for administrative operations. */
#ifndef MPQ_QUEUE_OPEN_H
#define MPQ_QUEUE_OPEN_H

#include "include/mpq.h"

/* A handle with directory and meta open, not joined; half: without meta. */
mpq_status mpq_handle_open(const struct mpq_open_args *args, bool half, struct mpq_queue **queue,
                           struct mpq_error *error);
mpq_status mpq_attach(struct mpq_queue *queue, const struct mpq_call *call,
                      struct mpq_error *error);

#endif
