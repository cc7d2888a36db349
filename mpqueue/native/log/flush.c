/* flush.c - durability: every flush is the same act, whoever does it and under whatever policy.
 *
 *   take a number (started + 1); snapshot the tail and the contiguous settled prefix; msync
 *   watermark..tail in every segment touched; CAS-max `done`; CAS-max the watermark; wake all.
 *
 * A flush with a number >= t began after everything that was published before t was read, so it
 * wrote it. Leadership is an optimisation: concurrent flushes are redundant, never wrong.
 *
 * I1 the number is taken before the snapshot, the snapshot before msync. I2 threads that share
 * mappings flush one at a time, from the look at poison to the latch: the kernel tells each open
 * file description once. I3 the first flush through a new mapping re-dirties what it covers,
 * because a mapping made after a failed write-back is told nothing.
 * Model: sync_flush.pml. */
#include "log/flush.h"

#include <errno.h>
#include <pthread.h>
#include <stdio.h>
#include <string.h>

#include "base/error.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "shm/member.h"
#include "shm/meta.h"
#include "shm/sigbus.h"
#include "shm/wait.h"
#include "log/flush_timer.h"
#include "log/frame.h"
#include "log/segment.h"
#include "log/watermark.h"

#define PATIENCE_MIN_NS (50 * MPQ_MS)
#define CROWD_PUTS 64
#define CROWD_THREADS 3 /* calls inside a handle: two that put, and a consumer's wait */
#define GATHER_FROM_NS 100000u /* for a shorter flush a timer's slack, 50 us, is too much */
#define GATHER_MAX_NS 200000u

bool mpq_visible_is_durable(const struct mpq_queue *queue)
{
    return mpq_load(queue->control->durability) >= MPQ_DURABILITY_GROUP;
}

uint64_t mpq_flush_ticket(struct mpq_queue *queue, uint64_t items_after)
{
    struct mpq_control *control = queue->control;
    switch (mpq_load(control->durability)) {
    case MPQ_DURABILITY_NONE: return 0;
    case MPQ_DURABILITY_INTERVAL:
        if (mpq_interval_defer(queue, items_after))
            return 0;
        break;
    default: break;
    }
    /* Read after the publication (sequentially consistent on both sides). */
    queue->last_put_ticket = atomic_load(&control->flush_started) + 1;
    return mpq_load(control->durability) == MPQ_DURABILITY_SYNC ? MPQ_TICKET_OWN
                                                                : queue->last_put_ticket;
}

/* ---- the snapshot */

struct snapshot {
    uint64_t from; /* first position to write */
    uint64_t tail; /* position */
    uint64_t settled; /* position: end of the contiguous settled prefix */
    uint64_t items; /* claimed, less those unsettled */
    uint64_t bytes;
};

struct mpq_segment *mpq_flush_map(struct mpq_queue *queue, uint64_t generation,
                                  struct mpq_error *error)
{
    mpq_guarded_lock(queue);
    struct mpq_segment *segment = mpq_segment_map(queue, generation, error);
    if (segment != NULL)
        mpq_segment_retain(segment);
    mpq_guarded_unlock(queue);
    return segment;
}

static bool gone_below_floor(struct mpq_queue *queue, uint64_t generation)
{
    return generation < mpq_load(queue->control->oldest_generation);
}

/* Turns a claim into gaps if its producer has died. Returns true if the frame has changed. */
static bool abandon_dead_claim(struct mpq_queue *queue, struct mpq_segment *segment,
                               uint64_t offset, uint64_t state)
{
    if (!mpq_member_is_dead(queue, MPQ_STATE_INC(state)))
        return false;
    /* Before it died, the producer may have published the frame and even reused the file. */
    struct mpq_frame_info seen;
    if (mpq_frame_read(queue, segment, offset, 0, &seen) == MPQ_FRAME_VALID &&
        seen.header.state == state)
        (void)mpq_mark_claim_as_gap(queue, segment, offset, &seen);
    return true;
}

/* Walks one segment from *position towards the tail. Counts what is not settled. */
static void walk_segment(struct mpq_queue *queue, struct mpq_segment *segment, uint64_t *position,
                         const struct mpq_tail_snapshot *tail, struct snapshot *snap,
                         bool *contiguous, uint64_t *unsettled, uint64_t *unsettled_bytes)
{
    uint64_t offset = MPQ_POSITION_OFF(*position);
    uint64_t limit = MPQ_POSITION_GEN(tail->position) == segment->generation
                         ? MPQ_POSITION_OFF(tail->position)
                         : segment->bytes;
    uint64_t min_seq = 0;
    while (offset < limit) {
        struct mpq_frame_info seen;
        enum mpq_frame_result sight = mpq_frame_read(queue, segment, offset, min_seq, &seen);
        if (sight == MPQ_FRAME_END)
            break;
        if (sight == MPQ_FRAME_CORRUPT) {
            uint64_t next = mpq_frame_scan(queue, segment, offset + MPQ_FRAME_ALIGN, limit, min_seq,
                                           true, &seen);
            if (next == 0)
                break;
            offset = next;
        }
        if (seen.code == MPQ_CLAIMED) {
            /* Without a consumer, a dead producer's claim would hold the watermark back forever. */
            if (*contiguous && abandon_dead_claim(queue, segment, offset, seen.header.state))
                continue;
            if (*contiguous)
                snap->settled = MPQ_POSITION(segment->generation, offset);
            *contiguous = false;
            *unsettled += 1;
            *unsettled_bytes += seen.extent;
        }
        offset += seen.extent;
        min_seq = seen.header.seq;
    }
    *position = MPQ_POSITION_GEN(tail->position) == segment->generation
                    ? tail->position
                    : MPQ_POSITION(segment->generation + 1, 0);
}

static mpq_status take_snapshot(struct mpq_queue *queue, struct snapshot *snap,
                                struct mpq_error *error)
{
    struct mpq_control *control = queue->control;
    struct mpq_tail_snapshot tail;
    if (!mpq_tail_read_verified(control, &tail))
        return mpq_fail_overwritten(queue, error);
    struct mpq_consumer_snapshot consumer = mpq_consumer_record_read(control);
    uint64_t watermark = atomic_load_explicit(&control->durable_position, memory_order_acquire);
    /* What was acked is settled, but a crash may undo acks that are not durable: it is written too.
     */
    snap->from = watermark;
    snap->tail = tail.position;
    snap->settled = tail.position;
    uint64_t position = mpq_max64(watermark, consumer.floor_position);
    uint64_t unsettled = 0, unsettled_bytes = 0;
    bool contiguous = true;
    while (position < tail.position) {
        uint64_t generation = MPQ_POSITION_GEN(position);
        if (generation == 0 || gone_below_floor(queue, generation)) {
            position = MPQ_POSITION(generation + 1, 0);
            continue;
        }
        if (MPQ_POSITION_OFF(position) < MPQ_SEGMENT_FIRST)
            position = MPQ_POSITION(generation, MPQ_SEGMENT_FIRST);
        struct mpq_segment *segment = mpq_flush_map(queue, generation, error);
        if (segment == NULL) {
            if (gone_below_floor(queue, generation) ||
                (error->status == MPQ_CORRUPT && generation < MPQ_POSITION_GEN(tail.position))) {
                position = MPQ_POSITION(generation + 1, 0); /* a lost file cannot be flushed */
                continue;
            }
            return error->status;
        }
        walk_segment(queue, segment, &position, &tail, snap, &contiguous, &unsettled,
                     &unsettled_bytes);
        mpq_segment_release(segment);
    }
    snap->items = tail.items - mpq_min64(unsettled, tail.items);
    snap->bytes = tail.bytes - mpq_min64(unsettled_bytes, tail.bytes);
    return MPQ_OK;
}

/* ---- writing it */

void mpq_redirty(struct mpq_segment *segment, uint64_t from, uint64_t to)
{
    for (uint64_t at = from; at < to; at += MPQ_PAGE)
        atomic_fetch_or_explicit((_Atomic uint64_t *)(void *)(segment->base + at), 0,
                                 memory_order_relaxed);
}

static mpq_status write_segment(struct mpq_queue *queue, struct mpq_segment *segment, uint64_t from,
                                uint64_t to)
{
    const uint64_t host_page = 65536; /* covers every host: msync wants its page, not ours */
    from &= ~(uint64_t)(MPQ_PAGE - 1);
    if (!segment->flushed_before) {
        /* Static headers and roll records too, once per mapping. */
        mpq_redirty(segment, 0, MPQ_SEGMENT_FIRST);
        mpq_redirty(segment, from, to);
        from = 0;
    }
    uint64_t start = from & ~(host_page - 1);
    if (start >= to)
        return MPQ_OK;
    if (queue->io->msync(queue->io, segment->base + start, to - start) != 0)
        return MPQ_FLUSH_FAILED;
    segment->flushed_before = true;
    return MPQ_OK;
}

/* Bytes of a file without its name are on no disk that an opener will find. Reclaim takes names
 * away too, of segments that the floor has passed. */
static mpq_status still_named(struct mpq_queue *queue, const struct mpq_segment *segment,
                              struct mpq_error *error)
{
    char name[MPQ_NAME_MAX];
    struct stat now;
    mpq_segment_name(segment->generation, name);
    const bool there = queue->io->stat(queue->io, mpq_dir_fd(queue), name, &now) == 0;
    if (!there && errno != ENOENT)
        return mpq_fail_errno(error, "%s: cannot look at %s", queue->path, name);
    if (there && now.st_ino == segment->inode && (uint64_t)now.st_size >= segment->bytes)
        return MPQ_OK;
    if (segment->generation <
        MPQ_POSITION_GEN(mpq_consumer_record_read(queue->control).floor_position))
        return MPQ_OK;
    mpq_status status = mpq_check_files_exist(queue, error);
    if (status != MPQ_OK)
        return status;
    mpq_store(queue->removed, 1);
    return mpq_fail(error, MPQ_REMOVED,
                    "%s: %s was deleted, replaced or truncated while the queue was open; close "
                    "every process that has it open, then open it again: what is missing will be "
                    "counted",
                    queue->path, name);
}

static mpq_status write_out(struct mpq_queue *queue, const struct snapshot *snap,
                            struct mpq_error *error)
{
    const uint64_t last = MPQ_POSITION_GEN(snap->tail);
    for (uint64_t generation = MPQ_POSITION_GEN(snap->from); generation <= last; generation++) {
        if (generation == 0 || gone_below_floor(queue, generation))
            continue;
        uint64_t to = generation == last ? MPQ_POSITION_OFF(snap->tail) : UINT64_MAX;
        if (to <= MPQ_SEGMENT_FIRST)
            continue; /* nothing was ever put there */
        struct mpq_segment *segment = mpq_flush_map(queue, generation, error);
        if (segment == NULL) {
            if (gone_below_floor(queue, generation) || error->status == MPQ_CORRUPT)
                continue;
            return error->status;
        }
        uint64_t from =
            generation == MPQ_POSITION_GEN(snap->from) ? MPQ_POSITION_OFF(snap->from) : 0;
        mpq_status status = write_segment(queue, segment, from, mpq_min64(to, segment->bytes));
        int failed = errno;
        const mpq_status named = status == MPQ_OK ? still_named(queue, segment, error) : MPQ_OK;
        mpq_segment_release(segment);
        if (named != MPQ_OK)
            return named;
        if (status != MPQ_OK) {
            mpq_poison(queue, failed, MPQ_STAGE_SEGMENT);
            mpq_fail(
                error, MPQ_FLUSH_FAILED,
                "%s: flushing segment %llu failed: %s; the outcome is unknown: what was put last "
                "may or may not survive. The queue refuses further puts until every process "
                "closed it and it was opened again",
                queue->path, (unsigned long long)generation, strerror(failed));
            error->os_errno = failed;
            return MPQ_FLUSH_FAILED;
        }
    }
    return MPQ_OK;
}

static void count_flush(struct mpq_queue *queue, uint64_t took_ns)
{
    struct mpq_control *control = queue->control;
    unsigned bucket = 0;
    while (bucket < MPQ_HISTOGRAM - 1 && took_ns > (16000ULL << bucket))
        bucket++;
    atomic_fetch_add_explicit(&queue->member->flushes, 1, memory_order_relaxed);
    atomic_fetch_add_explicit(&queue->member->flush_ns, took_ns, memory_order_relaxed);
    atomic_fetch_add_explicit(&queue->member->flush_histogram[bucket], 1, memory_order_relaxed);
    uint64_t recent = mpq_load(control->flush_recent_ns);
    mpq_store(control->flush_recent_ns, recent == 0 ? took_ns : (recent * 7 + took_ns) / 8);
}

/* Gives the leadership back; false when this process does not have it. */
static bool resign(struct mpq_queue *queue)
{
    uint64_t mine = queue->incarnation;
    return atomic_compare_exchange_strong(&queue->control->flush_owner, &mine, 0);
}

static mpq_status flush_locked(struct mpq_queue *queue, struct mpq_error *error)
{
    struct mpq_control *control = queue->control;
    if (mpq_load(control->poison_errno) != 0)
        return mpq_fail_poisoned(queue, error);
    mpq_status status = mpq_check_files_exist(queue, error);
    if (status != MPQ_OK)
        return status;
    uint64_t began = queue->io->monotonic_ns(queue->io);
    uint64_t number = atomic_fetch_add(&control->flush_started, 1) + 1;
    struct snapshot snap;
    mpq_members_snapshot_bytes(queue);
    status = take_snapshot(queue, &snap, error);
    if (status == MPQ_OK)
        status = write_out(queue, &snap, error);
    if (status != MPQ_OK)
        return status;
    uint64_t ended = queue->io->monotonic_ns(queue->io);
    const bool in_turn = mpq_load(control->flush_done) + 1 == number;
    mpq_atomic_max(&control->flush_done, number);
    mpq_atomic_max(&control->durable_items, snap.items);
    mpq_atomic_max(&control->durable_bytes, snap.bytes);
    mpq_atomic_max(&control->durable_position, snap.settled);
    mpq_atomic_max(&control->flushed_at_ns, ended);
    mpq_members_flushed(queue);
    count_flush(queue, ended - began);
    (void)resign(queue); /* first: one of those who wake up is to lead the next */
    mpq_wake_flush_tickets(queue, number, in_turn);
    mpq_wake(queue, &control->items_event, &control->items_waiting);
    mpq_store(queue->fork->flushed, true);
    (void)mpq_watermark_write(queue, false);
    return MPQ_OK;
}

static mpq_status flush_guarded(struct mpq_queue *queue, struct mpq_error *error)
{
    struct mpq_guard guard;
    mpq_guard_init(&guard);
    if (sigsetjmp(guard.jump, 0) != 0)
        return mpq_guard_recover(&guard, queue, error);
    MPQ_GUARD_ARM(&guard);
    mpq_status status = flush_locked(queue, error);
    MPQ_GUARD_DISARM(&guard);
    return status;
}

/* Threads of this process flush in turn: the one before may have served this one too. */
static mpq_status flush_unless_done(struct mpq_queue *queue, uint64_t ticket,
                                    struct mpq_error *error)
{
    struct mpq_control *control = queue->control;
    struct mpq_error local;
    mpq_status status = MPQ_OK;
    pthread_mutex_lock(&queue->flush_mutex);
    if (atomic_load(&control->flush_done) < ticket || mpq_load(control->poison_errno) != 0)
        status = flush_guarded(queue, error != NULL ? error : &local);
    pthread_mutex_unlock(&queue->flush_mutex);
    return status;
}

mpq_status mpq_flush_now(struct mpq_queue *queue, struct mpq_error *error)
{
    MPQ_ASSERT_MAY_SLEEP(queue);
    return flush_unless_done(queue, UINT64_MAX, error);
}

/* ---- tickets */

/* Takes the leadership; a dead leader is replaced. */
static bool lead(struct mpq_queue *queue)
{
    struct mpq_control *control = queue->control;
    uint64_t owner = atomic_load(&control->flush_owner);
    if (owner != 0 && !mpq_member_is_dead(queue, owner))
        return false;
    return atomic_compare_exchange_strong(&control->flush_owner, &owner, queue->incarnation);
}

static mpq_status lead_flush(struct mpq_queue *queue, uint64_t ticket, struct mpq_error *error)
{
    mpq_status status = flush_unless_done(queue, ticket, error);
    if (resign(queue)) /* it failed, or somebody else's flush had served */
        mpq_wake_flush_waiters(queue);
    return status;
}

/* Are more than two processes pushing? Two flush side by side faster than in turns; from three
 * on, one that flushes for all is. Racing stores only blur the estimate. Many threads of this one
 * are a crowd too: in line for flush_mutex, each would have to pass it to learn that it is served.
 */
static bool crowded(struct mpq_queue *queue)
{
    struct mpq_control *control = queue->control;
    const uint64_t me = queue->incarnation;
    if (mpq_load(queue->active_calls) > CROWD_THREADS)
        return true;
    if (mpq_load(control->flush_last_waiters[0]) != me &&
        mpq_load(control->flush_last_waiters[1]) != me) {
        mpq_store(control->flush_last_waiters[mpq_load(control->flush_started) & 1], me);
        mpq_store(control->flush_contention, CROWD_PUTS);
        return true;
    }
    const uint64_t crowd = mpq_load(control->flush_contention);
    if (crowd != 0)
        mpq_store(control->flush_contention, crowd - 1);
    return crowd != 0;
}

/* Those whom the last flush served are about to put again. Without a moment for that they miss the
 * next one, and each flush serves half of the producers. It is a sleep: a leader that yielded would
 * keep all of them waiting for a busy neighbour's time slice. */
static void gather(struct mpq_queue *queue)
{
    const uint64_t recent_ns = mpq_load(queue->control->flush_recent_ns);
    const uint64_t until =
        mpq_load(queue->control->flushed_at_ns) + mpq_min64(recent_ns / 4, GATHER_MAX_NS);
    const uint64_t now = queue->io->monotonic_ns(queue->io);
    if (recent_ns >= GATHER_FROM_NS && now < until && until - now <= GATHER_MAX_NS)
        queue->io->pause(queue->io, until - now);
}

static mpq_status wait_ticket(struct mpq_queue *queue, uint64_t ticket, const struct mpq_call *call,
                              struct mpq_error *error)
{
    struct mpq_control *control = queue->control;
    const struct mpq_call patient = {UINT64_MAX, call->check, call->arg};
    uint64_t give_up = 0;
    const bool crowd = crowded(queue);
    mpq_store(queue->fork->flushed, true);
    for (;;) {
        /* SYNC done: acquire here, CAS-max in flush_locked */
        const uint64_t done = atomic_load(&control->flush_done);
        if (done >= ticket && done > atomic_load(&control->flush_started))
            return mpq_fail_overwritten(queue, error);
        if (done >= ticket)
            return mpq_load(control->poison_errno) != 0 ? mpq_fail_poisoned(queue, error) : MPQ_OK;
        if (mpq_load(control->poison_errno) != 0)
            return mpq_fail_poisoned(queue, error);
        mpq_status status;
        if (lead(queue)) {
            if (crowd)
                gather(queue);
            status = lead_flush(queue, ticket, error);
        } else if (!crowd) {
            status = flush_unless_done(queue, ticket, error);
        } else {
            uint64_t now = queue->io->monotonic_ns(queue->io);
            uint64_t patience = mpq_max64(PATIENCE_MIN_NS, 4 * mpq_load(control->flush_recent_ns));
            if (give_up == 0)
                give_up = now + patience;
            if (now >= give_up)
                return mpq_flush_now(queue, error); /* the leader is stopped */
            struct mpq_waiter waiter = mpq_wait_arm(&control->flush_event[ticket & 1],
                                                    &control->flush_waiting[ticket & 1]);
            if (atomic_load(&control->flush_done) >= ticket ||
                atomic_load(&control->flush_owner) == 0)
                continue;
            status = mpq_wait_sleep(queue, &waiter, &patient,
                                    mpq_min64(patience, MPQ_WAIT_INTERVAL_NS), error);
        }
        if (status != MPQ_OK)
            return status;
    }
}

/* What was put is in the queue: its caller must not take another error for "nothing changed". */
static mpq_status outcome_unknown(mpq_status status, struct mpq_error *error)
{
    if (status == MPQ_OK) /* and nothing is in the message */
        return status;
    const size_t used = error != NULL ? strlen(error->message) : 0;
    if (status == MPQ_REMOVED && error != NULL)
        snprintf(error->message + used, sizeof error->message - used,
                 "; what was put last may be lost with it");
    if (status != MPQ_SYSTEM && status != MPQ_MEMORY && status != MPQ_NO_SPACE)
        return status;
    if (error != NULL) {
        snprintf(error->message + used, sizeof error->message - used,
                 "; what was put last is in the queue, but it is not known to be on the disk: "
                 "flush() tries again");
        error->status = MPQ_FLUSH_FAILED;
    }
    return MPQ_FLUSH_FAILED;
}

/* ---- a close meanwhile */

static mpq_status sync_watermark(struct mpq_queue *queue, struct mpq_error *error)
{
    struct mpq_guard guard;
    mpq_guard_init(&guard);
    if (sigsetjmp(guard.jump, 0) != 0) {
        (void)mpq_guard_recover(&guard, queue, NULL);
        return MPQ_OK; /* The segment was truncated. The next open counts the loss. */
    }
    MPQ_GUARD_ARM(&guard);
    const int failed = mpq_watermark_write(queue, true);
    MPQ_GUARD_DISARM(&guard);
    if (failed == 0)
        return MPQ_OK;
    mpq_poison(queue, failed, MPQ_STAGE_SEGMENT);
    mpq_fail(error, MPQ_FLUSH_FAILED,
             "%s: syncing the durable watermark failed: %s. This handle's items were already "
             "flushed. Check the disk, close the queue in every process and open it again",
             queue->path, strerror(failed));
    error->os_errno = failed;
    return MPQ_FLUSH_FAILED;
}

mpq_status mpq_flush_on_close(struct mpq_queue *queue, struct mpq_error *error)
{
    struct mpq_control *control = queue->control;
    const bool owed = queue->last_put_ticket > atomic_load(&control->flush_done);
    mpq_status status = MPQ_OK;
    int failed = (int)mpq_load(control->poison_errno);
    if (failed == 0 && (owed || (queue->published && !mpq_visible_is_durable(queue)))) {
        status = mpq_load(queue->control_truncated) != 0 ? mpq_fail_truncated(queue, error)
                                                         : mpq_flush_now(queue, error);
        if (status != MPQ_OK)
            failed = (int)mpq_load(control->poison_errno);
        if (status != MPQ_OK && failed == 0)
            failed = error->os_errno != 0 ? error->os_errno : EIO;
    }
    /* SYNC parted: before the release of mpq_leave, after which the handle looks like a child's */
    atomic_store(&queue->close_flush_result, 1 + (uint32_t)failed);
    if (status == MPQ_OK && queue->fork->timer.failed)
        return mpq_fail_poisoned(queue, error); /* The timer had no caller to report to. */
    if (failed != 0 || mpq_load(queue->control_truncated) != 0 || mpq_load(queue->removed) != 0)
        return status;
    /* These items belong to other producers, which may have died with their timers. */
    if (mpq_interval_unsynced(queue) && mpq_flush_now(queue, error) == MPQ_FLUSH_FAILED)
        return MPQ_FLUSH_FAILED;
    if (mpq_load(queue->fork->flushed) || queue->published)
        status = sync_watermark(queue, error);
    return status;
}

/* The handle was closed between a put and its flush. What it put is below the tail of the last
 * flush, which the close makes when nobody else is inside: that one serves. */
static mpq_status flush_of_close(struct mpq_queue *queue, const struct mpq_call *call,
                                 struct mpq_error *error)
{
    mpq_io *io = queue->io;
    uint32_t parted;
    for (;;) { /* control may be gone: mpq_pause is not for here */
        /* SYNC parted: acquire here, release in mpq_leave */
        const bool forked =
            atomic_load_explicit(&queue->fork->incarnation, memory_order_acquire) == 0;
        parted = atomic_load(&queue->close_flush_result);
        if (parted != 0 || forked || io->monotonic_ns(io) >= call->deadline_ns)
            break; /* forked: that close is the parent's */
        io->pause(io, MPQ_MS);
        if (call->check != NULL && call->check(call->arg) != 0)
            return MPQ_INTERRUPTED;
    }
    if (parted == 1)
        return MPQ_OK;
    mpq_fail(error, MPQ_FLUSH_FAILED,
             "%s: this handle was closed before the flush of what was put last%s; that is in the "
             "queue, but it is not known to be on the disk: open the queue and flush()",
             queue->path, parted != 0 ? ", and its last flush failed" : "");
    if (error != NULL)
        error->os_errno = parted != 0 ? (int)parted - 1 : EIO;
    return MPQ_FLUSH_FAILED;
}

mpq_status mpq_put_flush(struct mpq_queue *queue, uint64_t ticket, const struct mpq_call *call,
                         struct mpq_error *error)
{
    mpq_status status = mpq_enter(queue, call, error);
    if (status == MPQ_CLOSED)
        return ticket == 0 ? MPQ_OK : flush_of_close(queue, call, error);
    if (status != MPQ_OK)
        return status;
    if (ticket == MPQ_TICKET_OWN)
        status = mpq_flush_now(queue, error);
    else if (ticket != 0)
        status = wait_ticket(queue, ticket, call, error);
    status = outcome_unknown(status, error);
    if (status == MPQ_OK) {
        struct mpq_tail_snapshot tail = mpq_tail_read(queue->control);
        uint64_t next = MPQ_POSITION_GEN(tail.position) + 1;
        uint64_t now = queue->io->monotonic_ns(queue->io);
        /* Behind an item larger than a segment, another one may follow: a segment of the usual
         * size would be passed, and take a place of the ring. */
        if (MPQ_POSITION_OFF(tail.position) > queue->segment_size / 2 &&
            MPQ_POSITION_OFF(tail.position) <= queue->segment_size &&
            !mpq_ring_ready(queue, next) && mpq_ring_has_space(queue, next) &&
            now >= queue->prepare_after_ns) {
            /* Ahead of need, so a failure is nobody's yet: it only holds off the next try. */
            if (mpq_segment_prepare(queue, next, queue->segment_size, call, NULL) != MPQ_OK)
                queue->prepare_after_ns = now + MPQ_WAIT_INTERVAL_NS;
        }
    }
    mpq_exit(queue);
    return status;
}

mpq_status mpq_flush(struct mpq_queue *queue, const struct mpq_call *call, struct mpq_error *error)
{
    mpq_status status = mpq_enter(queue, call, error);
    if (status != MPQ_OK)
        return status;
    status = wait_ticket(queue, atomic_load(&queue->control->flush_started) + 1, call, error);
    if (status == MPQ_OK)
        status = queue->callbacks->sync_acks(queue, error);
    mpq_exit(queue);
    return status;
}
