/* member.h - Membership of processes: joining, leaving, liveness and fork handling. */
#ifndef MPQ_SHM_MEMBER_H
#define MPQ_SHM_MEMBER_H

#include "include/mpq.h"

/* True only with the kernel's word for it: monotone. */
bool mpq_member_is_dead(struct mpq_queue *queue, uint64_t incarnation);

/* Takes an incarnation; the gate is held. */
mpq_status mpq_join(struct mpq_queue *queue, struct mpq_error *error);
void mpq_leave(struct mpq_queue *queue);

/* In a forked child: joins anew (takes the gate). */
mpq_status mpq_rejoin(struct mpq_queue *queue, const struct mpq_call *call,
                      struct mpq_error *error);

/* The range is held: every entry is of the dead. */
void mpq_members_clear(struct mpq_queue *queue);

/* What members had published before a flush took its snapshot, and that it is done: for
 * unsynced_bytes. */
void mpq_members_snapshot_bytes(struct mpq_queue *queue);
void mpq_members_flushed(struct mpq_queue *queue);

/* Counters of members of now and before that the cursor keeps. */
void mpq_members_sum(struct mpq_queue *queue, uint64_t *full, uint64_t *dropped);

/* -1 when unknown */
int64_t mpq_member_pid(struct mpq_queue *queue, uint64_t incarnation);

/* Entry of a blocking call: rejoins after a fork, refuses a closed handle, counts it in. */
mpq_status mpq_enter(struct mpq_queue *queue, const struct mpq_call *call, struct mpq_error *error);

/* ... also when control was taken away: for what must be given back all the same. */
mpq_status mpq_enter_for_close(struct mpq_queue *queue, const struct mpq_call *call,
                               struct mpq_error *error);

/* Runs call->check, in a wait. A signal handler may fork there: the child goes on with the call as
 * a process of its own. */
mpq_status mpq_call_check(struct mpq_queue *queue, const struct mpq_call *call,
                          struct mpq_error *error);
void mpq_exit(struct mpq_queue *queue);

#endif
