/* put_retry.h - Refuse a put that retries an item but would be discarded as its duplicate. */
#ifndef MPQ_PYTHON_CHECKS_PUT_RETRY_H
#define MPQ_PYTHON_CHECKS_PUT_RETRY_H

#include "python/handle/objects.h"

/* Returns the bytes object for Item.key, and remembers that object so that retry_key_refuse() can
 * detect `q.put(..., key=item.key)` in this thread. If this thread already remembers an equal key
 * for the same queue, the result is the remembered object. Otherwise it is a new copy of `key`. */
PyObject *retry_key_remember(const struct item_object *item, PyObject *key);
/* Checks for a put such as `q.put(..., key=item.key)`. `key` is the key object that the application
 * passed, and `stored` is that key as the queue stores it. Raises ValueError and returns -1 if all
 * of these conditions hold:
 * - `key` is the object that Item.key last returned in this thread.
 * - The item came from the queue that receives the put.
 * - The key is still in that queue's deduplication window.
 *
 * If the item came from another queue, the put is never refused, but it can cause a warning (see
 * put_retry.c). */
int retry_key_refuse(struct handle *handle, PyObject *key, PyObject *stored);
/* Called after a put was discarded as a duplicate of item `seq`. Raises ValueError and returns -1
 * if the put appears to be a retry of the item that the caller is processing. If that is unclear,
 * logs a warning instead (see put_retry.c). `delayed` is true if the put had a delay. `others_put`
 * is true if the put was part of a larger batch, and affects only the error message. */
int retry_duplicate_check(const struct handle *handle, uint64_t seq, bool delayed, bool others_put);
/* Raises ValueError and returns -1 if the headers that are encoded in `ext` copy the `once-id`
 * header of an item that the caller is processing through an inbox (see mpqueue.inbox). An inbox
 * identifies items by that header, so it would discard the new item as a duplicate. */
int retry_headers_refuse(PyObject *queue, PyObject *body, const uint8_t *ext, size_t ext_length);
/* Call this when the application reads an item or, with `entering`, enters its `with` block. If the
 * item has a deduplication key, records that the calling thread or task is processing it, so that
 * retry_duplicate_check() can recognize a put that retries the item. A read inside the item's
 * `with` block is ignored, because entering the block was already recorded. Never raises. */
void retry_read_record(struct item_object *item, bool entering);
/* Must be called when an item that has a read_id is deallocated. */
void retry_read_forget(struct item_object *item);

#endif
