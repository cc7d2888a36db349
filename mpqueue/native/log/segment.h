/* segment.h - Segment files: naming, mapping and the ring table. */
#ifndef MPQ_LOG_SEGMENT_H
#define MPQ_LOG_SEGMENT_H

#include <stdatomic.h>

#include "shm/handle.h"

/* A flag in mpq_ring_entry.bytes, which means that the segment's file is corrupt and must not be
 * reused. */
#define MPQ_RING_CORRUPT 1ULL

/* To find a reclaimed file that can be reused, a producer checks this many generations below
 * control->oldest_generation. */
#define MPQ_KEPT_RANGE 64u

void mpq_segment_name(uint64_t generation, char name[MPQ_NAME_MAX]);
bool mpq_segment_parse_name(const char *name, uint64_t *generation);

/* Returns the segment's mapping, creating it if necessary, or NULL on error. The mapping table
 * owns the reference, so the pointer is valid only until another segment is mapped. The caller
 * holds queue->mutex but not the header lock. */
struct mpq_segment *mpq_segment_map(struct mpq_queue *queue, uint64_t generation,
                                    struct mpq_error *error);

/* Maps a segment and returns a new reference to it. The caller must not hold queue->mutex. */
struct mpq_segment *mpq_segment_acquire(struct mpq_queue *queue, uint64_t generation,
                                        struct mpq_error *error);

/* Returns the segment's existing mapping, or NULL if it is not mapped. */
static inline struct mpq_segment *mpq_segment_mapped(struct mpq_queue *queue, uint64_t generation)
{
    struct mpq_segment *segment = queue->maps[generation % MPQ_MAX_MAPPINGS];
    return segment != nullptr && segment->generation == generation ? segment : nullptr;
}

/* The minimum size of a body or batch whose pages are read ahead. Below this size, reading ahead
 * saves too little time to justify a system call. */
#define MPQ_PREFETCH_MIN_BYTES (32u << 10)

/* Starts reading the bytes [from, to) into the page cache. Without this, each page that is not
 * cached costs a separate disk read. The range may extend past the end of the segment. */
void mpq_segment_prefetch(const struct mpq_segment *segment, uint64_t from, uint64_t to);
void mpq_segments_evict_all(struct mpq_queue *queue);

/* Drops the mappings of reclaimed segments. A mapping stays only if its file is kept for reuse and
 * its generation is at most max_segments below control->oldest_generation. The caller holds
 * queue->mutex. */
void mpq_segments_evict_freed(struct mpq_queue *queue);
uint64_t mpq_segment_header_hash(const struct mpq_segment_header *header, uint64_t hash_seed);
mpq_status mpq_segment_header_check(struct mpq_queue *queue, const uint8_t *base, uint64_t bytes,
                                    uint64_t generation);
void mpq_roll_write(struct mpq_queue *queue, struct mpq_segment *segment,
                    const struct mpq_roll *roll);
bool mpq_roll_read(const struct mpq_queue *queue, const struct mpq_segment *segment,
                   struct mpq_roll *roll);
/* Like mpq_roll_read(), but does not map the segment. Sets errno if the file cannot be read. */
bool mpq_roll_read_file(struct mpq_queue *queue, uint64_t generation, struct mpq_roll *roll);
/* Rewrites a torn or corrupt copy of the roll record from the other copy. Does not sync it. */
void mpq_roll_repair(struct mpq_queue *queue, struct mpq_segment *segment);

/* Returns the static header for a segment file of the given size. */
struct mpq_segment_header mpq_segment_header_for(const struct mpq_queue *queue, uint64_t generation,
                                                 uint64_t bytes);

/* Sets or clears the segment's successor flag, which tells recovery that the tail has moved into
 * the next generation. The change is not synced. */
void mpq_segment_set_successor(const struct mpq_queue *queue, struct mpq_segment *segment,
                               bool set);
/* Returns true if `segment` is not NULL and its successor flag is set. */
bool mpq_segment_has_successor(const struct mpq_queue *queue, const struct mpq_segment *segment);

/* Sets the flag `detached` in the segment's roll record. The flag tells recovery that any missing
 * later segments may have been reclaimed rather than lost. The change is not synced. Returns false
 * if `segment` is NULL or its roll record is invalid. */
bool mpq_roll_set_detached(struct mpq_queue *queue, struct mpq_segment *segment);

/* Records in the segment's roll record that only `bytes` bytes of the segment count toward
 * max_segments. Trimming calls this before it frees the disk blocks of resolved items. The change
 * is not synced. Returns false if the roll record is invalid. */
bool mpq_roll_set_trimmed(struct mpq_queue *queue, struct mpq_segment *segment, uint64_t bytes);

/* Returns true if the segment's file is sparse: it has fewer disk blocks than its size requires. */
bool mpq_segment_is_sparse(struct mpq_queue *queue, uint64_t generation);

/* Returns the size that mpq_roll_set_trimmed() recorded for the segment, or 0 if none was recorded
 * or the roll record is unreadable. The file is not mapped, because reading a hole through a
 * mapping can raise SIGBUS. */
uint64_t mpq_segment_trimmed_bytes(struct mpq_queue *queue, uint64_t generation);

/* Returns how many bytes of a detached segment count toward max_segments. A detached segment is one
 * that stays on disk for its held items while later segments are reclaimed. Pass the segment's
 * trimmed size as `bytes` or, if it was never trimmed, the size of its file. Pass 0 to get the
 * value for a full-sized segment. */
uint64_t mpq_detached_bytes(const struct mpq_queue *queue, uint64_t bytes);

/* Sets control->held_segments, which tells producers how much the detached segments count toward
 * max_segments. `bytes` is the sum of mpq_detached_bytes() over all detached segments. This
 * function rounds that sum up to whole segments. */
void mpq_detached_publish(struct mpq_queue *queue, uint64_t bytes);

/* Returns the number of segments that count toward max_segments if `generation` is the newest. That
 * number includes control->held_segments, the share of the detached segments. */
uint64_t mpq_ring_used(const struct mpq_queue *queue, uint64_t generation);

/* Returns the limit on mpq_ring_used(), which is max_segments plus control->extra_segments, but at
 * most MPQ_RING / 2. The extra segments compensate for files that recovery has shortened (see
 * recovery/shorten_segment.c). */
uint64_t mpq_ring_limit(const struct mpq_queue *queue);

/* Recomputes control->extra_segments, the number of segments by which the queue may exceed
 * max_segments because some of its files are smaller than segment_size. Only recovery and
 * reclamation may call this. */
void mpq_ring_count_extra(struct mpq_queue *queue);

/* Fills in *error to report that max_segments has been reached, and returns MPQ_FULL. `generation`
 * and `bytes` describe the segment that the put needs. The message mentions the size only if
 * `bytes` exceeds segment_size, so `bytes` may be 0 if the size is unknown. */
mpq_status mpq_fail_ring_full(struct mpq_queue *queue, uint64_t generation, uint64_t bytes,
                              struct mpq_error *error);

/* Returns true if max_segments allows producers to use segment `generation`. */
bool mpq_ring_has_space(const struct mpq_queue *queue, uint64_t generation);

/* Returns true if the segment is a spare, which is a segment beyond the producers' limit. Only the
 * consumer may fill a spare, with existing items that it moves to the tail. A segment stops being a
 * spare once enough older segments have been reclaimed. */
static inline bool mpq_ring_is_spare(const struct mpq_queue *queue, uint64_t generation)
{
    return MPQ_UNLIKELY(mpq_load(queue->control->spare_generation) >= generation) &&
           !mpq_ring_has_space(queue, generation);
}

static inline struct mpq_ring_entry *mpq_ring_at(const struct mpq_queue *queue, uint64_t generation)
{
    return &queue->ring[generation % MPQ_RING];
}

/* Returns true if the segment's file has been created, so that producers can append to it. */
static inline bool mpq_ring_ready(const struct mpq_queue *queue, uint64_t generation)
{
    const struct mpq_ring_entry *entry = mpq_ring_at(queue, generation);
    /* Memory ordering (prepared): this acquire pairs with the release in build() in
     * segment_prepare.c. */
    uint64_t state = atomic_load_explicit(&entry->state, memory_order_acquire);
    return MPQ_STATE_CODE(state) == MPQ_RING_PREPARED && mpq_load(entry->generation) == generation;
}

/* Returns true if the segment was reclaimed and its file is kept for reuse. */
static inline bool mpq_ring_is_kept(const struct mpq_queue *queue, uint64_t generation)
{
    const struct mpq_ring_entry *entry = mpq_ring_at(queue, generation);
    return MPQ_STATE_CODE(mpq_load(entry->state)) == MPQ_RING_KEPT &&
           mpq_load(entry->generation) == generation;
}

/* Returns true if the static header is valid and records a file size of exactly `bytes`. */
bool mpq_segment_matches_header(const struct mpq_queue *queue, const uint8_t *base, uint64_t bytes,
                                uint64_t generation);

/* Removes a segment from the mapping table. The caller holds queue->mutex or has exclusive
 * access. */
void mpq_segment_evict(struct mpq_queue *queue, uint64_t generation);

#endif
