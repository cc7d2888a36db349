/* resume_unacked.h - Start a new consumer at the items that earlier consumers did not ack. */
#ifndef MPQ_CONSUMER_RESUME_UNACKED_H
#define MPQ_CONSUMER_RESUME_UNACKED_H

#include "include/mpq.h"

/* Loads the state of a new consumer. The caller holds consumer->mutex. A SIGBUS is returned as an
 * error status, so that the caller can still release the file lock of the consumer role. */
mpq_status mpq_resume_unacked(struct mpq_consumer *consumer, struct mpq_error *error);

#endif
