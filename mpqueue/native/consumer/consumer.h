/* consumer.h - Lifetime of the consumer. */
#ifndef MPQ_CONSUMER_CONSUMER_H
#define MPQ_CONSUMER_CONSUMER_H

#include "include/mpq.h"

/* The consumer of this handle, or NULL: it is not freed before mpq_consumer_free. */
struct mpq_consumer *mpq_consumer_retain(struct mpq_queue *queue);

#endif
