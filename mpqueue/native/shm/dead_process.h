/* dead_process.h - Detect that a member's process has died. */
#ifndef MPQ_SHM_DEAD_PROCESS_H
#define MPQ_SHM_DEAD_PROCESS_H

#include "include/mpq.h"

/* Returns true if the member has closed its handle or died, or if the incarnation was never
 * assigned. Returns false if the member is alive or its lock cannot be tested. A member that was
 * reported dead never becomes alive again.
 *
 * A member normally counts as dead once its process has called exec(). The exception is a member
 * that has a weak lock (see file_lock.c) and runs as another user. Its exec() cannot be detected,
 * so it can count as alive until its process exits. */
bool mpq_member_is_dead(struct mpq_queue *queue, uint64_t incarnation);

/* Returns the ID of a member's marker. A member with a weak lock creates a marker, which is a
 * memory mapping that other processes can see in /proc, to show that it still has the queue open
 * (see base/linux.h). */
uint64_t mpq_member_marker(const struct mpq_queue *queue, uint64_t incarnation);

/* Returns true if a member that has a weak lock and the given MPQ_ROLE_* still has the queue open
 * according to /proc, whether or not it still holds the lock. The control file does not have to be
 * mapped. */
bool mpq_weak_member_exists(struct mpq_queue *queue, uint32_t role);

/* Returns the member's process id, or -1 if it is unknown. */
int64_t mpq_member_pid(struct mpq_queue *queue, uint64_t incarnation);

/* Returns a phrase for messages that identifies the member's process, such as "process 123". The
 * phrase says so if the ID belongs to another PID namespace, such as a container's. If the member
 * is not in the member table, the phrase is "another process". */
struct mpq_process_name {
    char text[64];
};
struct mpq_process_name mpq_member_name(struct mpq_queue *queue, uint64_t incarnation);

/* Returns true if the member appears to belong to this process. Use it only for messages. */
bool mpq_member_is_local(struct mpq_queue *queue, uint64_t incarnation);

#endif
