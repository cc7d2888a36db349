/* item_copy.h - Copy an item to the tail or to another queue. The caller must not hold
 * consumer->mutex. */
#ifndef MPQ_RETRY_ITEM_COPY_H
#define MPQ_RETRY_ITEM_COPY_H

#include "include/mpq.h"
#include "ack/failure_history.h"

enum mpq_copy_target {
    MPQ_COPY_TO_DEAD_LETTERS, /* to the dead-letter queue */
    MPQ_COPY_TO_ORIGIN, /* from the dead-letter queue back to the original queue */
    MPQ_COPY_TO_TAIL /* to the tail of the queue that contains the item */
};

struct mpq_copy_args {
    enum mpq_copy_target target;
    const char *reason; /* UTF-8 text, for MPQ_COPY_TO_DEAD_LETTERS */
    size_t length;
    /* The item's failure history from the consumer's memory, which is merged with any history in
     * the item's frame. NULL if there is none to add. */
    const struct mpq_failure *failure;
    uint64_t not_before; /* with MPQ_COPY_TO_TAIL: the due time in wall-clock ns; 0 means now */
    uint32_t max_attempts; /* If nonzero, the copy's attempt count is kept below this value. */
};

struct mpq_item_copy {
    /* The copy, in the form that a put takes. Its data is stored in `bytes`. */
    struct mpq_item_in in;
    uint32_t ext_capacity;
    uint8_t bytes[];
};

/* A dead letter with this reason keeps its attempt count and failure history when it is returned to
 * its original queue. */
#define MPQ_REASON_PARKED "parked"

/* Builds a copy of `item` in memory and stores it in *copy. The caller frees it with io->free. */
mpq_status mpq_item_copy_create(struct mpq_queue *from, const struct mpq_item *item,
                                const struct mpq_copy_args *args, struct mpq_item_copy **copy,
                                struct mpq_error *error);

/* Appends the copy to `to`. The copy is durable if the result is MPQ_OK. */
mpq_status mpq_item_copy_put(struct mpq_queue *to, const struct mpq_item_copy *copy,
                             const struct mpq_call *call, uint64_t *seq, struct mpq_error *error);

#endif
