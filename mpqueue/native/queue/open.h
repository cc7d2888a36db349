/* open.h - Open a queue without joining it, for administrative operations. */
#ifndef MPQ_QUEUE_OPEN_H
#define MPQ_QUEUE_OPEN_H

#include "include/mpq.h"

/* Creates a handle that does not join the queue. Opens the queue's directory and, unless
 * `directory_only` is true, the meta file. Free the handle with mpq_free(). */
mpq_status mpq_handle_open(const struct mpq_open_args *args, bool directory_only,
                           struct mpq_queue **queue, struct mpq_error *error);

#endif
