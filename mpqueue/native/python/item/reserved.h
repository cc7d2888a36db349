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
    /* The bodies. This is a bytearray for a buffer, and bytes or a View for a run. */
    PyObject *data;
    struct reserved_entry {
        uint64_t seq, token, end; /* `end` is the offset in `data` just past the body */
    } *entries; /* NULL for a run */
    uint8_t *done; /* NULL, or a flag per item that an ack or nack with `positions` sets */
    /* Only for a run, which is a series of adjacent items of equal size: the first seq, the first
     * token, and the bytes per frame. */
    uint64_t seq, token, stride;
    size_t length; /* run only: the size of each body */
    size_t count, capacity; /* number of items, and number of entries allocated */
    size_t used; /* buffer only: the total size of the bodies */
    size_t reached; /* how many items the application has read in order, starting at index 0 */
    /* The number of items that the last loop had received when `break` or `return` ended it, or 0.
     * See python/checks/batch_loop.c. */
    size_t left_at;
    struct block_events entered; /* the event counters when the `with` block was entered */
    unsigned blocks; /* the number of `with` blocks that are running for the batch */
    unsigned signals; /* the value of `signals_handled` at the delivery */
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
/* Returns the unused part of the buffer, for the core to copy items into. */
struct mpq_buffer reserved_buffer(struct reserved_object *self);
/* Adds items and releases their segment references. On error, returns -1, and the items that were
 * not added go back to the queue. An attempt is counted only for an item whose copy failed. Omits
 * an item that another thread resolved during the copy. */
int reserved_add(struct reserved_object *self, struct mpq_item *items, uint32_t taken);
/* Shrinks the buffer to fit its contents and returns its size. */
size_t reserved_end(struct reserved_object *self);
/* Releases the unsettled items to the queue. No attempt is counted and no warning is issued. */
void reserved_unreserve(struct reserved_object *self);
/* The equivalent of items_refund() for batches. `shutdown` is true during an orderly shutdown, and
 * `failed` is true if this thread is handling an exception. Processing of a batch is always assumed
 * to have started, so its items are released only if `shutdown` is true. Otherwise, if `failed` is
 * true and a batch has items in flight, the next consumer treats the close as a crash. */
void reserved_refund(struct handle *handle, bool shutdown, bool failed);
/* The equivalent of items_inherit_role() for batches. */
void reserved_inherit_role(struct role *role);

#endif
