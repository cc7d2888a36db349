/* resume_unacked.h - Start a new consumer at the items that earlier consumers did not ack. */
#ifndef MPQ_CONSUMER_RESUME_UNACKED_H
#define MPQ_CONSUMER_RESUME_UNACKED_H

#include "include/mpq.h"

/* Prepares a new consumer, by loading the consumer record, the cursor file and the held items that
 * earlier consumers left. The caller holds consumer->mutex. A SIGBUS is returned as an error
 * status, so that the caller can still release the file lock of the consumer role. */
mpq_status mpq_resume_unacked(struct mpq_consumer *consumer, struct mpq_error *error);

#endif
