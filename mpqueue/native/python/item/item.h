/* item.h - The Item and TypedItem types. */
#ifndef MPQ_PYTHON_ITEM_ITEM_H
#define MPQ_PYTHON_ITEM_ITEM_H

#include "python/support/cpython.h"
#include "python/handle/objects.h"
#include "python/checks/block_events.h"
#include "python/checks/put_retry.h"
#include "python/item/refund.h"

struct typed_object {
    struct item_object item;
    PyObject *decode; /* the queue's mpqueue.codecs.registry.Decoder */
    PyObject *value; /* NULL until the body is decoded */
};

extern PyType_Spec item_spec;
extern PyType_Spec typed_item_spec;
/* Creates an Item and releases item->segment. `body` is NULL or a bytes object that the core has
 * filled. If `peeked` is true, the body is always copied and the Item is created as settled.
 *
 * On failure, nacks the item unless it was peeked, and returns NULL. NULL without an exception
 * means that another thread resolved the item during the copy, so the caller should reserve
 * again. */
PyObject *item_wrap(struct consumer_object *consumer, const struct mpq_item *item, PyObject *body,
                    bool peeked);
/* Releases an item that was reserved but cannot be passed to the application because of an error.
 * No attempt is counted and no warning is issued. */
void item_unreserve(struct item_object *item);
/* Called when a Consumer is deallocated. From then on, each of that Consumer's items in flight
 * keeps the core consumer open, so that the item can still be settled. */
void items_inherit_role(struct role *role);
/* Decodes and caches the value of a TypedItem unless it is already cached. */
int typed_decode(struct typed_object *typed);

/* Records that the application may be working on the item, so that a crash counts as an attempt.
 * Reading the item's ID is enough, because a job can look up its data by that ID. */
static inline void item_note_use(struct item_object *item)
{
    item->used = 1;
    if (UNLIKELY(item->waiting))
        item_end_waiting(item);
}

/* Records that the application is reading the item, or entering its `with` block. */
static inline void item_start(struct item_object *item, bool entering)
{
    if (!item->started)
        item->entered.puts = puts_started;
    item->started = 1;
    item_note_use(item);
    if (UNLIKELY(item->ext))
        retry_read_record(item, entering);
}

#endif
