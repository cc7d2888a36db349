/* consumer.h - Lifetime of the consumer. */
#ifndef MPQ_CONSUMER_CONSUMER_H
#define MPQ_CONSUMER_CONSUMER_H

#include "include/mpq.h"

/* Returns a new reference to the handle's consumer, or NULL. Release it with
 * mpq_consumer_free(). */
struct mpq_consumer *mpq_consumer_retain(struct mpq_queue *queue);

#endif
