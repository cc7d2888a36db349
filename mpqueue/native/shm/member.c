/* member.c - Join and leave a queue, and join it again after a fork.
 *
 * A member is an open handle in some process, identified by an incarnation number. It holds a write
 * lock on byte MPQ_BYTE_MEMBERS + incarnation of meta (see file_lock.c).
 *
 * I1. Incarnations are never reused.
 * I2. A member adds to its enqueued_bytes counter only after it has published the frames. */
#include "shm/member.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <stdio.h>
#include <unistd.h>

#include "base/descriptor.h"
#include "base/error.h"
#include "base/linux.h"
#include "shm/control.h"
#include "shm/dead_process.h"
#include "shm/file_lock.h"
#include "shm/handle.h"
#include "shm/meta.h"
#include "shm/semaphore.h"
#include "shm/sigbus.h"
#include "shm/wait.h"

#define COUNTERS                                                                                   \
    X(enqueued_items)                                                                              \
    X(enqueued_bytes)                                                                              \
    X(full) X(waits) X(lock_waits) X(flushes) X(flush_ns) X(dropped_items) X(duplicate_items)

static void retire_counters(struct mpq_control *control, struct mpq_member *member)
{
#define X(name)                                                                                    \
    atomic_fetch_add_explicit(&control->retired.name, mpq_load(member->name),                      \
                              memory_order_relaxed);                                               \
    mpq_store(member->name, 0);
    COUNTERS
#undef X
    mpq_atomic_max(&control->retired.lock_wait_max_ns, mpq_load(member->lock_wait_max_ns));
    mpq_store(member->lock_wait_max_ns, 0);
    mpq_store(member->flushed_bytes, 0);
    for (unsigned i = 0; i < MPQ_HISTOGRAM; i++) {
        atomic_fetch_add_explicit(&control->retired.flush_histogram[i],
                                  mpq_load(member->flush_histogram[i]), memory_order_relaxed);
        mpq_store(member->flush_histogram[i], 0);
    }
}

void mpq_members_clear(struct mpq_queue *queue)
{
    MPQ_ASSERT_FILE_LOCKED(queue, MPQ_LOCKED_EXCLUSIVE);
    for (uint32_t i = 0; i < queue->initial_options.max_members; i++) {
        struct mpq_member *member = &queue->members[i];
        if (mpq_load(member->incarnation) == 0)
            continue;
        retire_counters(queue->control, member);
        mpq_store(member->role, 0);
        mpq_store(member->incarnation, 0);
    }
}

struct mpq_member_bytes {
    uint64_t incarnation, bytes;
};

/* Saves each member's enqueued_bytes at the start of a flush. A member counts a frame only after
 * publishing it, so the flush will cover every frame that was counted. Member entries are allocated
 * in order, so the loop stops at the first free entry. */
void mpq_members_snapshot_bytes(struct mpq_queue *queue)
{
    mpq_io *io = queue->io;
    const uint32_t max = queue->initial_options.max_members;
    if (queue->member_bytes == nullptr)
        queue->member_bytes = io->alloc(io, max * sizeof *queue->member_bytes);
    if (queue->member_bytes == nullptr)
        /* Out of memory. A later flush will update the members' unsynced_bytes statistics. */
        return;
    for (uint32_t i = 0; i < max; i++) {
        struct mpq_member_bytes *snapshot = &queue->member_bytes[i];
        snapshot->incarnation =
            atomic_load_explicit(&queue->members[i].incarnation, memory_order_acquire);
        if (snapshot->incarnation == 0)
            return;
        snapshot->bytes =
            atomic_load_explicit(&queue->members[i].enqueued_bytes, memory_order_acquire);
    }
}

void mpq_members_sum(struct mpq_queue *queue, uint64_t *full, uint64_t *dropped)
{
    const struct mpq_control *control = queue->control;
    *full = mpq_load(control->retired.full) + mpq_load(control->shared.full);
    *dropped = mpq_load(control->retired.dropped_items) + mpq_load(control->shared.dropped_items);
    for (uint32_t i = 0; i < queue->initial_options.max_members; i++) {
        const struct mpq_member *member = &queue->members[i];
        if (mpq_load(member->incarnation) == 0)
            return;
        *full += mpq_load(member->full);
        *dropped += mpq_load(member->dropped_items);
    }
}

void mpq_members_flushed(struct mpq_queue *queue)
{
    const struct mpq_member_bytes *snapshots = queue->member_bytes;
    for (uint32_t i = 0; snapshots != nullptr && i < queue->initial_options.max_members; i++) {
        struct mpq_member *member = &queue->members[i];
        if (snapshots[i].incarnation == 0)
            return;
        if (snapshots[i].incarnation == mpq_load(member->incarnation))
            mpq_atomic_max(&member->flushed_bytes, snapshots[i].bytes);
    }
}

static void member_register(struct mpq_queue *queue)
{
    struct mpq_control *control = queue->control;
    struct mpq_member *entry = nullptr;
    for (uint32_t i = 0; entry == nullptr && i < queue->initial_options.max_members; i++)
        if (mpq_load(queue->members[i].incarnation) == 0)
            entry = &queue->members[i];
    for (uint32_t i = 0; entry == nullptr && i < queue->initial_options.max_members; i++)
        if (mpq_member_is_dead(queue, mpq_load(queue->members[i].incarnation))) {
            entry = &queue->members[i];
            mpq_counter_add(control->members_dead, 1);
        }
    queue->member_is_shared = entry == nullptr;
    if (entry == nullptr) {
        queue->member = &control->shared;
        return;
    }
    retire_counters(control, entry);
    char state = 'R';
    uint64_t pid = (uint64_t)getpid();
    mpq_store(entry->pid, pid);
    mpq_store(entry->start_time, mpq_process_start_time(queue->io, pid, &state));
    mpq_store(entry->pid_namespace, mpq_process_pid_namespace(queue->io));
    mpq_store(entry->role, MPQ_ROLE_PRODUCER);
    mpq_store(entry->weak, queue->weak_lock ? 1u : 0u);
    mpq_store(entry->joined_at, queue->io->wall_ns(queue->io));
    mpq_process_name(queue->io, entry->command);
    atomic_store_explicit(&entry->incarnation, queue->incarnation, memory_order_release);
    queue->member = entry;
}

/* Locks this member's byte of the meta file, and returns the result of mpq_file_lock_try().
 *
 * The function retries for a short time, because the byte can still be covered by the exclusive
 * lock (the lock on the bytes of all members) that this handle has just released. That happens if
 * another thread called vfork() or posix_spawn() while the exclusive lock was being acquired. The
 * child process then inherited the lock's descriptor, and keeps the lock until it calls exec(). */
static int lock_member_byte(struct mpq_queue *queue, uint64_t incarnation)
{
    for (uint64_t waited_ns = 0;; waited_ns += MPQ_MS) {
        const int rc =
            mpq_file_lock_try(queue, MPQ_BYTE_MEMBERS + incarnation, 1, &queue->member_lock);
        if (rc != 1 || waited_ns >= MPQ_GRACE_NS)
            return rc;
        queue->io->pause(queue->io, MPQ_MS);
    }
}

mpq_status mpq_join(struct mpq_queue *queue, struct mpq_error *error)
{
    MPQ_ASSERT_FILE_LOCKED(queue, MPQ_LOCKED_OPEN);
    struct mpq_control *control = queue->control;
    mpq_status status = mpq_check_control_identity(queue, error);
    if (status != MPQ_OK)
        return status;
    uint64_t incarnation = atomic_fetch_add(&control->next_incarnation, 1) + 1;
    if (incarnation > MPQ_INCARNATION_MAX)
        return mpq_fail(error, MPQ_INTERNAL,
                        "%s: the handle counter in the control file has overflowed; close the "
                        "queue in every process, then open it again",
                        queue->path);
    const int rc = lock_member_byte(queue, incarnation);
    if (rc != 0) {
        if (rc > 0)
            errno = EBUSY;
        if (errno == ENOLCK) {
            mpq_fail(error, MPQ_FILESYSTEM,
                     "%s: this filesystem does not support open-file-description locks; use a "
                     "local filesystem (ext4, XFS, btrfs, tmpfs)",
                     queue->path);
            if (error != nullptr)
                error->os_errno = ENOLCK;
            return MPQ_FILESYSTEM;
        }
        return mpq_fail_errno(error, "%s: cannot lock the meta file to register this handle",
                              queue->path);
    }
    queue->incarnation = incarnation;
    queue->weak_lock = queue->member_lock.weak != nullptr;
    member_register(queue);
    /* This store comes last, because it allows other threads to use the handle. */
    atomic_store_explicit(&queue->fork->incarnation, incarnation, memory_order_release);
    return MPQ_OK;
}

void mpq_leave(struct mpq_queue *queue)
{
    if (queue->member != nullptr && !queue->member_is_shared &&
        mpq_load(queue->member->incarnation) == queue->incarnation) {
        mpq_store(queue->member->role, 0);
        /* Clear the `weak` flag. A member with that flag can count as alive for as long as its
         * process runs, even after it has released its lock (see dead_process.c). */
        mpq_store(queue->member->weak, 0);
    }
    /* Memory ordering (close result): this release pairs with the acquire in
     * wait_for_close_flush. */
    atomic_store_explicit(&queue->fork->incarnation, 0, memory_order_release);
    mpq_file_lock_release(queue, &queue->member_lock);
}

/* Fails if the control file is no longer the one that this handle has mapped. A forked child holds
 * no lock until it joins, so in the meantime another process may have found the queue unused and
 * rebuilt the control file. */
static mpq_status check_same_control(struct mpq_queue *queue, struct mpq_error *error)
{
    struct stat now;
    const int rc = queue->io->stat(queue->io, mpq_dir_fd(queue), "control", &now);
    if (rc != 0 && errno != ENOENT)
        return mpq_fail_errno(error, "%s: cannot stat the control file", queue->path);
    if (rc != 0 || now.st_ino != queue->control_inode)
        return mpq_fail_rebuilt(queue, error);
    /* A rebuild on a full disk overwrites the control file in place, so also check its contents. */
    return mpq_check_control_identity(queue, error);
}

/* thread_calls counts this thread's calls in progress on each queue. A count can exceed 1, because
 * a signal handler can call the queue during another call.
 *
 * queue->active_calls counts the calls of all threads, so the value that a forked child inherits
 * includes calls of threads that do not exist in the child. The child therefore replaces that value
 * with the forking thread's count from thread_calls. */
#define MAX_NESTED_QUEUES 16
static thread_local struct {
    const struct mpq_queue *queue;
    uint32_t calls;
} thread_calls[MAX_NESTED_QUEUES];

static uint32_t adjust_thread_calls(const struct mpq_queue *queue, int change)
{
    unsigned at = 0;
    while (at < MAX_NESTED_QUEUES &&
           (thread_calls[at].calls == 0 || thread_calls[at].queue != queue))
        at++;
    for (unsigned i = 0; at == MAX_NESTED_QUEUES && change > 0 && i < MAX_NESTED_QUEUES; i++)
        if (thread_calls[i].calls == 0)
            at = i;
    if (at == MAX_NESTED_QUEUES)
        return 0;
    thread_calls[at].queue = queue;
    return thread_calls[at].calls += (uint32_t)change;
}

/* A forked child's attempt to join the queue. fork->joining acts as a lock, so that only one thread
 * at a time performs the join. */
struct join_attempt {
    struct mpq_queue *queue;
    const struct mpq_call *call;
    bool claimed; /* This attempt has set fork->joining. */
    bool interrupted; /* The call->check callback asked to stop. */
};

static bool claim_join(struct join_attempt *attempt)
{
    attempt->claimed = atomic_exchange(&attempt->queue->fork->joining, 1) == 0;
    return attempt->claimed;
}

/* Runs the call->check callback while a forked child waits to join the queue. Returns nonzero if
 * the callback asks to stop, another call has taken over the join, or a close has begun.
 *
 * The lock fork->joining is released during the callback. The callback can run a signal handler
 * that uses the handle, and that use also tries to join the queue. If this thread kept the lock,
 * the signal handler would deadlock waiting for it. */
static int check_during_join(void *arg)
{
    struct join_attempt *attempt = arg;
    struct mpq_queue *queue = attempt->queue;
    const uint64_t inherited = queue->incarnation;
    atomic_store(&queue->fork->joining, 0);
    const struct mpq_call *call = attempt->call;
    attempt->interrupted = call->check != nullptr && call->check(call->arg) != 0;
    return !claim_join(attempt) || attempt->interrupted || queue->incarnation != inherited ||
           atomic_load(&queue->fork->joins_stopped);
}

/* Makes a forked child join the queue as a new member, and resets the state that the child
 * inherited. Takes and releases the open lock. Returns MPQ_AGAIN if the caller must check again
 * whether the handle has joined. */
static mpq_status rejoin(struct mpq_queue *queue, const struct mpq_call *call,
                         struct mpq_error *error)
{
    if (mpq_load(queue->control_truncated) != 0)
        return mpq_fail_truncated(queue, error);
    struct join_attempt attempt = {.queue = queue, .call = call};
    if (!claim_join(&attempt)) {
        /* A join takes about a millisecond, so even a non-blocking call waits briefly for it. */
        struct mpq_call extended = *call;
        extended.deadline_ns =
            mpq_max64(call->deadline_ns, queue->io->monotonic_ns(queue->io) + MPQ_GRACE_NS);
        while (mpq_forked(queue) && mpq_load(queue->fork->joining) != 0) {
            mpq_status status = mpq_pause(queue, &extended, MPQ_MS, error);
            if (status == MPQ_TIMEOUT)
                return mpq_fail(error, MPQ_TIMEOUT,
                                "%s: timed out while another thread was reopening the queue after "
                                "a fork; nothing was changed. Retry with a longer timeout",
                                queue->path);
            if (status != MPQ_OK)
                return status;
        }
        return mpq_forked(queue) ? MPQ_AGAIN : MPQ_OK;
    }
    if (atomic_load(&queue->fork->incarnation) != 0) {
        /* Another thread finished joining after the caller checked. */
        atomic_store(&queue->fork->joining, 0);
        return MPQ_OK;
    }
    /* Reset the mutexes, because another thread of the parent may have held them during the
     * fork. */
    mpq_mutex_init(&queue->mutex);
    pthread_mutex_init(&queue->flush_mutex, nullptr);
    mpq_store(queue->active_calls, adjust_thread_calls(queue, 0));
    mpq_store(queue->events, 0);
    queue->member_lock.map = nullptr; /* A forked child does not inherit the mapping. */
    /* In a forked child, this only discards the inherited copy of the lock. The parent keeps its
     * lock. */
    mpq_file_lock_release(queue, &queue->member_lock);
    queue->consumer =
        nullptr; /* The consumer role and any close in progress stay with the parent. */
    atomic_store(&queue->close_started, 0);
    queue->published = false;
    queue->last_put_ticket = 0;
    queue->member = nullptr;
    for (unsigned i = 0; i < MPQ_MAX_MAPPINGS; i++)
        if (queue->maps[i] != nullptr) {
            queue->maps[i]->flushed_before = false;
            /* The child shares the parent's open file description, so an earlier write error may
             * have been reported only to the parent. Make the child's first flush rewrite all
             * unflushed frames (see I3 in log/flush.c). */
            queue->maps[i]->inherited_end = UINT64_MAX;
        }
    struct mpq_file_lock open_lock = MPQ_NO_FILE_LOCK;
    const struct mpq_call wait = {
        .deadline_ns = call->deadline_ns, .check = check_during_join, .arg = &attempt};
    mpq_status status =
        mpq_file_lock_acquire(queue, MPQ_BYTE_OPEN, &wait, &open_lock, "the open lock", error);
    if (status == MPQ_OK) {
        status = check_same_control(queue, error);
        if (status == MPQ_OK) {
            /* After the fork, another process may have found the queue unused and replaced the
             * semaphore. Verify the semaphore before mpq_join, because other threads can use the
             * handle as soon as it has joined. */
            mpq_semaphore_verify(queue);
            status = mpq_join(queue, error);
        }
        mpq_file_lock_release(queue, &open_lock);
    }
    if (attempt.claimed)
        atomic_store(&queue->fork->joining, 0);
    return status == MPQ_INTERRUPTED && !attempt.interrupted ? MPQ_AGAIN : status;
}

mpq_status mpq_check_files_exist(struct mpq_queue *queue, struct mpq_error *error)
{
    struct stat now;
    mpq_status status = mpq_check_control_identity(queue, error);
    if (status != MPQ_OK)
        return status;
    if (mpq_descriptor_stat(queue->io, &queue->meta_file, &now) != 0 &&
        queue->io->fstat(queue->io, mpq_meta_fd(queue), &now) != 0)
        return mpq_fail_errno(error, "%s: cannot stat the meta file", queue->path);
    const bool meta = now.st_nlink > 0 && now.st_ino == queue->meta_inode;
    if (meta && queue->incarnation == 0)
        return MPQ_OK; /* During open, the control file may still have its temporary name. */
    if (meta && !mpq_meta_is_overwritten(queue)) {
        if (mpq_stat_own_file(queue, "control", queue->control_inode, &now) == 0) {
            if (now.st_ino == queue->control_inode)
                return MPQ_OK;
        } else if (errno != ENOENT) {
            return mpq_fail_errno(error, "%s: cannot stat the control file", queue->path);
        }
    }
    mpq_store(queue->removed, 1);
    return mpq_fail(error, MPQ_REMOVED,
                    "%s: the queue directory, meta file or control file was deleted or replaced "
                    "while in use; close the queue in every process, then open it again",
                    queue->path);
}

void mpq_remember_root(struct mpq_queue *queue)
{
    struct stat root;
    if (mpq_path_is_fixed(queue->path) && queue->io->stat(queue->io, AT_FDCWD, "/", &root) == 0) {
        queue->root_inode = root.st_ino;
        queue->root_device = root.st_dev;
    }
}

bool mpq_detect_replacement(struct mpq_queue *queue)
{
    MPQ_ASSERT_HEADER_UNLOCKED(queue);
    mpq_io *io = queue->io;
    char name[PATH_MAX];
    struct stat meta, root;
    const bool replaced =
        queue->root_inode != 0 &&
        (size_t)snprintf(name, sizeof name, "%s/meta", queue->path) < sizeof name &&
        io->stat(io, AT_FDCWD, name, &meta) == 0 && S_ISREG(meta.st_mode) &&
        (meta.st_ino != queue->meta_inode || meta.st_dev != queue->meta_device) &&
        io->stat(io, AT_FDCWD, "/", &root) == 0 && root.st_ino == queue->root_inode &&
        root.st_dev == queue->root_device;
    if (replaced != mpq_load(queue->replaced)) {
        mpq_store(queue->replaced, replaced);
        if (!replaced)
            mpq_store(queue->replacement_reported, false);
    }
    return replaced;
}

mpq_status mpq_fail_replaced(struct mpq_queue *queue, struct mpq_error *error)
{
    mpq_store(queue->replacement_reported, true);
    return mpq_fail(error, MPQ_REMOVED,
                    "%s: another queue is now at this path; close the queue, then open it again. "
                    "Any items that this handle accepted went to the original queue",
                    queue->path);
}

mpq_status mpq_check_path(struct mpq_queue *queue, struct mpq_error *error)
{
    return mpq_detect_replacement(queue) ? mpq_fail_replaced(queue, error) : MPQ_OK;
}

mpq_status mpq_check_producer_path(struct mpq_queue *queue, struct mpq_error *error)
{
    if (mpq_forked(queue))
        return MPQ_OK;
    mpq_mutex_lock(&queue->mutex);
    const bool producer = queue->published && queue->consumer == nullptr;
    mpq_mutex_unlock(&queue->mutex);
    return producer ? mpq_check_path(queue, error) : MPQ_OK;
}

void mpq_stop_joins(struct mpq_queue *queue)
{
    atomic_store(&queue->fork->joins_stopped, true);
    while (atomic_load(&queue->fork->joiners) != 0)
        queue->io->pause(queue->io, MPQ_MS);
}

mpq_status mpq_enter_for_close(struct mpq_queue *queue, const struct mpq_call *call,
                               struct mpq_error *error)
{
    while (mpq_forked(queue)) {
        /* Count this call in `joiners`, so that a concurrent close waits for the join. active_calls
         * cannot serve that purpose, because rejoin() resets it. */
        const pid_t pid = getpid();
        atomic_fetch_add(&queue->fork->joiners, 1);
        const mpq_status status =
            atomic_load(&queue->fork->joins_stopped) || atomic_load(&queue->closing) != 0
                ? mpq_fail(error, MPQ_CLOSED, "%s: this handle was closed", queue->path)
                : rejoin(queue, call, error);
        /* If a signal handler forked during rejoin() and this is the new child, the kernel has
         * already reset `joiners` to 0. */
        if (getpid() == pid)
            atomic_fetch_sub(&queue->fork->joiners, 1);
        if (status != MPQ_OK && status != MPQ_AGAIN)
            return status;
    }
    atomic_fetch_add(&queue->active_calls, 1);
    adjust_thread_calls(queue, 1);
    if (atomic_load(&queue->closing) != 0) {
        mpq_exit(queue);
        return mpq_fail(error, MPQ_CLOSED, "%s: this handle was closed", queue->path);
    }
    return MPQ_OK;
}

mpq_status mpq_enter(struct mpq_queue *queue, const struct mpq_call *call, struct mpq_error *error)
{
    mpq_status status = mpq_enter_for_close(queue, call, error);
    if (status == MPQ_OK && MPQ_UNLIKELY(mpq_load(queue->control_truncated) != 0)) {
        mpq_exit(queue);
        status = mpq_fail_truncated(queue, error);
    }
    return status;
}

mpq_status mpq_call_check(struct mpq_queue *queue, const struct mpq_call *call,
                          struct mpq_error *error)
{
    MPQ_ASSERT_MAY_SLEEP(queue);
    const bool joined = !mpq_forked(queue);
    if (call->check == nullptr)
        return MPQ_OK;
    if (call->check(call->arg) != 0)
        return MPQ_INTERRUPTED;
    if (!joined || !mpq_forked(queue))
        return MPQ_OK;
    mpq_status status = mpq_enter(queue, call, error);
    if (status == MPQ_OK)
        /* mpq_enter() was needed only to join. Do not count this call twice in active_calls. */
        mpq_exit(queue);
    return status;
}

void mpq_exit(struct mpq_queue *queue)
{
    adjust_thread_calls(queue, -1);
    atomic_fetch_sub(&queue->active_calls, 1);
}

/* ---- explicit joining */

bool mpq_is_joined(const struct mpq_queue *queue)
{
    return !mpq_forked(queue);
}

mpq_status mpq_ensure_joined(struct mpq_queue *queue, const struct mpq_call *call,
                             struct mpq_error *error)
{
    mpq_status status = mpq_enter(queue, call, error);
    if (status == MPQ_OK)
        mpq_exit(queue);
    return status;
}
