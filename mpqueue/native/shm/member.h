/* member.h - Membership of processes: joining, leaving and fork handling. */
#ifndef MPQ_SHM_MEMBER_H
#define MPQ_SHM_MEMBER_H

#include "include/mpq.h"

/* Makes the handle a member of the queue: assigns it an incarnation and takes the file lock that
 * shows it is alive. The caller holds the open lock. */
mpq_status mpq_join(struct mpq_queue *queue, struct mpq_error *error);
void mpq_leave(struct mpq_queue *queue);

/* Empties the member table. The caller has exclusive access, so all entries are stale. */
void mpq_members_clear(struct mpq_queue *queue);

/* These functions maintain each member's unsynced_bytes statistic. A flush calls
 * mpq_members_snapshot_bytes before it reads the tail, and mpq_members_flushed after it
 * succeeds. */
void mpq_members_snapshot_bytes(struct mpq_queue *queue);
void mpq_members_flushed(struct mpq_queue *queue);

/* Sums the `full` and `dropped_items` counters of current and former members, so that the totals
 * can be saved in the cursor file. */
void mpq_members_sum(struct mpq_queue *queue, uint64_t *full, uint64_t *dropped);

/* Registers a call in progress, so that mpq_close waits for it. In a forked child, first joins the
 * queue. Fails if that join fails, the handle is closed or the control file was truncated. After
 * success, the caller must call mpq_exit. */
mpq_status mpq_enter(struct mpq_queue *queue, const struct mpq_call *call, struct mpq_error *error);

/* Like mpq_enter, but also succeeds if the control file was truncated, so that resources can be
 * released. */
mpq_status mpq_enter_for_close(struct mpq_queue *queue, const struct mpq_call *call,
                               struct mpq_error *error);

/* A handle that was inherited through fork() joins the queue on its first use. mpq_close calls this
 * function to prevent any further attempts to join, and to wait for those in progress. A handle
 * that has already joined stays a member until mpq_leave is called. */
void mpq_stop_joins(struct mpq_queue *queue);

/* Runs the call->check callback during a wait, and returns MPQ_INTERRUPTED if the callback asks to
 * stop. The callback may run a signal handler that forks. In the child, this function then joins
 * the queue as a new member, so that the interrupted call can continue. */
mpq_status mpq_call_check(struct mpq_queue *queue, const struct mpq_call *call,
                          struct mpq_error *error);
void mpq_exit(struct mpq_queue *queue);

/* Records the process's root directory, so that mpq_detect_replacement() can recognize a later
 * chroot(). Called when the queue is opened. */
void mpq_remember_root(struct mpq_queue *queue);
/* Returns true, and makes later puts fail, if queue->path leads to another queue. Returns false if
 * the path is missing or inaccessible, or if the process has changed its root directory with
 * chroot() since the queue was opened. */
bool mpq_detect_replacement(struct mpq_queue *queue);
mpq_status mpq_fail_replaced(struct mpq_queue *queue, struct mpq_error *error);

#endif
