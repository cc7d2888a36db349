/* held.h - The items that the ack window has passed although they are not resolved. Unless noted,
 * the caller holds consumer->mutex. */
#ifndef MPQ_ACK_HELD_H
#define MPQ_ACK_HELD_H

#include "include/mpq.h"
#include "ack/entry.h"

/* How thoroughly a segment has been trimmed (see trim.c). Trimming frees the disk blocks of each
 * run of consecutive resolved frames. Normally only large runs are freed (LARGE). If the disk is
 * nearly full, small runs are freed too (ALL). */
enum mpq_holes { MPQ_HOLES_NONE, MPQ_HOLES_LARGE, MPQ_HOLES_ALL };

struct mpq_held_segment { /* a segment record, kept for a segment whose frames may have marks */
    uint64_t generation;
    struct mpq_segment *mapping; /* a reference, or NULL if the file is missing or unusable */
    uint64_t first_seq; /* No entry of this segment has a lower seq. */
    struct mpq_entry *entries; /* in seq order; resolved ones remain until the segment is freed */
    uint32_t count, capacity;
    uint32_t items; /* entries that are not resolved */
    uint32_t active; /* entries that are neither resolved nor delayed */
    uint64_t *active_bits; /* one bit per entry, so that a search can skip the delayed entries */
    uint32_t words_capacity;
    uint64_t bytes; /* total extent of the unresolved entries */
    uint64_t dirty_from, dirty_to; /* the byte range that contains the unsynced marks, or 0 and 0 */
    uint64_t last_mark_number; /* the highest mark number in this segment */
    uint64_t freed_at; /* start of the `retain` period in ns since 1970, or 0 if not started */
    /* The number of bytes of this segment that still count toward max_segments after trimming, or 0
     * if the segment is not trimmed. See trim.c. */
    uint64_t trimmed_bytes;
    enum mpq_holes holes;
    bool touched; /* Pages of `mapping` may have been added to the resident set. */
};

struct mpq_held {
    struct mpq_held_segment *segments; /* in generation order */
    uint32_t count, capacity;
    uint64_t active; /* held entries that are neither resolved nor delayed, in all segments */
    uint64_t first_active; /* the lowest seq among the entries that `active` counts, or 0 */
    uint64_t marks_end; /* All marks are below this position. */
    uint32_t reads; /* uses of the mappings since their pages were last released */
    uint32_t detached; /* the number of detached segments, including trimmed ones */
    bool disk_short; /* The disk is low on free space. See mpq_held_check_disk(). */
    /* Set when a segment below the ack window can be freed or trimmed, so that the cursor writer
     * thread runs reclamation. */
    bool emptied;
    bool unfreed; /* A detached segment still has to be freed or trimmed. */
};

/* Estimates the bytes that the segment's held items would take after compaction, which adds the
 * original ID, the attempts and the due time to each. */
static inline uint64_t mpq_held_weight(const struct mpq_held_segment *segment)
{
    return segment->bytes + (uint64_t)segment->items * 64;
}

/* Returns true if a detached segment should be trimmed, which is so in two cases:
 * - Its held items fill at most half of it, and space is short. Space is short if the disk is
 *   nearly full or too many segments are detached.
 * - An earlier trim left blocks that should now be freed. For example, it skipped small runs of
 *   resolved frames, and the disk has since become nearly full.
 *
 * Returns false for a segment that is not detached, has no held items or has no mapping. */
bool mpq_held_needs_trim(const struct mpq_consumer *consumer,
                         const struct mpq_held_segment *segment);

/* Returns the segment record for `generation`, or NULL if it has none. The
 * pointer is valid until a record is added or removed. */
struct mpq_held_segment *mpq_held_segment(struct mpq_consumer *consumer, uint64_t generation);

/* Returns a segment record, adding it if necessary, or NULL on error. `seq` becomes the new
 * record's first_seq, by which entries are looked up. It must be higher than every seq in earlier
 * segments, and no higher than any seq in later ones. */
struct mpq_held_segment *mpq_held_segment_add(struct mpq_consumer *consumer, uint64_t generation,
                                              uint64_t seq, struct mpq_error *error);
void mpq_held_segment_remove(struct mpq_consumer *consumer, struct mpq_held_segment *segment);

/* Recounts the detached segments, and updates control->held_segments, `detached` and `unfreed`. */
void mpq_held_count_detached(struct mpq_consumer *consumer);

/* Updates `disk_short`. It is true if there are detached segments and the free disk space is less
 * than (control->held_segments + DISK_MARGIN) * segment_size. */
void mpq_held_check_disk(struct mpq_consumer *consumer);

/* Returns the segment's mapping without adding a reference, or NULL if it has none. Periodically
 * releases the pages of the detached segments, to keep the resident set small. */
struct mpq_segment *mpq_held_mapping(struct mpq_consumer *consumer,
                                     struct mpq_held_segment *segment);

/* Includes the frame at `position` in the next sync of the marks. */
void mpq_held_dirty(struct mpq_consumer *consumer, struct mpq_held_segment *segment,
                    uint64_t position);

/* Stores a mark in the frame at `position`, without syncing it. The segment must have a segment
 * record. Does nothing if the segment's file is missing or too short to contain the frame
 * header. */
void mpq_held_write(struct mpq_consumer *consumer, uint64_t position, uint64_t mark);

/* Writes a resolved mark with the next mark number (see held.c). The mark takes effect when the
 * consumer record is next committed. */
void mpq_held_write_resolved(struct mpq_consumer *consumer, uint64_t position);

/* Moves a marked entry from the ack window to its segment's record. Its seq must be higher than
 * that of every held entry. Returns the new location of the entry, or NULL if out of memory. */
struct mpq_entry *mpq_held_add(struct mpq_consumer *consumer, struct mpq_entry *entry);

/* Updates the counts after the state of a held entry has changed from `before`. */
void mpq_held_update(struct mpq_consumer *consumer, const struct mpq_entry *entry,
                     enum mpq_entry_state before);

struct mpq_entry *mpq_held_find(struct mpq_consumer *consumer, uint64_t seq);

/* Returns the unresolved entry with the lowest seq that is at least `seq`, whether it is held or in
 * the ack window, or NULL. If `active` is true, delayed entries are skipped. */
struct mpq_entry *mpq_entry_next(struct mpq_consumer *consumer, uint64_t seq, bool active);

/* Returns the lowest-ranked ready entry among those whose rank is at least `rank`, or NULL. Items
 * that have failed repeatedly have ranks above MPQ_SEQ_MAX (see fairness.h). The search may skip
 * them unless `rank` is also above MPQ_SEQ_MAX. */
struct mpq_entry *mpq_ready_from(struct mpq_consumer *consumer, uint64_t rank);

/* Makes all marks and their frames durable. The caller must not hold consumer->mutex. */
mpq_status mpq_held_sync(struct mpq_consumer *consumer, struct mpq_error *error);

/* Releases the mappings. The entries remain until mpq_held_free(). The caller of either function
 * must hold the mutex or the last reference to the consumer. */
void mpq_held_unmap(struct mpq_consumer *consumer);
void mpq_held_free(struct mpq_consumer *consumer);

#endif
