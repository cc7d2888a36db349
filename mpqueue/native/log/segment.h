/* segment.h - Segment files: naming, mapping, preparation and the segment ring. */
#ifndef MPQ_LOG_SEGMENT_H
#define MPQ_LOG_SEGMENT_H

#include <stdatomic.h>

#include "shm/handle.h"

#define MPQ_RING_CORRUPT 1ULL /* bit of ring entry bytes: never reuse the file */

void mpq_segment_name(uint64_t generation, char name[MPQ_NAME_MAX]);
bool mpq_segment_parse_name(const char *name, uint64_t *generation);

/* Mapped and verified, from the table or made now. queue->mutex held; no header lock. The table
 * owns the reference. */
struct mpq_segment *mpq_segment_map(struct mpq_queue *queue, uint64_t generation,
                                    struct mpq_error *error);

/* Only what is mapped already. */
static inline struct mpq_segment *mpq_segment_mapped(struct mpq_queue *queue, uint64_t generation)
{
    struct mpq_segment *segment = queue->maps[generation % MPQ_MAX_MAPPINGS];
    return segment != NULL && segment->generation == generation ? segment : NULL;
}

/* Has these pages read together; a fault then maps several of them. */
void mpq_segment_prefetch(const struct mpq_segment *segment, uint64_t from, uint64_t to);
void mpq_segments_evict_all(struct mpq_queue *queue);

/* Those of segments that were freed and not kept for reuse. */
void mpq_segments_evict_freed(struct mpq_queue *queue);
mpq_status mpq_segment_header_check(struct mpq_queue *queue, const uint8_t *base, uint64_t bytes,
                                    uint64_t generation);
void mpq_roll_write(struct mpq_queue *queue, struct mpq_segment *segment,
                    const struct mpq_roll *roll);
bool mpq_roll_read(const struct mpq_queue *queue, const struct mpq_segment *segment,
                   struct mpq_roll *roll);

/* Makes generation's file ready to be entered. Blocking; nothing held. MPQ_FULL(ring) when the
 * ring has no room for it. */
mpq_status mpq_segment_prepare(struct mpq_queue *queue, uint64_t generation, uint64_t bytes,
                               const struct mpq_call *call, struct mpq_error *error);

/* The same for a copy that makes room: one of the spare ones will do. */
mpq_status mpq_segment_prepare_spare(struct mpq_queue *queue, uint64_t generation, uint64_t bytes,
                                     const struct mpq_call *call, struct mpq_error *error);
bool mpq_ring_has_space(const struct mpq_queue *queue, uint64_t generation);

/* It was made for copies that make room, and until they have made some it is theirs. */
static inline bool mpq_ring_is_spare(const struct mpq_queue *queue, uint64_t generation)
{
    return MPQ_UNLIKELY(mpq_load(queue->control->spare_generation) >= generation) &&
           !mpq_ring_has_space(queue, generation);
}

static inline struct mpq_ring_entry *mpq_ring_at(const struct mpq_queue *queue, uint64_t generation)
{
    return &queue->ring[generation % MPQ_RING];
}

/* Prepared and of this generation: may be entered. */
static inline bool mpq_ring_ready(const struct mpq_queue *queue, uint64_t generation)
{
    const struct mpq_ring_entry *entry = mpq_ring_at(queue, generation);
    /* SYNC prepared: acquire here, release in mpq_segment_prepare */
    uint64_t state = atomic_load_explicit(&entry->state, memory_order_acquire);
    return MPQ_STATE_CODE(state) == MPQ_RING_PREPARED && mpq_load(entry->generation) == generation;
}

/* The static header holds, and states this very size: neither cut nor longer than it was made. */
bool mpq_segment_matches_header(const struct mpq_queue *queue, const uint8_t *base, uint64_t bytes,
                                uint64_t generation);

/* Out of the table of mappings. queue->mutex held, or alone. */
void mpq_segment_evict(struct mpq_queue *queue, uint64_t generation);

/* Of what was first put into that segment. */
static inline uint64_t mpq_segment_epoch(const struct mpq_queue *queue, struct mpq_segment *segment)
{
    struct mpq_roll roll;
    if (MPQ_UNLIKELY(segment->epoch == 0))
        segment->epoch = mpq_roll_read(queue, segment, &roll) ? roll.epoch : queue->control->epoch;
    return segment->epoch;
}

#endif
