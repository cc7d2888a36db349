/* rebuild_control.h - State and functions shared by the steps of a rebuild.
 *
 * 1. rebuild_control.c loads the cursor.
 * 2. count_held.c, scan_frames.c and count_end.c account for the unresolved items.
 * 3. write_files.c makes the result durable. It calls restore_dedup.c for the deduplication keys,
 *    and shorten_segment.c to free the unused end of the last segment.
 *
 * In all steps, the argument `found` lists the generations of the segment files in the queue's
 * directory, in ascending order. */
#ifndef MPQ_RECOVERY_REBUILD_CONTROL_H
#define MPQ_RECOVERY_REBUILD_CONTROL_H

#include "include/mpq.h"
#include "log/generations.h"
#include "ack/inflight.h"
#include "recovery/loss_bounds.h"

struct mpq_rebuild_options {
    /* Verify every body and resolve corrupt items as lost, instead of leaving them to the
     * consumer. */
    bool repair;
    bool dry_run;
    /* Set if a flush has failed. The kernel may have flagged the unwritten pages as clean, so the
     * rebuild must write them again. */
    bool poisoned;
};

struct mpq_rebuild_state {
    struct mpq_queue *queue;
    const struct mpq_rebuild_options *options;
    struct mpq_repair_report *report;
    struct mpq_rebuild_intent resumed; /* the intent record of an interrupted rebuild, or zeros */
    /* Set during the second scan, which discards the torn or lost items that the first scan counted
     * (see interrupted_rebuild.c). */
    bool discarding;
    /* A copy of this structure from before the first scan, or NULL. The second scan restarts from
     * the copy. */
    struct mpq_rebuild_state *initial;
    uint8_t *slots[2]; /* the two cursor slots, newest valid one first */
    int valid; /* number of valid cursor slots: 0, 1 or 2 */
    int newest_index;
    int cursor_fd;
    /* The disk space needed to recreate a missing or short cursor file. It is computed only if the
     * disk is full, and is otherwise 0. */
    uint64_t cursor_missing_bytes;
    uint64_t window_start, window_position, durable;
    /* The seq that follows the last frame that a repair has kept. For example, if a repair keeps
     * item 7 and discards the corrupt items 8 and 9, kept_end is 8 while `next` is 10. The repair
     * records kept_end as the end of the log. If it recorded `next`, the consumer would find items
     * 8 and 9 missing and count them as lost a second time. */
    uint64_t kept_end;
    uint64_t next; /* the sequence number that the scan expects in the next frame */
    uint64_t last_epoch; /* the queue's epoch before this rebuild */
    uint64_t last; /* generation of the segment that contains the last item found, or 0 */
    uint64_t end; /* offset just past the last frame in segment `last` */
    uint64_t scanned; /* position after the last scanned frame or padding */
    uint64_t unresolved, unresolved_bytes;
    uint64_t delayed_end; /* All delayed items are stored before this position. */
    uint64_t held_items, first_held, committed_mark_number; /* see struct mpq_consumer_record */
    /* The old segments that the rebuild must keep: those with held items, those with corrupt data
     * (which may have contained held items), those with deduplication keys that could not be
     * saved, and those that the `retain` option keeps. */
    struct mpq_generations held;
    struct mpq_generations keyed; /* the segments in which deduplication keys were found */
    struct mpq_lost_key *lost_keys; /* the keys of the corrupt items that a repair has removed */
    uint32_t lost_key_count, lost_key_capacity;
    uint64_t torn, lost, lost_bytes, lost_segments;
    /* The number of unresolved sequence numbers that the scan has accounted for so far, either by
     * finding their frames or by counting them as missing. */
    uint64_t accounted;
    /* How many of the numbers in `accounted` may never have belonged to an item. Every rebuild
     * skips a range of sequence numbers, which can look like missing items. A series of missing
     * numbers that is longer than the ack window may be such a range. Of a series of N such
     * numbers, one counts as a certain loss, and the other N - 1 are added to this field (see
     * ack/corruption.c). */
    uint64_t uncertain;
    /* The number of items that are missing after the last frame. The consumer reports them as
     * lost. */
    uint64_t missing_end;
    /* The newest segment is missing or invalid, and it is unknown whether it contained items. */
    bool end_unknown;
    /* Unresolved items are missing before the first frame that the scan found. */
    bool missing_head;
    bool any_file; /* A segment at or above the window start has a valid header. */
    /* Set if this is the first open of a backup. Such a rebuild is not counted in the queue's total
     * of recoveries. */
    bool restored;
    /* Set if this rebuild upgrades an older format. Such a rebuild is not counted in the queue's
     * total of recoveries. */
    bool upgraded;
    bool has_old_attempts; /* Attempt counts were loaded from files of format version 1. */
    bool keys_unsaved; /* The `keys` file is lost, and the disk has no space for a new one. */
    struct mpq_error map_error; /* an error that is saved for mpq_rebuild_check() to report */
    struct mpq_loss_bounds bounds; /* item totals read from the previous control file */
    uint64_t batch[MPQ_BATCH_MAX]; /* offsets of the frames of a partly scanned batch */
    bool batch_ready[MPQ_BATCH_MAX]; /* whether each frame in `batch` had been published */
    uint64_t batch_end; /* offset just past the last frame in `batch` */
    /* Partly written bytes of the current segment that still have to be saved in corrupt/. */
    uint64_t torn_from, torn_to;
    uint32_t batch_count;
    /* The sequence number with which a partly scanned batch should continue, or 0 if the scan is
     * not inside a batch. */
    uint64_t batch_seq;
    /* Set if the producer is known to have finished writing the batch that is being scanned, for
     * example because one of its items was already resolved. */
    bool batch_complete;
};

/* Remembers the deduplication key of the corrupt item `seq`, so that mpq_rebuild_dedup() releases
 * the key later. The item is stored within the bytes [offset, end) of the segment. If memory runs
 * out, returns false, and mpq_rebuild_check() reports the error. */
bool mpq_rebuild_lose_key(struct mpq_rebuild_state *r, const struct mpq_segment *segment,
                          uint64_t offset, uint64_t end, uint64_t seq);

/* Rebuilds the deduplication table from the `keys` file and the frames. */
mpq_status mpq_rebuild_dedup(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                             uint64_t next_seq, struct mpq_error *error);

/* Rewrites the `keys` file from the rebuilt deduplication table.
 *
 * If the disk has no space for that, the segments that contain keys are added to r->held, so that
 * the rebuild does not delete them. The function then normally returns MPQ_NO_SPACE. However, if
 * the control file is being built in memory and the old `keys` file is missing or incomplete, it
 * sets r->keys_unsaved and returns MPQ_OK. */
mpq_status mpq_rebuild_save_keys(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                                 struct mpq_error *error);

mpq_status mpq_rebuild(struct mpq_queue *queue, struct mpq_meta_slot *meta, const char *boot_id,
                       const struct mpq_rebuild_options *options, struct mpq_repair_report *report,
                       struct mpq_error *error);

/* Returns a new reference to the mapping of a segment, or NULL. Sets *status and *error only if the
 * failure has a cause other than a missing or corrupt file. */
struct mpq_segment *mpq_rebuild_map(struct mpq_rebuild_state *r, uint64_t generation,
                                    mpq_status *status, struct mpq_error *error);

/* Returns a borrowed reference to the mapping of a segment, or NULL if the segment cannot be
 * mapped. The reference is valid only until another segment is mapped. An error that may be
 * transient is saved for mpq_rebuild_check() to report. */
struct mpq_segment *mpq_rebuild_borrow(struct mpq_rebuild_state *r, uint64_t generation);

/* Returns the error that is saved in r->map_error, or MPQ_OK if there is none. Call this before
 * treating a segment as missing, because mpq_rebuild_borrow() also returns NULL after an error that
 * may be transient, such as running out of memory. Other steps save their errors in r->map_error
 * too. */
mpq_status mpq_rebuild_check(const struct mpq_rebuild_state *r, struct mpq_error *error);

/* Turns the byte range [from, to) into padding by writing one frame header at `from`. Does nothing
 * if mpq_rebuild_may_write() is false, or if the range is too small for a header. */
void mpq_rebuild_pad(struct mpq_rebuild_state *r, struct mpq_segment *segment, uint64_t from,
                     uint64_t to);

/* Saves the segment's bytes [from, to) in corrupt/ and increments r->report->quarantined. A dry run
 * only increments that counter. The function does nothing if an earlier scan has already saved the
 * bytes, which is assumed in two cases:
 * - This is the rebuild's second scan (see interrupted_rebuild.c).
 * - This rebuild is not a repair, and it resumes an interrupted rebuild that found torn items. */
void mpq_rebuild_quarantine(struct mpq_rebuild_state *r, struct mpq_segment *segment, uint64_t from,
                            uint64_t to);

/* Counts the held items, which are the unresolved items below the window start, and lists their
 * segments in r->held. The list also includes segments with corrupt data, which may have contained
 * held items. A repair also removes the held items that are corrupt, and counts them as lost. */
mpq_status mpq_rebuild_held(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                            struct mpq_error *error);

/* Counts the items missing at the end of the log: those that the queue accepted, but that were
 * neither resolved nor seen by the scan (see loss_bounds.c). If segment files are gone and the
 * number of items in them is unknown, counts one item or sets r->end_unknown. */
void mpq_rebuild_count_end(struct mpq_rebuild_state *r, const struct mpq_meta_slot *meta);

/* Counts the held items, then classifies every item from the window start on as intact, torn or
 * lost. Below the durable watermark, only a repair verifies the bodies of published items. */
mpq_status mpq_rebuild_scan(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                            const struct mpq_meta_slot *meta, struct mpq_error *error);

/* Calls mpq_rebuild_scan(), and saves the intent record in meta before any item is discarded. */
mpq_status mpq_rebuild_scan_with_intent(struct mpq_rebuild_state *r,
                                        const struct mpq_generations *found,
                                        struct mpq_meta_slot *meta, struct mpq_error *error);

/* Frees the unused end of the last segment, which must already be padded and synced. The function
 * does so only if the unresolved items span several segments and at least half of the last one is
 * unused. A failure to shorten the segment is ignored. An error is returned only if the directory
 * cannot be synced. */
mpq_status mpq_rebuild_shorten(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                               struct mpq_error *error);

/* Returns true if item `seq` was resolved before this rebuild. Do not use this for a held item. A
 * held item is below the window start, so it would be reported as resolved. */
static inline bool mpq_rebuild_is_resolved(const struct mpq_rebuild_state *r, uint64_t seq)
{
    return seq < r->window_start || mpq_is_acked(r->queue, seq);
}

/* Returns true if the scan may modify the segments. The result is always false in a dry run. During
 * the first of a rebuild's two scans, it becomes false as soon as an item to discard is found,
 * because the intent record must be saved before any item is discarded (see
 * interrupted_rebuild.c). */
static inline bool mpq_rebuild_may_write(const struct mpq_rebuild_state *r)
{
    return !r->options->dry_run && (r->discarding || r->torn + r->lost + r->lost_bytes == 0);
}

/* Returns how many accepted items this rebuild can account for: those that were resolved before the
 * rebuild, plus those that the scan has found or counted as missing. Torn items and gaps (failed
 * puts) are not included. */
static inline uint64_t mpq_rebuild_items_counted(const struct mpq_rebuild_state *r)
{
    const struct mpq_cursor_slot *head = (const void *)r->slots[0];
    return head->totals.resolved_items + r->lost + r->unresolved - r->report->gaps;
}

/* Clears the intent record in the meta file, but keeps the record in *meta in case the rebuild has
 * to be repeated because the disk is full. */
mpq_status mpq_rebuild_clear_intent(struct mpq_rebuild_state *r, struct mpq_meta_slot *meta,
                                    struct mpq_error *error);

/* If the newest cursor slot has format 1, loads the items' attempt counts into the attempts table.
 * If the previous control file is valid for this boot, also copies its acks into the in-memory
 * slot. */
mpq_status mpq_rebuild_load_format_1(struct mpq_rebuild_state *r, const char *boot_id,
                                     struct mpq_error *error);

/* When upgrading from format version 1, durably stores each item's attempt count in its header. */
mpq_status mpq_rebuild_upgrade(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                               struct mpq_error *error);

/* Syncs the segments, writes meta, rebuilds the deduplication table, writes the cursor and `keys`
 * files, and removes unneeded segment files. Then installs the new control file. */
mpq_status mpq_rebuild_commit(struct mpq_rebuild_state *r, struct mpq_meta_slot *meta,
                              const struct mpq_generations *found, struct mpq_error *error);

/* Completes the report of a dry run with the files that mpq_rebuild_commit() would quarantine. */
mpq_status mpq_rebuild_preview(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                               struct mpq_error *error);

#endif
