/* put_dedup.h - Puts with deduplication keys. */
#ifndef MPQ_PYTHON_PRODUCER_PUT_DEDUP_H
#define MPQ_PYTHON_PRODUCER_PUT_DEDUP_H

#include "python/handle/objects.h"
#include "python/producer/put_batch.h"

/* Appends a deduplication key to *ext, which is NULL or was allocated with PyMem_Malloc. */
int dedup_key_append(struct handle *handle, PyObject *key, uint8_t **ext, uint16_t *ext_length);
/* Publishes one item with a deduplication key, without flushing. If the item is a duplicate,
 * publishes nothing, sets *duplicate, and sets *seq to the seq of the original. If `may_wait` is
 * true, waits up to `timeout` nanoseconds. Otherwise never blocks, and returns MPQ_AGAIN without
 * publishing if the body is larger than GIL_BYTES. */
mpq_status dedup_claim(struct queue_object *self, const struct mpq_item_in *in, uint64_t timeout,
                       bool may_wait, uint64_t *seq, bool *duplicate, uint64_t *ticket,
                       struct mpq_error *error);
/* Validates a deduplication key as put() would. */
PyObject *queue_check_key(PyObject *object, PyObject *key);
/* Implements put_many(keys=...). Returns a list with the sequence number of each item. */
PyObject *batch_put_dedup(struct queue_object *self, struct put_batch *batch, PyObject *key_list,
                          bool atomic, uint64_t timeout);

#endif
