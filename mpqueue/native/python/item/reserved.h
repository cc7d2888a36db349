/* reserved.h - The Reserved type: a batch of deliveries without an Item object for each. */
#ifndef MPQ_PYTHON_ITEM_RESERVED_H
#define MPQ_PYTHON_ITEM_RESERVED_H

#include "python/handle/objects.h"

/* A batch of reserved items. It is either a buffer, which holds copies of the bodies, or a run,
 * which refers to adjacent frames in a segment. See reserved.c. */
struct reserved_object {
    PyObject_HEAD struct role *role;
    /* Links in the list handle->batches. `link` is the address of the pointer to this batch. */
    struct reserved_object *next, **link;
    /* The bodies of the items: a bytearray if the batch is a buffer, and bytes or a View if it is a
     * run. */
    PyObject *data;
    struct reserved_entry {
        uint64_t seq, token, end; /* `end` is the offset in `data` just past the body */
    } *entries; /* one entry per item; NULL if the batch is a run */
    /* NULL, or one flag per item, which is set once an ack or nack has selected that item through
     * its `positions` argument. */
    uint8_t *done;
    /* Only for a run, which is a series of adjacent items of equal size: the first seq, the first
     * token, and the bytes per frame. */
    uint64_t seq, token, stride;
    size_t length; /* run only: the size of each body */
    size_t count, capacity; /* number of items, and number of entries allocated */
    size_t used; /* buffer only: the total size of the bodies */
    size_t reached; /* how many items the application has read in order, starting at index 0 */
    /* The number of items that the application's last loop over the batch had received when `break`
     * or `return` ended that loop, or 0. See python/checks/batch_loop.c. */
    size_t left_at;
    struct block_events entered; /* block_events() when the `with` block was entered */
    unsigned blocks; /* the number of `with` blocks that are running for the batch */
    unsigned signals; /* the value of `signals_handled` when the batch was reserved */
    char iterated; /* The application has started a loop over the batch. */
    /* Set if the application nacked an empty slice or range. An application that leaves its loop
     * after n items nacks the rest with nack(positions=slice(n, None)). If that slice is empty, it
     * has processed every item, so has_unread_item() treats the last item as processed. */
    char rest_is_empty;
    char refusals; /* how often entering the `with` block failed; see block_throttle_retry() */
    char uses_role; /* The batch keeps the consumer open; it is counted in role->users. */
    char settled; /* the batch was settled as a whole */
    char rejected; /* A nack had invalid arguments, so the `with` block must not ack any item. */
};

extern PyType_Spec reserved_spec;
/* Creates an empty batch. `type` must be a subclass of Reserved. */
struct reserved_object *reserved_new(struct consumer_object *consumer, PyObject *type);
/* Allocates the batch's buffer with an initial size of `bytes`. */
int reserved_begin(struct reserved_object *self, size_t bytes);
/* Returns the unused part of the batch's buffer, for the core to copy items into. */
struct mpq_buffer reserved_buffer(struct reserved_object *self);
/* Adds the first `taken` of `items` to the batch, and releases their segment references. An item
 * that another thread resolved during the copy is omitted. On error, returns -1, and the items that
 * were not added go back to the queue. Of those, only an item whose copy failed uses up an
 * attempt. */
int reserved_add(struct reserved_object *self, struct mpq_item *items, uint32_t taken);
/* Shrinks the batch's buffer to fit the bodies, and returns the new size in bytes. */
size_t reserved_end(struct reserved_object *self);
/* Releases the unsettled items to the queue. No attempt is counted and no warning is issued. */
void reserved_unreserve(struct reserved_object *self);
/* The equivalent of items_refund() for batches. `shutdown` is true during an orderly shutdown, and
 * `failed` is true if this thread is handling an exception. Processing of a batch is always assumed
 * to have started, so its items are released only if `shutdown` is true. Otherwise, if `failed` is
 * true and a batch has items in flight, the next consumer treats the close as a crash. */
void reserved_refund(struct handle *handle, bool shutdown, bool failed);
/* Called when a Consumer is deallocated. From then on, each of that Consumer's batches with items
 * in flight keeps the core consumer open, as items_inherit_role() arranges for Items. */
void reserved_inherit_role(struct role *role);

#endif
