/* flush.c - Flush published frames to disk. All durability policies use the same procedure.
 *
 * By default, an item survives a power cut once its put has returned, because the put waits here
 * until the item is on disk. If a flush fails, the caller gets an error. If the write to disk
 * itself failed, the queue is also poisoned: puts are refused in every process until the queue is
 * recovered.
 *
 * A flush takes the next flush number, takes a snapshot of the tail, and calls msync from the
 * durable watermark to that tail. It then raises flush_done, advances the watermark to that tail or
 * to the first unpublished claim before it, and wakes waiters.
 *
 * After a put has published its frames, it reads the number that the next flush will take. That
 * number is the put's ticket, and any flush with at least that number covers the put. The flush
 * leader is the member that flushes on behalf of all waiters. Having a flush leader only avoids
 * redundant work, since concurrent flushes are safe.
 *
 * I1. A flush takes its number before the snapshot, and the snapshot before msync.
 * I2. A flush holds flush_mutex from checking that the queue is not poisoned until it has recorded
 *     any failure. The kernel reports a write error only once per open file description, so a
 *     concurrent flush through the same handle could miss the error and report success.
 * I3. The kernel does not report to a new mapping any write errors that occurred before the mapping
 *     was created. The first flush through a mapping therefore dirties the unflushed pages that
 *     already had data, so that the kernel writes them again.
 *
 * Model: tests/models/spin/flush.pml. */
#include "log/flush.h"

#include <errno.h>
#include <pthread.h>
#include <stdio.h>
#include <string.h>

#include "base/error.h"
#include "base/linux.h"
#include "shm/control.h"
#include "shm/dead_process.h"
#include "shm/failed_flush.h"
#include "shm/handle.h"
#include "shm/member.h"
#include "shm/meta.h"
#include "shm/sigbus.h"
#include "shm/wait.h"
#include "log/flush_timer.h"
#include "log/frame.h"
#include "log/segment.h"
#include "log/segment_prepare.h"
#include "log/watermark.h"

#define LEADER_TIMEOUT_MIN_NS (50 * MPQ_MS)
/* After is_contended() has detected three or more concurrent producers, the next CONTENTION_PUTS
 * puts wait for a shared flush instead of running their own. */
#define CONTENTION_PUTS 64
#define WRITE_AHEAD_BYTES (1u << 20)
/* write_ahead() avoids filesystem journal commits by writing unused disk blocks early, so each
 * block is written twice. If flushes are larger than this, the second write costs more than the
 * commits that it saves, and write_ahead() does nothing. */
#define SMALL_FLUSH_BYTES (64u << 10)
/* write_ahead() flushes unused space in advance only once the data in a segment has reached this
 * offset. A queue with only a few small items thus avoids the extra writes. */
#define WRITE_AHEAD_START (MPQ_SEGMENT_FIRST + 2 * MPQ_PAGE)
/* If more calls than this are active on a handle, its puts wait for a shared flush instead of
 * running their own. The value allows for two putting threads and one waiting consumer. */
#define UNCONTENDED_CALLS 3
/* commit_delay() does not sleep if recent flushes were faster than this, because the kernel's timer
 * slack of 50 us would make the sleep cost more time than sharing a flush saves. */
#define COMMIT_DELAY_THRESHOLD_NS 100000u
#define COMMIT_DELAY_MAX_NS 200000u

bool mpq_visible_is_durable(const struct mpq_queue *queue)
{
    return mpq_load(queue->control->durability) >= MPQ_DURABILITY_GROUP;
}

uint64_t mpq_flush_ticket(struct mpq_queue *queue, uint64_t items_after)
{
    struct mpq_control *control = queue->control;
    /* The next flush to start covers the put, whereas a running flush may not include its items.
     * flush_started must therefore be read after the frames are published. Both operations are
     * sequentially consistent, which ensures this order. */
    queue->last_put_ticket = atomic_load(&control->flush_started) + 1;
    switch (mpq_load(control->durability)) {
    case MPQ_DURABILITY_NONE: return 0;
    case MPQ_DURABILITY_SYNC: return MPQ_TICKET_OWN;
    case MPQ_DURABILITY_INTERVAL:
        return mpq_interval_defer(queue, items_after) ? 0 : queue->last_put_ticket;
    default: return queue->last_put_ticket;
    }
}

mpq_status mpq_report_failure(struct mpq_queue *queue, mpq_status status)
{
    if (status == MPQ_REMOVED || status == MPQ_POISONED ||
        (status == MPQ_FLUSH_FAILED && mpq_load(queue->control->poison_errno) != 0))
        mpq_store(queue->failure_reported, true);
    return status;
}

/* ---- determining the range to flush */

struct snapshot {
    uint64_t from; /* position at which the flush starts */
    uint64_t tail; /* position of the tail when the flush read it */
    uint64_t complete; /* position of the first unfinished put, or `tail` if there is none */
    uint64_t items; /* number of items ever put, excluding those still being written */
    uint64_t bytes;
};

static bool is_reclaimed(struct mpq_queue *queue, uint64_t generation)
{
    return generation < mpq_load(queue->control->oldest_generation);
}

/* Turns an unpublished frame into a gap if its producer has died. Returns false if the producer is
 * alive. If the result is true, the frame's state may have changed, so the caller must read its
 * header again. */
static bool abandon_dead_claim(struct mpq_queue *queue, struct mpq_segment *segment,
                               uint64_t offset, uint64_t state)
{
    if (!mpq_member_is_dead(queue, MPQ_STATE_INC(state)))
        return false;
    /* Read the frame again. Before it died, the producer may have published the frame, and the
     * segment file may even have been reused. */
    struct mpq_frame_info info;
    if (mpq_frame_read(queue, segment, offset, 0, &info) == MPQ_FRAME_VALID &&
        info.header.state == state)
        (void)mpq_claim_to_gap(queue, segment, offset, &info);
    return true;
}

/* Scans one segment from *position on, and advances *position past the range read. Adds the frames
 * that are claimed but not yet published to *unpublished and *unpublished_bytes.
 *
 * The durable watermark must not pass an unpublished frame, so this function also finds the first
 * one. While *contiguous is true, none has been found, and an unpublished frame is handled as
 * follows:
 * - If its producer has died, the frame is turned into a gap. It would otherwise hold back the
 *   watermark forever.
 * - If its producer is alive, its position is stored in snap->complete, and *contiguous is
 *   cleared. */
static void scan_segment(struct mpq_queue *queue, struct mpq_segment *segment, uint64_t *position,
                         const struct mpq_tail_snapshot *tail, struct snapshot *snap,
                         bool *contiguous, uint64_t *unpublished, uint64_t *unpublished_bytes)
{
    uint64_t offset = MPQ_POSITION_OFF(*position);
    uint64_t limit = MPQ_POSITION_GEN(tail->position) == segment->generation
                         ? MPQ_POSITION_OFF(tail->position)
                         : segment->bytes;
    uint64_t min_seq = 0;
    while (offset < limit) {
        struct mpq_frame_info info;
        enum mpq_frame_result result = mpq_frame_read(queue, segment, offset, min_seq, &info);
        if (result == MPQ_FRAME_END)
            break;
        if (result == MPQ_FRAME_CORRUPT) {
            uint64_t next = mpq_frame_search(queue, segment, offset + MPQ_FRAME_ALIGN, limit,
                                             min_seq, true, &info);
            if (next == 0)
                break;
            offset = next;
        }
        if (info.code == MPQ_CLAIMED) {
            /* Turn a dead producer's claim into a gap. The consumer also does this, but there may
             * be no consumer, and the durable watermark cannot advance past a claim. */
            if (*contiguous && abandon_dead_claim(queue, segment, offset, info.header.state))
                continue;
            if (*contiguous)
                snap->complete = MPQ_POSITION(segment->generation, offset);
            *contiguous = false;
            *unpublished += 1;
            *unpublished_bytes += info.extent;
        }
        offset += info.extent;
        min_seq = info.header.seq;
    }
    *position = MPQ_POSITION_GEN(tail->position) == segment->generation
                    ? tail->position
                    : MPQ_POSITION(segment->generation + 1, 0);
}

static mpq_status take_snapshot(struct mpq_queue *queue, struct snapshot *snap,
                                struct mpq_error *error)
{
    struct mpq_control *control = queue->control;
    if (!mpq_tail_is_valid(control))
        return mpq_fail_overwritten(queue, error);
    const struct mpq_tail_snapshot tail = mpq_tail_read(control);
    struct mpq_consumer_snapshot consumer = mpq_consumer_record_read(control);
    uint64_t watermark = atomic_load_explicit(&control->durable_position, memory_order_acquire);
    /* Flush everything that is not on disk yet, even items that are already acked. A power cut can
     * lose their acks, and the items must then be delivered again. */
    snap->from = watermark;
    snap->tail = tail.position;
    snap->complete = tail.position;
    uint64_t position = mpq_max64(watermark, consumer.window_position);
    uint64_t unpublished = 0, unpublished_bytes = 0;
    bool contiguous = true;
    while (position < tail.position) {
        uint64_t generation = MPQ_POSITION_GEN(position);
        if (generation == 0 || is_reclaimed(queue, generation)) {
            position = MPQ_POSITION(generation + 1, 0);
            continue;
        }
        if (MPQ_POSITION_OFF(position) < MPQ_SEGMENT_FIRST)
            position = MPQ_POSITION(generation, MPQ_SEGMENT_FIRST);
        struct mpq_segment *segment = mpq_segment_acquire(queue, generation, error);
        if (segment == nullptr) {
            if (is_reclaimed(queue, generation) ||
                (error->status == MPQ_CORRUPT && generation < MPQ_POSITION_GEN(tail.position))) {
                /* Skip the segment, because a reclaimed or lost file cannot be flushed. */
                position = MPQ_POSITION(generation + 1, 0);
                continue;
            }
            return error->status;
        }
        scan_segment(queue, segment, &position, &tail, snap, &contiguous, &unpublished,
                     &unpublished_bytes);
        mpq_segment_release(segment);
    }
    snap->items = mpq_excess(tail.items, unpublished);
    snap->bytes = mpq_excess(tail.bytes, unpublished_bytes);
    return MPQ_OK;
}

/* ---- writing to disk */

MPQ_ONLY_TOUCHES void mpq_redirty(struct mpq_segment *segment, uint64_t from, uint64_t to)
{
    for (uint64_t at = from; at < to; at += MPQ_PAGE)
        atomic_fetch_or_explicit((_Atomic uint64_t *)(void *)(segment->base + at), 0,
                                 memory_order_relaxed);
}

/* Sometimes extends a flush of the bytes [from, to) over the unused space after them, to make later
 * flushes faster. Returns the offset at which the flush should end, which is normally `to`.
 *
 * The first write to each preallocated disk block is slow, because the filesystem must commit its
 * journal. To pay that cost less often, the file is divided into chunks of up to WRITE_AHEAD_BYTES,
 * from WRITE_AHEAD_START on. When a small flush crosses into a new chunk, this function dirties the
 * rest of the chunk and returns the chunk's end. */
static uint64_t write_ahead(struct mpq_segment *segment, uint64_t from, uint64_t to)
{
    const uint64_t chunk =
        mpq_min64(WRITE_AHEAD_BYTES, segment->bytes / 2) & ~(uint64_t)(MPQ_PAGE - 1);
    if (chunk == 0 || to <= from || to - from > mpq_min64(chunk / 4, SMALL_FLUSH_BYTES) ||
        to < WRITE_AHEAD_START)
        return to;
    const uint64_t boundary = to - (to - WRITE_AHEAD_START) % chunk;
    if (from >= boundary)
        return to;
    const uint64_t end = mpq_min64(boundary + chunk, segment->bytes);
    const uint64_t unused = mpq_min64((to + MPQ_PAGE - 1) & ~(uint64_t)(MPQ_PAGE - 1), end);
    /* Load the pages in bulk, which is cheaper than one page fault for each. */
    mpq_segment_prefetch(segment, unused, end);
    mpq_prefault_for_write(segment->io, segment->base + unused, end - unused);
    mpq_redirty(segment, unused, end);
    return end;
}

static mpq_status write_segment(struct mpq_queue *queue, struct mpq_segment *segment, uint64_t from,
                                uint64_t to)
{
    /* msync needs alignment to the host's page size, which is at most 64 KiB. */
    const uint64_t host_page = 65536;
    if (!segment->flushed_before) {
        /* The first flush through a mapping also rewrites the segment header and the unflushed
         * pages that had data before the mapping was created, because the kernel does not report
         * earlier write errors to a new mapping (I3). */
        mpq_redirty(segment, 0, MPQ_SEGMENT_FIRST);
        mpq_redirty(segment, from & ~(uint64_t)(MPQ_PAGE - 1),
                    mpq_min64(to, segment->inherited_end));
        from = 0;
    } else if (segment->is_new_file) {
        to = write_ahead(segment, from, to);
    }
    /* If the flush reaches the end of the segment, the tail has probably moved on and set the
     * successor flag in this segment's header. Flush from offset 0 to include that flag, which
     * tells recovery that a later segment is in use. */
    uint64_t start = to == segment->bytes ? 0 : from & ~(host_page - 1);
    if (start >= to)
        return MPQ_OK;
    if (queue->io->msync(queue->io, segment->base + start, to - start) != 0)
        return MPQ_FLUSH_FAILED;
    segment->flushed_before = true;
    return MPQ_OK;
}

/* Fails if the segment file was deleted, replaced or truncated, because the flushed data would then
 * be unreachable. The function does not fail for a segment that the consumer has moved past,
 * because that file may simply have been reclaimed. */
static mpq_status check_still_linked(struct mpq_queue *queue, const struct mpq_segment *segment,
                                     struct mpq_error *error)
{
    char name[MPQ_NAME_MAX];
    struct stat now;
    mpq_segment_name(segment->generation, name);
    const bool exists = mpq_stat_own_file(queue, name, segment->inode, &now) == 0;
    if (!exists && errno != ENOENT)
        return mpq_fail_errno(error, "%s: cannot stat %s", queue->path, name);
    if (exists && now.st_ino == segment->inode && (uint64_t)now.st_size >= segment->bytes)
        return MPQ_OK;
    if (segment->generation <
        MPQ_POSITION_GEN(mpq_consumer_record_read(queue->control).window_position))
        return MPQ_OK;
    mpq_status status = mpq_check_files_exist(queue, error);
    if (status != MPQ_OK)
        return status;
    mpq_store(queue->removed, 1);
    return mpq_fail(
        error, MPQ_REMOVED,
        "%s: %s was deleted, replaced or truncated while the queue was open; close the queue in "
        "every process, then open it again. Missing items will be counted as lost",
        queue->path, name);
}

static mpq_status write_out(struct mpq_queue *queue, const struct snapshot *snap,
                            struct mpq_error *error)
{
    const uint64_t last = MPQ_POSITION_GEN(snap->tail);
    for (uint64_t generation = MPQ_POSITION_GEN(snap->from); generation <= last; generation++) {
        if (generation == 0 || is_reclaimed(queue, generation))
            continue;
        uint64_t to = generation == last ? MPQ_POSITION_OFF(snap->tail) : UINT64_MAX;
        if (to <= MPQ_SEGMENT_FIRST)
            continue; /* The segment has no frames. */
        struct mpq_segment *segment = mpq_segment_acquire(queue, generation, error);
        if (segment == nullptr) {
            if (is_reclaimed(queue, generation) || error->status == MPQ_CORRUPT)
                continue;
            return error->status;
        }
        uint64_t from =
            generation == MPQ_POSITION_GEN(snap->from) ? MPQ_POSITION_OFF(snap->from) : 0;
        mpq_status status = write_segment(queue, segment, from, mpq_min64(to, segment->bytes));
        int failed = errno;
        const mpq_status linked =
            status == MPQ_OK ? check_still_linked(queue, segment, error) : MPQ_OK;
        mpq_segment_release(segment);
        if (linked != MPQ_OK)
            return linked;
        if (status != MPQ_OK) {
            mpq_poison(queue, failed, MPQ_STAGE_SEGMENT);
            mpq_fail(error, MPQ_FLUSH_FAILED,
                     "%s: flushing segment %llu failed: %s; the outcome is unknown, and unflushed "
                     "items may be lost. Puts will fail until you close the queue in every process "
                     "and open it again",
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

/* Gives up the role of flush leader, the member that flushes for all waiters. Returns false if this
 * handle did not have that role. */
static bool release_leadership(struct mpq_queue *queue)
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
    const bool in_order = mpq_load(control->flush_done) + 1 == number;
    mpq_atomic_max(&control->flush_done, number);
    mpq_atomic_max(&control->durable_items, snap.items);
    mpq_atomic_max(&control->durable_bytes, snap.bytes);
    mpq_atomic_max(&control->durable_position, snap.complete);
    mpq_atomic_max(&control->flushed_at_ns, ended);
    mpq_members_flushed(queue);
    count_flush(queue, ended - began);
    /* Give up the role of flush leader before waking the waiters, so that one of them can lead the
     * next flush. */
    (void)release_leadership(queue);
    mpq_wake_flush_tickets(queue, number, in_order);
    mpq_wake_some(queue, &control->items_event, &control->items_waiting);
    mpq_store(queue->fork->flushed, true);
    (void)mpq_watermark_write(queue, false);
    return MPQ_OK;
}

static mpq_status flush_guarded(struct mpq_queue *queue, struct mpq_error *error)
{
    MPQ_GUARD_OR_RETURN(guard, queue, error);
    mpq_status status = flush_locked(queue, error);
    MPQ_GUARD_DISARM(&guard);
    return status;
}

/* Flushes, unless flush number `ticket` or a later one has completed by the time this thread gets
 * flush_mutex. Fails in either case if the queue is poisoned. */
static mpq_status flush_unless_done(struct mpq_queue *queue, uint64_t ticket,
                                    struct mpq_error *error)
{
    struct mpq_control *control = queue->control;
    struct mpq_error local;
    mpq_status status = MPQ_OK;
    pthread_mutex_lock(&queue->flush_mutex);
    if (atomic_load(&control->flush_done) < ticket || mpq_load(control->poison_errno) != 0)
        status = flush_guarded(queue, error != nullptr ? error : &local);
    pthread_mutex_unlock(&queue->flush_mutex);
    return status;
}

mpq_status mpq_flush_now(struct mpq_queue *queue, struct mpq_error *error)
{
    MPQ_ASSERT_MAY_SLEEP(queue);
    return flush_unless_done(queue, UINT64_MAX, error);
}

/* ---- waiting for the flush that includes a put */

/* Makes this handle the flush leader, which flushes for all waiters, unless a live member already
 * has that role. Returns true on success. */
static bool try_become_leader(struct mpq_queue *queue)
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
    /* A successful flush has already given up the role of flush leader. If the flush failed or was
     * not needed, give up the role here and let a waiter take over. */
    if (release_leadership(queue))
        mpq_wake_flush_waiters(queue);
    return status;
}

/* Estimates whether more than two producers are flushing. Two producers are faster if each runs its
 * own flush, but three or more are faster if a flush leader flushes for all of them. Threads of
 * this handle also count as producers, because they would otherwise queue up on flush_mutex. No
 * lock is needed, since a race only makes the estimate less exact. */
static bool is_contended(struct mpq_queue *queue)
{
    struct mpq_control *control = queue->control;
    const uint64_t me = queue->incarnation;
    if (mpq_load(queue->active_calls) > UNCONTENDED_CALLS)
        return true;
    if (mpq_load(control->flush_last_waiters[0]) != me &&
        mpq_load(control->flush_last_waiters[1]) != me) {
        mpq_store(control->flush_last_waiters[mpq_load(control->flush_started) & 1], me);
        /* flush_last_waiters lists two handles that recently waited for a flush, and this handle
         * was not among them. If fork->flushed is set, this handle has waited before and was
         * probably on the list then. Other producers have since displaced it, which suggests that
         * at least three are active. On a handle's first wait, its absence from the list means
         * nothing. */
        if (mpq_load(queue->fork->flushed)) {
            mpq_store(control->flush_contention, CONTENTION_PUTS);
            return true;
        }
    }
    const uint64_t contention = mpq_load(control->flush_contention);
    if (contention != 0)
        mpq_store(control->flush_contention, contention - 1);
    return contention != 0;
}

/* Sleeps briefly before a flush, so that more puts can share it. The producers that the previous
 * flush has just woken need a moment to put their next items. Without the delay they would miss
 * this flush, and each flush would cover only half of the producers. sched_yield() is not used,
 * because it could stall all producers for the full time slice of an unrelated process. */
static void commit_delay(struct mpq_queue *queue)
{
    const uint64_t recent_ns = mpq_load(queue->control->flush_recent_ns);
    const uint64_t until =
        mpq_load(queue->control->flushed_at_ns) + mpq_min64(recent_ns / 4, COMMIT_DELAY_MAX_NS);
    const uint64_t now = queue->io->monotonic_ns(queue->io);
    if (recent_ns >= COMMIT_DELAY_THRESHOLD_NS && now < until && until - now <= COMMIT_DELAY_MAX_NS)
        queue->io->pause(queue->io, until - now);
}

static mpq_status wait_ticket(struct mpq_queue *queue, uint64_t ticket, const struct mpq_call *call,
                              struct mpq_error *error)
{
    struct mpq_control *control = queue->control;
    const struct mpq_call unchecked = {.deadline_ns = UINT64_MAX};
    uint64_t leader_deadline = 0;
    bool slept = false;
    const bool contention = is_contended(queue);
    mpq_store(queue->fork->flushed, true);
    for (;;) {
        /* Memory ordering (done): this acquire pairs with the update of flush_done in
         * flush_locked(). */
        const uint64_t done = atomic_load(&control->flush_done);
        if (done >= ticket && done > atomic_load(&control->flush_started))
            return mpq_fail_overwritten(queue, error);
        if (done >= ticket)
            return mpq_load(control->poison_errno) != 0 ? mpq_fail_poisoned(queue, error) : MPQ_OK;
        if (mpq_load(control->poison_errno) != 0)
            return mpq_fail_poisoned(queue, error);
        mpq_status status;
        if (try_become_leader(queue)) {
            if (contention)
                commit_delay(queue);
            status = lead_flush(queue, ticket, error);
        } else if (!contention) {
            status = flush_unless_done(queue, ticket, error);
        } else if (slept) {
            /* This thread has woken up, but must keep waiting, so check for signals. The check
             * acquires Python's global interpreter lock (GIL), which can take a while. It is
             * therefore skipped by a thread that wakes up to run the next flush, since delaying
             * that thread would delay every waiting put. */
            slept = false;
            status = mpq_call_check(queue, call, error);
        } else {
            uint64_t now = queue->io->monotonic_ns(queue->io);
            uint64_t timeout_ns =
                mpq_max64(LEADER_TIMEOUT_MIN_NS, 4 * mpq_load(control->flush_recent_ns));
            if (leader_deadline == 0)
                leader_deadline = now + timeout_ns;
            if (now >= leader_deadline)
                /* The flush leader appears to be stalled, so flush here. */
                return mpq_flush_now(queue, error);
            struct mpq_waiter waiter = mpq_wait_arm(&control->flush_event[ticket & 1],
                                                    &control->flush_waiting[ticket & 1]);
            if (atomic_load(&control->flush_done) >= ticket ||
                atomic_load(&control->flush_owner) == 0)
                continue;
            status = mpq_wait_sleep(queue, &waiter, &unchecked,
                                    mpq_min64(timeout_ns, MPQ_WAIT_INTERVAL_NS), error);
            slept = true;
        }
        if (status != MPQ_OK)
            return status;
    }
}

/* Adjusts the error from a flush that follows a put. The items are already in the queue, so the
 * error must not suggest that the put had no effect. MPQ_SYSTEM, MPQ_MEMORY and MPQ_NO_SPACE become
 * MPQ_FLUSH_FAILED, with a message that says to call flush() again. */
static mpq_status outcome_unknown(mpq_status status, struct mpq_error *error)
{
    /* After a success, error->message is uninitialized and must not be read. */
    if (status == MPQ_OK)
        return status;
    const size_t used = error != nullptr ? strlen(error->message) : 0;
    if (status == MPQ_REMOVED && error != nullptr)
        snprintf(error->message + used, sizeof error->message - used,
                 "; the items just put may be lost");
    if (status != MPQ_SYSTEM && status != MPQ_MEMORY && status != MPQ_NO_SPACE)
        return status;
    if (error != nullptr) {
        snprintf(
            error->message + used, sizeof error->message - used,
            "; the data just put is in the queue but may not be durable. Call flush() to retry");
        error->status = MPQ_FLUSH_FAILED;
    }
    return MPQ_FLUSH_FAILED;
}

/* ---- flushing on close */

static mpq_status sync_watermark(struct mpq_queue *queue, struct mpq_error *error)
{
    struct mpq_guard guard;
    mpq_guard_init(&guard);
    if (sigsetjmp(guard.jump, 0) != 0) {
        (void)mpq_guard_recover(&guard, queue, nullptr);
        return MPQ_OK; /* The segment was truncated. The next open counts the loss. */
    }
    MPQ_GUARD_ARM(&guard);
    const int failed = mpq_watermark_write(queue, true);
    MPQ_GUARD_DISARM(&guard);
    if (failed == 0)
        return MPQ_OK;
    mpq_poison(queue, failed, MPQ_STAGE_SEGMENT);
    mpq_fail(error, MPQ_FLUSH_FAILED,
             "%s: the final flush during close failed: %s. This handle's items were already "
             "flushed. Check the disk, close the queue in every process and open it again",
             queue->path, strerror(failed));
    error->os_errno = failed;
    return MPQ_FLUSH_FAILED;
}

mpq_status mpq_flush_on_close(struct mpq_queue *queue, struct mpq_error *error)
{
    struct mpq_control *control = queue->control;
    const bool pending = queue->last_put_ticket > atomic_load(&control->flush_done);
    mpq_status status = MPQ_OK;
    int failed = (int)mpq_load(control->poison_errno);
    if (failed == 0 && (pending || (queue->published && !mpq_visible_is_durable(queue)))) {
        status = mpq_load(queue->control_truncated) != 0 ? mpq_fail_truncated(queue, error)
                                                         : mpq_flush_now(queue, error);
        if (status != MPQ_OK)
            failed = (int)mpq_load(control->poison_errno);
        if (status != MPQ_OK && failed == 0)
            failed = error->os_errno != 0 ? error->os_errno : EIO;
    }
    /* Memory ordering (close result): store the result before mpq_leave runs. After mpq_leave,
     * wait_for_close_flush stops waiting and must find the result. */
    atomic_store(&queue->close_flush_result, 1 + (uint32_t)failed);
    if (status == MPQ_OK && failed != 0 && pending && !mpq_load(queue->failure_reported))
        /* The queue is poisoned, so this handle's last puts cannot be flushed. */
        return mpq_fail_poisoned(queue, error);
    if (failed != 0 || mpq_load(queue->control_truncated) != 0 || mpq_load(queue->removed) != 0)
        return status;
    /* Under the interval policy, also flush the items of other producers. Those producers may have
     * died before their timer threads could flush. */
    if (mpq_interval_unsynced(queue) && mpq_flush_now(queue, error) == MPQ_FLUSH_FAILED)
        return MPQ_FLUSH_FAILED;
    if (mpq_load(queue->fork->flushed) || queue->published)
        status = sync_watermark(queue, error);
    return status;
}

/* Waits for the result of the final flush in mpq_close. A put calls this if another thread closed
 * the handle after the put published its items. The final flush includes those items. */
static mpq_status wait_for_close_flush(struct mpq_queue *queue, const struct mpq_call *call,
                                       struct mpq_error *error)
{
    mpq_io *io = queue->io;
    uint32_t close_result;
    for (;;) { /* mpq_pause cannot be used here, because the control file may be unmapped. */
        /* Memory ordering (close result): this acquire pairs with the release in mpq_leave. */
        const bool forked =
            atomic_load_explicit(&queue->fork->incarnation, memory_order_acquire) == 0;
        close_result = atomic_load(&queue->close_flush_result);
        if (close_result != 0 || forked || io->monotonic_ns(io) >= call->deadline_ns)
            /* Stop waiting in a forked child too, which would never see the result of the parent's
             * close. */
            break;
        io->pause(io, MPQ_MS);
        if (call->check != nullptr && call->check(call->arg) != 0)
            return MPQ_INTERRUPTED;
    }
    if (close_result == 1)
        return MPQ_OK;
    mpq_fail(error, MPQ_FLUSH_FAILED,
             "%s: this handle was closed before the put was flushed%s; the data is in the queue "
             "but may not be durable. Open the queue again and call flush()",
             queue->path, close_result != 0 ? ", and its last flush failed" : "");
    if (error != nullptr)
        error->os_errno = close_result != 0 ? (int)close_result - 1 : EIO;
    return MPQ_FLUSH_FAILED;
}

mpq_status mpq_finish_put(struct mpq_queue *queue, uint64_t ticket, bool reported,
                          const struct mpq_call *call, struct mpq_error *error)
{
    mpq_status status = mpq_enter(queue, call, error);
    if (status == MPQ_CLOSED)
        return ticket == 0 ? MPQ_OK : wait_for_close_flush(queue, call, error);
    if (status != MPQ_OK)
        return status;
    if (ticket == MPQ_TICKET_OWN)
        status = mpq_flush_now(queue, error);
    else if (ticket != 0)
        status = wait_ticket(queue, ticket, call, error);
    status = outcome_unknown(status, error);
    if (reported)
        status = mpq_report_failure(queue, status);
    if (status == MPQ_OK) {
        struct mpq_tail_snapshot tail = mpq_tail_read(queue->control);
        uint64_t next = MPQ_POSITION_GEN(tail.position) + 1;
        uint64_t now = queue->io->monotonic_ns(queue->io);
        /* Prepare the next segment in advance once the current one is half full.
         *
         * An item larger than segment_size gets an oversized segment. If the current segment is one
         * of those, do not prepare the next, because the next item may be just as large. A segment
         * of the normal size could not hold it, but would still count toward max_segments. */
        const uint64_t bytes = mpq_load(mpq_ring_at(queue, next - 1)->bytes);
        if (MPQ_POSITION_OFF(tail.position) > mpq_min64(bytes, queue->segment_size) / 2 &&
            MPQ_POSITION_OFF(tail.position) <= queue->segment_size &&
            !mpq_ring_ready(queue, next) && mpq_ring_has_space(queue, next) &&
            MPQ_STATE_CODE(mpq_load(mpq_ring_at(queue, next)->state)) != MPQ_RING_PREPARING &&
            now >= queue->prepare_after_ns) {
            /* The segment is not needed yet, so do not wait for another preparer or for the lock on
             * meta, because the other process may be suspended. If the preparation fails, a later
             * put tries again. */
            const struct mpq_call nonblocking = {0, call->check, call->arg};
            if (mpq_segment_prepare(queue, next, queue->segment_size, &nonblocking, nullptr) !=
                MPQ_OK)
                queue->prepare_after_ns = now + MPQ_WAIT_INTERVAL_NS;
        }
    }
    mpq_exit(queue);
    return status;
}

mpq_status mpq_put_flush(struct mpq_queue *queue, uint64_t ticket, const struct mpq_call *call,
                         struct mpq_error *error)
{
    return mpq_finish_put(queue, ticket, true, call, error);
}

static mpq_status flush_published(struct mpq_queue *queue, bool with_acks,
                                  const struct mpq_call *call, struct mpq_error *error)
{
    mpq_status status = mpq_enter(queue, call, error);
    if (status != MPQ_OK)
        return status;
    const uint64_t ticket = atomic_load(&queue->control->flush_started) + 1;
    status = mpq_report_failure(queue, wait_ticket(queue, ticket, call, error));
    if (status == MPQ_OK && with_acks)
        status = queue->callbacks->sync_acks(queue, error);
    mpq_exit(queue);
    return status;
}

mpq_status mpq_flush(struct mpq_queue *queue, const struct mpq_call *call, struct mpq_error *error)
{
    return flush_published(queue, true, call, error);
}

/* Flushes puts but not acks. Use this to make the copy of an item durable before removing the
 * original. mpq_flush() is unsuitable for that, because it also fails if unrelated acks cannot be
 * saved. The caller would then keep the original although the copy exists, and each retry would add
 * another copy. */
mpq_status mpq_flush_puts(struct mpq_queue *queue, const struct mpq_call *call,
                          struct mpq_error *error)
{
    return flush_published(queue, false, call, error);
}
