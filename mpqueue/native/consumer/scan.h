/* walk.h - where the consumer's items come from. consumer->mutex is held, a guard armed. */
#ifndef MPQ_WALK_H
#define MPQ_WALK_H

#include "later.h"

/* Of what was first put into that segment. */
static inline uint64_t mpq_epoch_of(const struct mpq_queue *queue, struct mpq_segment *segment)
{
    struct mpq_roll roll;
    if (MPQ_UNLIKELY(segment->epoch == 0))
        segment->epoch = mpq_roll_read(queue, segment, &roll) ? roll.epoch : queue->control->epoch;
    return segment->epoch;
}

/* ---- walk.c */

struct mpq_met {
    struct mpq_segment *segment;
    uint64_t offset;
    struct mpq_seen seen;
    mpq_status status; /* why the walk stopped */
};
/* MPQ_OK: the read position stands at an item, which is *out. */
mpq_status mpq_walk(struct mpq_consumer *consumer, struct mpq_met *out, struct mpq_error *error);
/* Reads pages from offset on, not beyond the limit. */
void mpq_read_ahead(struct mpq_consumer *consumer, struct mpq_segment *segment, uint64_t offset);

/* ---- streak.c: hands out what is plain, which may be nothing; the walk meets the rest */

bool mpq_streak_one(struct mpq_consumer *consumer, struct mpq_room *room, struct mpq_item *item);
/* How many; their lengths together stay below below_bytes. */
uint32_t mpq_streak_many(struct mpq_consumer *consumer, struct mpq_room *room,
                         struct mpq_item *items, uint32_t count, uint64_t below_bytes);
/* Lengthens a run that has begun. */
void mpq_streak_run(struct mpq_consumer *consumer, struct mpq_run *run);

#endif
