/* item_copy.h - Copy an item to the tail or to another queue. The caller holds no lock. */
#ifndef MPQ_RETRY_ITEM_COPY_H
#define MPQ_RETRY_ITEM_COPY_H

#include "include/mpq.h"
#include "ack/failure.h"

enum mpq_way {
    MPQ_WAY_DEAD, /* to dead/ */
    MPQ_WAY_BACK, /* ... and from there to its queue, as what it was */
    MPQ_WAY_BEHIND, /* ... or behind the other letters, as it is */
    MPQ_WAY_TAIL /* to the end of its own queue */
};

struct mpq_why {
    enum mpq_way way;
    const char *reason; /* MPQ_WAY_DEAD: UTF-8 */
    size_t length;
    const struct mpq_failure *failure; /* NULL = nothing new is known */
    uint64_t not_before; /* MPQ_WAY_TAIL: wall clock ns when it is due, 0 = at once */
    uint32_t bearable; /* it may have had so many hand-outs, 0 = any number */
};

struct mpq_letter {
    struct mpq_item_in in; /* refers to the bytes */
    uint32_t ext_room;
    uint8_t bytes[];
};

#define MPQ_REASON_PARKED "parked" /* set aside, not given up: it goes back with its attempts */

/* The caller frees it with io->free. */
mpq_status mpq_letter_make(struct mpq_queue *from, const struct mpq_item *item,
                           const struct mpq_why *why, struct mpq_letter **letter,
                           struct mpq_error *error);

/* MPQ_OK: it is durable there. */
mpq_status mpq_letter_send(struct mpq_queue *to, const struct mpq_letter *letter,
                           const struct mpq_call *call, uint64_t *seq, struct mpq_error *error);

#endif
