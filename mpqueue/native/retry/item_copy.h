/* item_copy.h - Copy an item to the tail or to another queue. The caller must not hold
 * consumer->mutex. */
#ifndef MPQ_RETRY_ITEM_COPY_H
#define MPQ_RETRY_ITEM_COPY_H

#include "include/mpq.h"
#include "ack/failure_history.h"

enum mpq_copy_target {
    MPQ_COPY_TO_DEAD_LETTERS, /* to dead/ */
    MPQ_COPY_TO_ORIGIN, /* from dead/ back to the original queue */
    MPQ_COPY_TO_TAIL /* to the end of its own queue */
};

struct mpq_copy_args {
    enum mpq_copy_target target;
    const char *reason; /* UTF-8 text, for MPQ_COPY_TO_DEAD_LETTERS */
    size_t length;
    const struct mpq_failure *failure; /* NULL if there is no new failure */
    uint64_t not_before; /* with MPQ_COPY_TO_TAIL: the due time in wall-clock ns; 0 means now */
    uint32_t max_attempts; /* If nonzero, the copy's attempt count is kept below this value. */
};

struct mpq_item_copy {
    struct mpq_item_in in; /* points into `bytes` */
    uint32_t ext_capacity;
    uint8_t bytes[];
};

/* A dead letter with this reason keeps its attempt count and failure history when it is returned to
 * its original queue. */
#define MPQ_REASON_PARKED "parked"

/* Builds the copy in memory. The caller frees it with io->free. */
mpq_status mpq_item_copy_create(struct mpq_queue *from, const struct mpq_item *item,
                                const struct mpq_copy_args *args, struct mpq_item_copy **copy,
                                struct mpq_error *error);

/* Appends the copy to `to`. The copy is durable if the result is MPQ_OK. */
mpq_status mpq_item_copy_put(struct mpq_queue *to, const struct mpq_item_copy *copy,
                             const struct mpq_call *call, uint64_t *seq, struct mpq_error *error);

#endif
