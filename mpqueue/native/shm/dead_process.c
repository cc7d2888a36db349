/* dead_process.c - Detect that a member's process has died.
 *
 * A member is an open handle (see member.c). Each member holds a file lock that the kernel releases
 * when the member's process dies. Until that file lock is released, no other process may take over
 * the header lock from the member or cancel the member's unfinished put.
 *
 * I1. A member whose file lock is released has closed or died, and will not write to shared memory
 *     again. The exception is a member with a weak lock, which an accidental close() can release.
 *     Such a member counts as dead only after a check in /proc (see weak_but_alive()).
 * I2. A member never acquires another member's lock, but only tests whether it is held. The one
 *     exception is a process that needs exclusive access. It tries to lock the bytes of all members
 *     at once, which succeeds only if no member holds its lock.
 * I3. A member is assumed to be alive if its lock cannot be tested, or if the check in /proc fails
 *     with an inconclusive error such as EMFILE. */
#include "shm/dead_process.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>

#include "base/error.h"
#include "base/linux.h"
#include "shm/handle.h"

static struct mpq_member *member_find(const struct mpq_queue *queue, uint64_t incarnation)
{
    for (uint32_t i = 0; i < queue->initial_options.max_members; i++)
        if (mpq_load(queue->members[i].incarnation) == incarnation)
            return &queue->members[i];
    return nullptr;
}

int64_t mpq_member_pid(struct mpq_queue *queue, uint64_t incarnation)
{
    struct mpq_member *member = member_find(queue, incarnation);
    return member == nullptr ? -1 : (int64_t)mpq_load(member->pid);
}

struct mpq_process_name mpq_member_name(struct mpq_queue *queue, uint64_t incarnation)
{
    struct mpq_process_name name = {"another process"};
    /* A member is not listed while it opens or closes, or if the member table is full. */
    const struct mpq_member *member = incarnation == 0 ? nullptr : member_find(queue, incarnation);
    if (member == nullptr)
        return name;
    const uint64_t theirs = mpq_load(member->pid_namespace);
    const uint64_t ours = mpq_load(queue->member->pid_namespace);
    const bool foreign = theirs != 0 && ours != 0 && theirs != ours;
    snprintf(name.text, sizeof name.text, "process %llu%s",
             (unsigned long long)mpq_load(member->pid), foreign ? " of another PID namespace" : "");
    return name;
}

bool mpq_member_is_local(struct mpq_queue *queue, uint64_t incarnation)
{
    struct mpq_member *member = member_find(queue, incarnation);
    struct mpq_member *own = member_find(queue, queue->incarnation);
    return member != nullptr && own != nullptr && mpq_load(member->pid) == mpq_load(own->pid) &&
           mpq_load(member->pid_namespace) == mpq_load(own->pid_namespace);
}

uint64_t mpq_member_marker(const struct mpq_queue *queue, uint64_t incarnation)
{
    const uint64_t file[] = {queue->meta_device, queue->meta_inode};
    return mpq_xxh64(file, sizeof file, incarnation);
}

static int has_marker(struct mpq_queue *queue, const struct mpq_member *member)
{
    return mpq_process_has_marker(queue->io, mpq_load(member->pid),
                                  mpq_member_marker(queue, mpq_load(member->incarnation)));
}

enum process_status { PROCESS_GONE, PROCESS_RUNNING, PROCESS_UNKNOWN };

/* Looks up the member's process in /proc. The result is PROCESS_UNKNOWN after an inconclusive error
 * (I3). A process in another PID namespace cannot be looked up, so it counts as gone. */
static enum process_status find_process(struct mpq_queue *queue, const struct mpq_member *member)
{
    const uint64_t pid_namespace = mpq_process_pid_namespace(queue->io);
    if (mpq_load(member->pid_namespace) != pid_namespace)
        return pid_namespace == 0 && mpq_errno_is_inconclusive(errno) ? PROCESS_UNKNOWN
                                                                      : PROCESS_GONE;
    char state = 'X';
    /* mpq_process_start_time() returns 0 on failure, but does not set errno if the process's stat
     * file is empty or malformed. Preset errno so that the process then counts as gone. */
    errno = ENOENT;
    uint64_t started = mpq_process_start_time(queue->io, mpq_load(member->pid), &state);
    if (started == 0)
        return mpq_errno_is_inconclusive(errno) ? PROCESS_UNKNOWN : PROCESS_GONE;
    const bool running = started == mpq_load(member->start_time) && state != 'Z' && state != 'X';
    return running ? PROCESS_RUNNING : PROCESS_GONE;
}

/* Returns true if the control file `fd` was created for this meta file during the current boot. A
 * file that was copied from another queue lists the members of that queue instead. */
static bool control_is_current(struct mpq_queue *queue, int fd)
{
    mpq_io *io = queue->io;
    uint64_t meta[2];
    char stored[40], boot_id[40];
    return mpq_io_read(io, fd, meta, sizeof meta, offsetof(struct mpq_control, meta_inode)) == 0 &&
           meta[0] == queue->meta_inode && meta[1] == queue->meta_device &&
           mpq_io_read(io, fd, stored, sizeof stored, offsetof(struct mpq_control, boot_id)) == 0 &&
           io->boot_id(io, boot_id) == 0 && strncmp(stored, boot_id, sizeof stored) == 0;
}

/* Returns true if a member that is listed in the control file `fd` still has this queue open. Being
 * listed is not enough, because the file may be stale or corrupt. The function therefore looks in
 * /proc for the member's marker, a memory mapping that exists only while the member has the queue
 * open (see base/linux.h).
 *
 * The kernel hides the marker of another user's process, and of a process that has called setuid().
 * Such a member is assumed to have the queue open if control_is_current() is true and the member's
 * process may still be running. */
static bool listed_member_is_open(struct mpq_queue *queue, int fd, const struct mpq_member *member)
{
    const int marker = has_marker(queue, member);
    if (marker < 0 && errno == EACCES)
        return control_is_current(queue, fd) && find_process(queue, member) != PROCESS_GONE;
    return marker == 1;
}

bool mpq_weak_member_exists(struct mpq_queue *queue, uint32_t role)
{
    mpq_io *io = queue->io;
    const int fd = io->open(io, mpq_dir_fd(queue), "control", O_RDONLY, 0);
    if (fd < 0)
        return false;
    uint64_t table;
    struct mpq_member member;
    bool found = false;
    const uint64_t field = offsetof(struct mpq_control, members_offset);
    if (mpq_io_read(io, fd, &table, sizeof table, field) == 0)
        for (uint32_t i = 0; !found && i < queue->initial_options.max_members; i++) {
            if (mpq_io_read(io, fd, &member, sizeof member, table + i * sizeof member) != 0 ||
                mpq_load(member.incarnation) == 0)
                break;
            found = mpq_load(member.weak) != 0 && (mpq_load(member.role) & role) != 0 &&
                    listed_member_is_open(queue, fd, &member);
        }
    io->close(io, fd);
    return found;
}

/* A weak lock is a file lock that a stray close() can release (see file_lock.c), so its absence
 * does not prove that the member has died. Returns true if the member uses a weak lock and,
 * according to /proc, its process may still have the queue open. */
static bool weak_but_alive(struct mpq_queue *queue, uint64_t incarnation)
{
    struct mpq_member *member = member_find(queue, incarnation);
    if (member == nullptr || mpq_load(member->weak) == 0)
        return false;
    const enum process_status status = find_process(queue, member);
    /* A process that has called exec() keeps its PID and start time, but no longer has the queue
     * open. Detect that by the absence of its marker, a mapping that exec() removes. */
    return status == PROCESS_UNKNOWN ||
           (status == PROCESS_RUNNING && has_marker(queue, member) != 0);
}

bool mpq_member_is_dead(struct mpq_queue *queue, uint64_t incarnation)
{
    mpq_io *io = queue->io;
    if (incarnation == queue->incarnation)
        return false; /* The member is the caller's own handle. */
    if (incarnation == 0 || incarnation > MPQ_INCARNATION_MAX ||
        incarnation > mpq_load(queue->control->next_incarnation))
        return true; /* No member ever had this incarnation, so it was read from corrupt data. */
    if (io->locked(io, mpq_meta_fd(queue), MPQ_BYTE_MEMBERS + incarnation) != 0)
        return false;
    if (weak_but_alive(queue, incarnation))
        return false;
    atomic_thread_fence(memory_order_seq_cst);
    return true;
}
