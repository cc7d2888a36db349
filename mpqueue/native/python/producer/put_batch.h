/* put_batch.h - The items of one put_many(), in the form that the core accepts. */
#ifndef MPQ_PYTHON_PRODUCER_PUT_BATCH_H
#define MPQ_PYTHON_PRODUCER_PUT_BATCH_H

#include "python/support/cpython.h"

#define DELAY_ENTRY 16u /* size in bytes of the extension entry for a due time */

struct put_batch { /* the items of one put_many */
    PyObject *objects; /* a tuple of the objects that own the bodies, which keeps them alive */
    struct mpq_item_in *in;
    /* NULL if every object is of type bytes. Otherwise, one Py_buffer for each item. */
    Py_buffer *views;
    uint32_t count;
    uint64_t bytes;
    uint8_t delay[DELAY_ENTRY]; /* the extension entry for a delay shared by all items */
    uint8_t *delays; /* NULL, or a separate due-time extension entry for each item */
};

#endif
