/* loss_bounds.h - Bounds on lost items, read from the previous control file. */
#ifndef MPQ_RECOVERY_LOSS_BOUNDS_H
#define MPQ_RECOVERY_LOSS_BOUNDS_H

#include "include/mpq.h"
#include "log/generations.h"

/* What a rebuild can still learn from the previous control file, which is outdated or partly
 * corrupt. The rebuild uses these values to count the items that are missing from the segments. */
struct mpq_loss_bounds {
    uint64_t accepted; /* a lower bound on the number of items ever put, or 0 if unknown */
    uint64_t position; /* A power cut cannot have torn the data before this position. */
    /* The window start according to the previous control file, and its position in the log. Only
     * mpq_loss_bounds_load_acks() sets these two fields. If they are 0, the rebuild uses the values
     * from the cursor file. */
    uint64_t window_start, window_position;
    /* From the previous control file's consumer record. Valid only if window_start is not 0. */
    uint64_t held_items, committed_mark_number;
    uint64_t resolved;
    bool resolved_known;
    bool same_boot; /* The control file was written since the last boot, so it records every put. */
    /* The accepted items from the window start on have sequence numbers in [first_seq, end_seq).
     * The last rebuild skipped the numbers in [skipped_from, skipped_to). */
    uint64_t first_seq, end_seq, skipped_from, skipped_to;
};

/* Estimates how many accepted items have a sequence number that is at least `next` and at least the
 * window start. `window` is the size of the ack window, in items.
 *
 * The estimate counts sequence numbers. Every rebuild skips a range of numbers, but only the range
 * that the last rebuild skipped is known. The numbers are therefore counted in two parts:
 * - Each number after the skipped range counts as one item.
 * - If at most `window` numbers come before the skipped range, each of them also counts as one
 *   item. If there are more, they may include a range that an older rebuild skipped, so together
 *   they count as a single item.
 *
 * The result never exceeds the number of items that were accepted but not resolved. */
uint64_t mpq_loss_bounds_items_from(const struct mpq_loss_bounds *bounds, uint64_t next,
                                    uint64_t window);

mpq_status mpq_loss_bounds_read(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                                const char *boot_id, struct mpq_loss_bounds *bounds,
                                struct mpq_error *error);

/* Loads the acks from the previous control file into the ack window, if that file was written since
 * the last boot. Only a dry run of a repair needs this function, because a real repair saves those
 * acks in the cursor file before it rebuilds. */
mpq_status mpq_loss_bounds_load_acks(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                                     const char *boot_id, struct mpq_loss_bounds *bounds,
                                     struct mpq_error *error);

/* Quarantines leftover segments and removes them from `found`. A dry run only updates `found`.
 *
 * If a queue is restored by writing an earlier copy over its directory, the segment files that the
 * copy lacks are left over. A rebuild must not take items or deduplication keys from leftover
 * segments, or count the sequence numbers between them and the restored tail as lost.
 *
 * Only a segment with a valid roll record can count as leftover. The other conditions depend on the
 * kind of copy:
 * - For an mpqueue backup, the segment's generation is at or above generation_high_water, or its
 *   header lacks the UUID that the backup wrote into each segment that it copied.
 * - For any other copy, such as one made with cp, the segment lies beyond the restored tail and
 *   belongs to another epoch. */
mpq_status mpq_quarantine_abandoned(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                                    struct mpq_generations *found, bool dry_run,
                                    struct mpq_error *error);

#endif
