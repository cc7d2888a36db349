/* stats.h - The results of mpq_stats_get() and mpq_members(). */
#ifndef MPQ_INCLUDE_STATS_H
#define MPQ_INCLUDE_STATS_H

#include <stdint.h>

#include "include/layout.h"

struct mpq_stats { /* the fields are not read atomically as a group */
    uint64_t enqueued_items, enqueued_bytes; /* lifetime totals of claimed frames */
    uint64_t delivered_items, redelivered_items, acked_items, nacked_items;
    uint64_t expired_leases;
    uint64_t dead_items, moved_items; /* acked items that moved to dead/ or to the tail */
    uint64_t gap_items, skipped_items, lost_items, lost_bytes, torn_items, dropped_items;
    uint64_t lost_segments;
    uint64_t duplicate_items; /* puts skipped by deduplication */
    /* The number of keys in the deduplication window, and the number of corrupt key records that
     * the last recovery found. */
    uint64_t keys_remembered, keys_corrupt;
    uint64_t resolved_items, resolved_bytes;
    uint64_t depth; /* enqueued_items - resolved_items */
    uint64_t backlog_bytes;
    uint64_t ready_items, reserved_items, reserved_bytes, delayed_items;
    uint64_t unsynced_items, unsynced_bytes;
    uint64_t floor; /* the lowest seq that is not resolved */
    uint64_t next_seq, read_seq, epoch;
    uint64_t floor_lag_items; /* next_seq - floor */
    /* The time since the first unresolved item became ready, or 0. Delayed items are ignored. */
    uint64_t oldest_age_ns;
    uint64_t segments, kept_segments, disk_bytes, capacity_bytes, free_bytes;
    uint64_t allocated_free_bytes; /* unused space in the last segment and the prepared one */
    uint64_t oldest_generation, tail_generation;
    uint64_t segments_made, segments_reused, segments_removed, unreclaimed;
    uint64_t flushes, flush_ns, flush_histogram[MPQ_HISTOGRAM];
    uint64_t full, waits, lock_waits, lock_wait_max_ns, takeovers;
    uint64_t cursor_writes, loss_events, corrupt_saved, corrupt_skipped;
    /* The number of entries in the member table, and how many of them belong to handles that are
     * still open. Handles that do not fit in the table are not counted. */
    uint64_t members, members_alive;
    uint64_t consumer_pid; /* 0 if there is no consumer or it is not in the member table */
    uint64_t blocked_on_claim_pid; /* the process whose unpublished frame the consumer waits for */
    uint64_t unfinished_items; /* items that get() acked, awaiting task_done(); 0 if no consumer */
    uint64_t recoveries, recovered_at_most;
    uint32_t sealed, poison_errno, poison_stage, weak, fault, durability;
    uint32_t consumer_attached; /* set if there is a consumer, even one not in the member table */
    uint32_t consumer_is_other; /* set if the queue's consumer belongs to another handle */
    uint32_t delays_unknown; /* if nonzero, ignore ready_items, delayed_items, oldest_age_ns */
};

struct mpq_member_info {
    uint64_t incarnation, pid, pid_namespace, start_time, joined_at;
    uint64_t enqueued_items, enqueued_bytes, full, dropped_items;
    uint64_t unsynced_bytes; /* upper bound on this member's bytes that are not yet durable */
    uint64_t waits, lock_waits, lock_wait_max_ns, flushes, flush_ns;
    uint32_t role, alive, weak;
    char command[16];
};

#endif
