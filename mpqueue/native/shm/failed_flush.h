/* failed_flush.h - Stop puts after a failed flush, and report the failure. */
#ifndef MPQ_SHM_FAILED_FLUSH_H
#define MPQ_SHM_FAILED_FLUSH_H

#include "include/mpq.h"

/* Records a failed flush in the control file, and wakes the waiters so that they notice it. Returns
 * false if the queue was already poisoned. mpq_poison() in meta.h also stores the failure on
 * disk. */
bool mpq_poison_in_memory(struct mpq_queue *queue, int failed_errno, uint32_t stage);

/* Fills in *error to report that an earlier flush failed, and returns MPQ_POISONED. Returns a
 * different error if the control file was truncated or overwritten. */
mpq_status mpq_fail_poisoned(struct mpq_queue *queue, struct mpq_error *error);

/* Fills in *error and returns MPQ_FLUSH_FAILED, after a failed flush has poisoned the queue. `what`
 * names the flushed data in the message, for example "the meta file". */
mpq_status mpq_fail_flush(struct mpq_queue *queue, const char *what, int failed_errno,
                          struct mpq_error *error);

/* Fills in *error to report that flushing acks to disk failed, and returns MPQ_FLUSH_FAILED. */
mpq_status mpq_fail_acks_unsynced(struct mpq_queue *queue, int failed_errno,
                                  struct mpq_error *error);

#endif
