/* walk.h - where the consumer's items come from. consumer->mutex is held, a guard armed. */
#ifndef MPQ_WALK_H
#define MPQ_WALK_H

#include "later.h"

/* ---- walk.c */

struct mpq_met {
    struct mpq_segment *segment;
    uint64_t offset;
    struct mpq_seen seen;
    mpq_status status; /* why the walk stopped */
};
/* MPQ_OK: the read position stands at an item, which is *out. */
mpq_status mpq_walk(struct mpq_consumer *consumer, struct mpq_met *out, struct mpq_error *error);

#endif
