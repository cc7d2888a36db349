/* put_retry.h - Refuse a put that retries an item but would be discarded as its duplicate. */
#ifndef MPQ_PYTHON_CHECKS_PUT_RETRY_H
#define MPQ_PYTHON_CHECKS_PUT_RETRY_H

#include "python/handle/objects.h"

/* Returns the bytes object that Item.key should return, and remembers it so that retry_key_refuse()
 * can recognize it in this thread. If an equal key is already remembered for the same queue, the
 * result is that object. Otherwise it is a new copy of `key`. */
PyObject *retry_key_remember(const struct item_object *item, PyObject *key);
/* These functions raise ValueError and return -1 if the put retries an item but would be discarded
 * as a duplicate of that item. Each one detects one of the cases that put_retry.c lists. */
int retry_key_refuse(struct handle *handle, PyObject *key, PyObject *stored);
int retry_duplicate_check(const struct handle *handle, uint64_t seq, bool delayed, bool others_put);
int retry_headers_refuse(PyObject *queue, PyObject *body, PyObject *headers);
/* If the item has a deduplication key, records that the calling thread or task is processing it, so
 * that retry_duplicate_check() can recognize a retry. Never raises. */
void retry_read_record(struct item_object *item, bool entering);

#endif
