/* item_copy.h - Copy an item to the tail or to another queue. The caller holds no lock. */
#ifndef MPQ_RETRY_ITEM_COPY_H
#define MPQ_RETRY_ITEM_COPY_H

#include "include/mpq.h"
#include "ack/failure.h"

enum mpq_copy_target {
    MPQ_COPY_TO_DEAD_LETTERS, /* to dead/ */
    MPQ_COPY_TO_ORIGIN, /* ... and from there to its queue, as what it was */
    MPQ_COPY_UNCHANGED, /* ... or behind the other letters, as it is */
    MPQ_COPY_TO_TAIL /* to the end of its own queue */
};

struct mpq_copy_args {
    enum mpq_copy_target target;
    const char *reason; /* MPQ_COPY_TO_DEAD_LETTERS: UTF-8 */
    size_t length;
    const struct mpq_failure *failure; /* NULL = nothing new is known */
    uint64_t not_before; /* MPQ_COPY_TO_TAIL: wall clock ns when it is due, 0 = at once */
    uint32_t max_attempts; /* it may have had so many hand-outs, 0 = any number */
};

struct mpq_item_copy {
    struct mpq_item_in in; /* refers to the bytes */
    uint32_t ext_capacity;
    uint8_t bytes[];
};

#define MPQ_REASON_PARKED "parked" /* set aside, not given up: it goes back with its attempts */

/* The caller frees it with io->free. */
mpq_status mpq_item_copy_create(struct mpq_queue *from, const struct mpq_item *item,
                                const struct mpq_copy_args *why, struct mpq_item_copy **letter,
                                struct mpq_error *error);

/* MPQ_OK: it is durable there. */
mpq_status mpq_item_copy_put(struct mpq_queue *to, const struct mpq_item_copy *letter,
                             const struct mpq_call *call, uint64_t *seq, struct mpq_error *error);

#endif
