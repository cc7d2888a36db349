/* delay.h - Encode the delays of a put. */
#ifndef MPQ_PYTHON_PRODUCER_DELAY_H
#define MPQ_PYTHON_PRODUCER_DELAY_H

#include "python/producer/put_batch.h"

/* Applies one delay to every item. Does nothing if delay_ns is 0. */
void batch_set_delay(struct put_batch *batch, uint64_t delay_ns);
/* Gives each item of the batch its own delay. `tuple` has one number of seconds per item. */
int batch_set_delays(struct put_batch *batch, PyObject *tuple);
/* Appends a due time to *ext, which is NULL or was allocated with PyMem_Malloc. Does nothing if
 * delay_ns is 0. */
int delay_append(uint64_t delay_ns, uint8_t **ext, struct mpq_item_in *in);

#endif
