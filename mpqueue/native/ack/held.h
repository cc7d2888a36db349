/* held.h - Track held items: slow, delayed or failing items that are still unresolved after the
 * ack window has moved past them. Unless noted, the caller holds consumer->mutex. */
#ifndef MPQ_ACK_HELD_H
#define MPQ_ACK_HELD_H

#include "include/mpq.h"
#include "ack/entry.h"

/* How thoroughly a segment has been trimmed (see trim.c). Trimming frees the disk blocks of each
 * run of consecutive resolved frames. Normally only large runs are freed (LARGE). If the disk is
 * nearly full, small runs are freed too (ALL). */
enum mpq_holes { MPQ_HOLES_NONE, MPQ_HOLES_LARGE, MPQ_HOLES_ALL };

/* The consumer's in-memory record of one segment file that contains slow, delayed or retried items:
 * the file's mapping, and the entries of its held items. */
struct mpq_held_segment {
    uint64_t generation;
    /* A counted reference to the mapped file, or NULL if the file is missing or unusable. */
    struct mpq_segment *mapping;
    uint64_t first_seq; /* No entry of this segment has a lower seq. */
    struct mpq_entry *entries; /* in seq order; resolved ones remain until the segment is freed */
    uint32_t count, capacity;
    uint32_t items; /* the number of entries that are not resolved */
    uint32_t active; /* the number of entries that are neither resolved nor delayed */
    uint64_t *active_bits; /* one bit per entry, so that a search can skip the delayed entries */
    uint32_t words_capacity;
    uint64_t bytes; /* total stored size of the unresolved items in `entries` */
    /* The range of byte offsets in the file in which marks were written since the last sync. The
     * range is empty if dirty_to is 0. */
    uint64_t dirty_from, dirty_to;
    /* When the consumer marks an item as resolved in its frame, it writes a serial number into the
     * mark (see held.c). This is the highest such number in this segment. The file is kept until
     * both cursor slots have saved that number. */
    uint64_t last_mark_number;
    uint64_t freed_at; /* start of the `retain` period in ns since 1970, or 0 if not started */
    /* Once the disk blocks of the resolved items have been freed (see trim.c), this is the number
     * of bytes that still count toward max_segments. Until then, it is 0. */
    uint64_t trimmed_bytes;
    enum mpq_holes holes;
    bool touched; /* Pages of `mapping` may have been added to the resident set. */
};

struct mpq_held {
    struct mpq_held_segment *segments; /* in generation order */
    uint32_t count, capacity;
    uint64_t active; /* the number of held items that are not delayed, in all segments */
    uint64_t first_active; /* the lowest seq among the entries that `active` counts, or 0 */
    /* The number of held items that the previous consumer recorded but this one could not find.
     * They are counted here until their loss is reported. */
    uint64_t missing;
    bool file_missing; /* The items that `missing` counts were lost with a whole segment file. */
    /* Every frame in which the consumer has written a mark starts before this position. */
    uint64_t marks_end;
    /* The number of accesses to detached segments since their pages were last removed from the
     * process's resident set (see READS_MAX in held.c). */
    uint32_t reads;
    /* The number of detached segments, which stay on disk for unresolved items while newer ones are
     * freed. */
    uint32_t detached;
    bool disk_short; /* The disk is low on free space. See mpq_held_check_disk(). */
    /* True if so many items of a detached segment were resolved that the cursor writer thread can
     * free some or all of the segment's disk space. */
    bool emptied;
    bool unfreed; /* A detached segment still occupies disk space that should be freed. */
};

/* Estimates the bytes needed to copy the segment's remaining items to the end of the queue. Each
 * copy also stores the item's original ID, attempt count and due time. */
static inline uint64_t mpq_held_weight(const struct mpq_held_segment *segment)
{
    return segment->bytes + (uint64_t)segment->items * 64;
}

/* Returns true if a detached segment should be trimmed, that is, if the disk blocks of its resolved
 * items should be freed. That is so in two cases:
 * - Its held items fill at most half of it, and space is short. Space is short if the disk is
 *   nearly full or too many segments are detached.
 * - An earlier trim left blocks that should now be freed. For example, it skipped small runs of
 *   resolved frames, and the disk has since become nearly full.
 *
 * Returns false for a segment that is not detached, has no held items or has no mapping. */
bool mpq_held_needs_trim(const struct mpq_consumer *consumer,
                         const struct mpq_held_segment *segment);

/* Returns the element of consumer->held.segments for segment `generation`, or NULL if there is
 * none. The pointer is valid until a segment is added to or removed from consumer->held. */
struct mpq_held_segment *mpq_held_segment(struct mpq_consumer *consumer, uint64_t generation);

/* Like mpq_held_segment(), but adds the segment to consumer->held if necessary. Returns NULL on
 * error. A missing or unusable file is not an error, but the added segment then has no mapping.
 *
 * An added segment gets `seq` as its first_seq, which lookups use to find the segment that contains
 * an item. `seq` must therefore be higher than the seq of every item in earlier segments, and no
 * higher than that of any item in later segments. */
struct mpq_held_segment *mpq_held_segment_add(struct mpq_consumer *consumer, uint64_t generation,
                                              uint64_t seq, struct mpq_error *error);
void mpq_held_segment_remove(struct mpq_consumer *consumer, struct mpq_held_segment *segment);

/* Recounts the detached segments, and stores their total size in shared memory for producers. Also
 * updates held.unfreed, which is true if any of their disk space should be freed. */
void mpq_held_count_detached(struct mpq_consumer *consumer);

/* Updates held.disk_short, which tells the consumer to free disk space in the detached segments
 * (old files that are kept for a few unresolved items). The flag is true if there are such
 * segments, and the free disk space is less than their total size plus DISK_MARGIN further
 * segments. */
void mpq_held_check_disk(struct mpq_consumer *consumer);

/* Returns true if the disk would be nearly full after allocating more segment files. `segments` is
 * the number of those files, and may be 0. */
bool mpq_disk_is_short(struct mpq_queue *queue, uint64_t segments);

/* Returns the segment's mapping without adding a reference, or NULL if it has none. Periodically
 * removes the pages of the detached segments from the resident set, to keep it small. */
struct mpq_segment *mpq_held_mapping(struct mpq_consumer *consumer,
                                     struct mpq_held_segment *segment);

/* Records that the item header at `position` was modified, so that mpq_held_sync() flushes it. */
void mpq_held_dirty(struct mpq_consumer *consumer, struct mpq_held_segment *segment,
                    uint64_t position);

/* Stores `mark`, the encoded ack or retry state of an item, in the item's header at `position`,
 * without syncing it. mpq_held_segment_add() must have been called for the segment. Does nothing if
 * the file is missing or too short. */
void mpq_held_write(struct mpq_consumer *consumer, uint64_t position, uint64_t mark);

/* Records in the header at `position` that the item needs no further delivery. If the consumer dies
 * before its next commit, the next consumer undoes this write (see mpq_attempts_restore()). */
void mpq_held_write_resolved(struct mpq_consumer *consumer, uint64_t position);

/* Makes an unresolved item held, by moving its entry from the ack window to its segment's list.
 * Items must be added in sequence order, and must have entry->marked set. Returns the new address
 * of the entry, or NULL if out of memory. */
struct mpq_entry *mpq_held_add(struct mpq_consumer *consumer, struct mpq_entry *entry);

/* Updates the counters in consumer->held after one of its items has changed state, for example from
 * delayed to ready. `before` is the previous state. */
void mpq_held_update(struct mpq_consumer *consumer, const struct mpq_entry *entry,
                     enum mpq_entry_state before);

struct mpq_entry *mpq_held_find(struct mpq_consumer *consumer, uint64_t seq);

/* Among the unresolved items that the consumer has read, returns the entry of the first one whose
 * sequence number is at least `seq`, or NULL if there is none. If `active` is true, delayed items
 * are skipped. */
struct mpq_entry *mpq_entry_next(struct mpq_consumer *consumer, uint64_t seq, bool active);

/* Flushes the marks that the consumer has written, and the frames that contain them. The caller
 * must not hold consumer->mutex. */
mpq_status mpq_held_sync(struct mpq_consumer *consumer, struct mpq_error *error);

/* Releases the mappings of the segments in consumer->held, but keeps their entries. The caller
 * holds consumer->mutex or the last reference to the consumer. */
void mpq_held_unmap(struct mpq_consumer *consumer);
/* Like mpq_held_unmap(), but also frees the entries and the rest of consumer->held. */
void mpq_held_free(struct mpq_consumer *consumer);

#endif
