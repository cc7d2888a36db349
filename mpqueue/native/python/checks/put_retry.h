/* put_retry.h - Refuse a put that retries an item but would be discarded as its duplicate. */
#ifndef MPQ_PYTHON_CHECKS_PUT_RETRY_H
#define MPQ_PYTHON_CHECKS_PUT_RETRY_H

#include "python/handle/objects.h"

/* Returns the bytes object for Item.key, and remembers it so that retry_key_refuse() can detect
 * `q.put(..., key=item.key)` in this thread. The result is a new copy of `key`, unless an equal key
 * is already remembered for the same queue. */
PyObject *retry_key_remember(const struct item_object *item, PyObject *key);
/* These functions raise ValueError and return -1 if the put retries an item but would be discarded
 * as a duplicate of that item. They detect, in order, the three cases that put_retry.c lists: a put
 * with the key from `Item.key`, a delayed duplicate, and a copied `once-id` header.
 *
 * `key` is the key object that the application passed, and `stored` is that key as the queue stores
 * it. `seq` is the sequence number of the item that the put duplicates. `delayed` says whether the
 * put has a delay, and `others_put` whether other items of its batch were put. */
int retry_key_refuse(struct handle *handle, PyObject *key, PyObject *stored);
int retry_duplicate_check(const struct handle *handle, uint64_t seq, bool delayed, bool others_put);
int retry_headers_refuse(PyObject *queue, PyObject *body, PyObject *headers);
/* Call this when the application reads an item or, with `entering`, enters its `with` block. If the
 * item has a deduplication key, records that the calling thread or task is processing it, so that
 * retry_duplicate_check() can recognize a put that retries the item. A read inside the item's
 * `with` block is ignored, because entering the block was already recorded. Never raises. */
void retry_read_record(struct item_object *item, bool entering);
/* Must be called when an item that has a read_id is deallocated. */
void retry_read_forget(struct item_object *item);

#endif
