/* rebuild.h - State shared by the steps of a rebuild: load (rebuild.c), scan (rebuild_scan.c,
 * rebuild_dedup.c) and commit (rebuild_commit.c). */
#ifndef MPQ_RECOVERY_REBUILD_H
#define MPQ_RECOVERY_REBUILD_H

#include "include/mpq.h"
#include "recovery/generations.h"
#include "recovery/loss_bounds.h"

/* From meta, cursor and segments; repair: every body is looked at, damage is settled. */
struct mpq_rebuild_options {
    bool repair;
    bool dry_run;
    bool poisoned; /* what the page cache shows is not believed: written again */
};

struct mpq_rebuild_state {
    struct mpq_queue *queue;
    const struct mpq_rebuild_options *options;
    struct mpq_repair_report *report;
    uint8_t *slots[2]; /* newest valid first */
    int valid; /* how many are */
    int newest_index;
    int cursor_fd;
    uint64_t floor, floor_position, durable;
    uint64_t next; /* seq expected next */
    uint64_t epoch; /* of the last segment that was walked */
    uint64_t last; /* generation with the last frame; 0 = none */
    uint64_t end; /* offset behind its last frame */
    uint64_t scanned; /* position behind the last frame or padding that was walked */
    uint64_t unsettled, unsettled_bytes, scheduled;
    uint64_t torn, lost, lost_bytes, lost_segments;
    uint64_t accounted; /* unsettled items and gaps that were found or are known to be missing */
    uint64_t missing_end; /* ... behind the last frame: left to the consumer */
    bool missing_head; /* files are missing before the first frame */
    bool any_file; /* a segment at or above the floor has its header */
    bool restored; /* it is a backup that nobody has opened before: no recovery */
    struct mpq_loss_bounds bounds; /* from the control before this one */
    uint64_t batch[MPQ_BATCH_MAX]; /* offsets of an unfinished batch */
    bool batch_ready[MPQ_BATCH_MAX]; /* which of those frames had been published */
    uint64_t batch_end; /* offset after the last of them */
    uint64_t torn_from, torn_to; /* bytes of the current segment that await quarantine */
    uint32_t batch_count;
    uint64_t batch_seq; /* its next seq, 0 = none is open */
    bool batch_complete; /* it was seen whole before */
};

/* From the file and the frames; then a new file. */
mpq_status mpq_rebuild_dedup(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                             struct mpq_error *error);

mpq_status mpq_rebuild(struct mpq_queue *queue, struct mpq_meta_slot *meta, const char *boot_id,
                       const struct mpq_rebuild_options *how, struct mpq_repair_report *report,
                       struct mpq_error *error);

struct mpq_segment *mpq_rebuild_map(struct mpq_rebuild_state *r, uint64_t generation,
                                    mpq_status *status, struct mpq_error *error);

/* A stretch that holds nothing any more becomes padding; nothing in a dry run. */
void mpq_rebuild_pad(struct mpq_rebuild_state *r, struct mpq_segment *segment, uint64_t from,
                     uint64_t to);

/* Everything from the floor on: what holds, what was torn, what is missing. */
mpq_status mpq_rebuild_scan(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                            const struct mpq_meta_slot *meta, struct mpq_error *error);

/* Segments, meta and cursor on the disk, then the new control under its name. */
mpq_status mpq_rebuild_commit(struct mpq_rebuild_state *r, struct mpq_meta_slot *meta,
                              const struct mpq_generations *found, struct mpq_error *error);

#endif
