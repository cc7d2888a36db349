/* reclaim.c - Free resolved segments by deleting their files or keeping them for reuse.
 *
 * The ring is the series of consecutive segments from oldest_generation to the tail. A segment
 * leaves the ring once the window start has passed it. If it still has held items, it is detached:
 * its file stays until those items are resolved, and the segments after it are freed as usual.
 * See trim.c and retry/compaction.c for how the space of detached segments is limited.
 *
 * I1. A segment is freed only if it is below the window start of both cursor slots, and both slots
 *     have committed all of its resolved marks.
 * I2. Segment files are missing only below the window start, so recovery, which scans from there,
 *     can treat a missing file as a loss.
 * I3. Nothing is freed while the queue is poisoned by a failed flush. */
#include "ack/reclaim.h"

#include <errno.h>
#include <pthread.h>

#include "base/linux.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "shm/meta.h"
#include "shm/sigbus.h"
#include "shm/wait.h"
#include "log/segment.h"
#include "log/quarantine.h"
#include "log/segment_delete.h"
#include "producer/dedup_file.h"
#include "ack/inflight.h"
#include "ack/trim.h"

/* Returns true if the file of a freed segment may be kept for reuse instead of being deleted. Both
 * of these conditions must hold:
 * - The segment is recent enough for producers to find its file. They search for reusable files
 *   only in the MPQ_KEPT_RANGE generations before oldest_generation.
 * - Keeping the file exceeds neither keep_segments nor max_segments. The check of max_segments
 *   allows for one preallocated segment after the tail. */
static bool may_keep(const struct mpq_queue *queue, uint64_t generation)
{
    const struct mpq_control *control = queue->control;
    const uint64_t oldest = mpq_load(control->oldest_generation);
    const uint64_t live = mpq_ring_used(queue, MPQ_POSITION_GEN(mpq_tail_position(control)) + 1);
    uint32_t kept = 0;
    for (uint64_t back = 1; back <= MPQ_KEPT_RANGE && back <= oldest; back++)
        kept += mpq_ring_is_kept(queue, oldest - back);
    return oldest - generation < MPQ_KEPT_RANGE / 2 && kept < mpq_load(control->keep_segments) &&
           live + kept <= mpq_ring_limit(queue);
}

/* Returns true if a segment file is suitable for reuse. A file that received a large body is slow
 * to flush (see producer/body.c), so it is reused only under the policy `none`. */
static bool is_reusable(struct mpq_queue *queue, uint64_t generation)
{
    struct mpq_control *control = queue->control;
    if (generation > mpq_load(control->large_body_generation))
        return true;
    if (mpq_load(control->durability) != MPQ_DURABILITY_NONE)
        return false;
    /* This file is slow to flush, and must be deleted instead of reused if the policy later changes
     * from `none`. Only files whose generation is at most large_body_generation count as slow, but
     * reuse gives this file a new, higher generation. Raise large_body_generation to the highest
     * generation that the file can get, so that the file still counts as slow. */
    mpq_atomic_max(&control->large_body_generation, MPQ_POSITION_GEN(mpq_tail_position(control)) +
                                                        mpq_load(control->keep_segments) + 1);
    return true;
}

/* Subtracts `bytes` from wanted_bytes, the space needed by a put that failed because the disk was
 * full. The `retain` option is ignored until wanted_bytes reaches 0, so that acked segments are
 * freed to make room. */
static void reduce_wanted(struct mpq_control *control, uint64_t bytes)
{
    uint64_t wanted = mpq_load(control->wanted_bytes);
    (void)atomic_compare_exchange_strong(&control->wanted_bytes, &wanted,
                                         wanted - mpq_min64(wanted, bytes));
}

static bool free_segment(struct mpq_queue *queue, uint64_t generation, bool *kept)
{
    struct mpq_control *control = queue->control;
    struct mpq_ring_entry *entry = mpq_ring_at(queue, generation);
    const uint64_t bytes = mpq_load(entry->bytes);
    const bool known = mpq_load(entry->generation) == generation;
    reduce_wanted(control, known ? bytes & ~MPQ_RING_CORRUPT : queue->segment_size);
    *kept = known && bytes == queue->segment_size && may_keep(queue, generation) &&
            is_reusable(queue, generation);
    if (*kept) {
        /* The file stays on disk, while later segments may be deleted. Set its `detached` flag,
         * which tells recovery that those segments were reclaimed and not lost. The flag is not
         * synced. If a power cut loses both the flag and the cursor, the only harm is that recovery
         * reports a loss that did not happen. */
        mpq_guarded_lock(queue);
        (void)mpq_roll_set_detached(queue, mpq_segment_map(queue, generation, nullptr));
        mpq_guarded_unlock(queue);
        atomic_store(&entry->state, MPQ_STATE(0, MPQ_RING_KEPT));
        return true;
    }
    char name[MPQ_NAME_MAX];
    mpq_segment_name(generation, name);
    if (mpq_segment_delete(queue, name) != 0 && errno != ENOENT &&
        (errno != EISDIR || !mpq_segment_quarantine(queue, generation)))
        return false;
    if (known) {
        /* A size of 0 tells mpq_segments_evict_freed() that the file was deleted. */
        mpq_store(entry->bytes, 0);
        atomic_store(&entry->state, MPQ_STATE(0, MPQ_RING_EMPTY));
    }
    atomic_fetch_add_explicit(&control->segments_removed, 1, memory_order_relaxed);
    return true;
}

/* Deletes the file, if any, that was kept for reuse but is now too old for producers to find. They
 * search only the MPQ_KEPT_RANGE generations before `oldest`, the first segment in use. */
static void expire_kept(struct mpq_queue *queue, uint64_t oldest)
{
    const uint64_t generation = oldest - MPQ_KEPT_RANGE - 1;
    uint64_t state = MPQ_STATE(0, MPQ_RING_KEPT);
    bool kept;
    if (oldest > MPQ_KEPT_RANGE && mpq_ring_is_kept(queue, generation) &&
        atomic_compare_exchange_strong(&mpq_ring_at(queue, generation)->state, &state,
                                       MPQ_STATE(0, MPQ_RING_EMPTY)))
        (void)free_segment(queue, generation, &kept);
}

/* Unlinks a freed segment's name a second time. A producer that was suspended while preparing that
 * segment may create the file again, after the first unlink but before oldest_generation advances.
 * Such a file is always removed: either the producer sees the new oldest_generation and removes the
 * file itself (log/segment_prepare.c), or this call does. */
static void unlink_again(struct mpq_queue *queue, uint64_t generation)
{
    char name[MPQ_NAME_MAX];
    mpq_segment_name(generation, name);
    (void)queue->io->unlink(queue->io, mpq_dir_fd(queue), name);
}

/* Returns how long resolved segments are kept. That is the `retain` option, or the minimum set by
 * mpq_retain_at_least() if the minimum is longer. */
static uint64_t retention_ns(struct mpq_queue *queue)
{
    return mpq_max64(mpq_load(queue->control->retain_ns), mpq_load(queue->min_retention_ns));
}

/* Returns true if a retention period is set and producers do not need the space. */
static bool may_retain(struct mpq_queue *queue)
{
    struct mpq_control *control = queue->control;
    if (retention_ns(queue) == 0)
        return false;
    /* Stop retaining acked segments if the disk is nearly full, or if a put has failed for lack of
     * disk space (wanted_bytes). The second check is needed because a very large item or a disk
     * quota can make a put fail while the filesystem still reports free space. */
    if (mpq_disk_is_short(queue, 0) || mpq_load(control->wanted_bytes) != 0)
        return false;
    uint64_t needed = MPQ_POSITION_GEN(mpq_tail_position(control)) + 2;
    /* Retain acked segments only while max_segments leaves room for the segments that producers
     * need. They normally need two more segments after the tail. A producer that is waiting for
     * space may have an item that is too large for the prepared segments, so it needs one segment
     * beyond those.
     *
     * The limits `capacity` and `max_bytes` are not checked, because acked items do not count
     * toward them. */
    while (mpq_load(control->space_waiting) != 0 && mpq_ring_ready(queue, needed))
        needed++;
    return mpq_ring_has_space(queue, needed);
}

void mpq_limit_retention(struct mpq_queue *queue, uint64_t wall_ns)
{
    mpq_store(queue->retention_limit_ns, wall_ns);
}

void mpq_retain_at_least(struct mpq_queue *queue, uint64_t ns)
{
    mpq_store(queue->min_retention_ns, ns);
}

/* Returns the wall-clock time at which a retention period starts. `since` is the recorded start, or
 * 0 if there is none, in which case the period starts at `now`. The period also restarts at `now`
 * if the clock was set back to before `since`, because the segment might otherwise be kept
 * indefinitely. */
static uint64_t period_start(uint64_t since, uint64_t now)
{
    return since != 0 && since <= now ? since : now;
}

/* Returns true if the `retain` option requires a resolved segment to be kept for longer. `since` is
 * the start of its retention period. */
static bool retained(struct mpq_queue *queue, uint64_t since)
{
    if (!may_retain(queue))
        return false;
    const uint64_t now = queue->io->wall_ns(queue->io);
    const uint64_t limit = mpq_load(queue->retention_limit_ns);
    const uint64_t until = limit != 0 ? mpq_min64(limit, now) : now;
    return until < since || until - since < retention_ns(queue);
}

static bool is_durably_resolved(const struct mpq_consumer *consumer,
                                const struct mpq_held_segment *segment)
{
    const uint64_t *slots = consumer->slot_committed_mark_number;
    return segment->items == 0 && segment->last_mark_number <= mpq_min64(slots[0], slots[1]);
}

/* Starts the retention period of each resolved segment in the ring below `end`. The period of a
 * segment with held items starts only when those items are resolved. */
static void start_retention(struct mpq_consumer *consumer, uint64_t end)
{
    struct mpq_queue *queue = consumer->queue;
    if (retention_ns(queue) == 0)
        return;
    const uint64_t now = queue->io->wall_ns(queue->io);
    mpq_mutex_lock(&consumer->mutex);
    for (uint64_t generation = mpq_load(queue->control->oldest_generation); generation < end;
         generation++) {
        struct mpq_ring_entry *entry = mpq_ring_at(queue, generation);
        const struct mpq_held_segment *held = mpq_held_segment(consumer, generation);
        const bool resolved = held == nullptr || is_durably_resolved(consumer, held);
        const uint64_t before = mpq_load(entry->freed_at);
        const uint64_t since = resolved ? period_start(before, now) : 0;
        /* Skip an unchanged value, because even storing the same value would make the kernel write
         * the control file's page to disk again. */
        if (since != before)
            mpq_store(entry->freed_at, since);
    }
    mpq_mutex_unlock(&consumer->mutex);
}

/* Returns true if the `retain` option still keeps this segment. The caller frees segments in order,
 * so it then stops and keeps the later segments too.
 *
 * Returns false for a segment that has unresolved items, because its retention period has not
 * started. The caller keeps the file of that segment for those items, but goes on to free the later
 * segments. */
static bool retained_in_ring(struct mpq_queue *queue, uint64_t generation)
{
    const uint64_t since = mpq_load(mpq_ring_at(queue, generation)->freed_at);
    return since != 0 && retained(queue, since);
}

/* Returns true if the segment's file must be kept. A file is kept until both cursor slots show that
 * all its items are resolved. If the file is no longer needed, this function also frees the
 * consumer's in-memory state for the segment. */
static bool is_needed(struct mpq_consumer *consumer, uint64_t generation)
{
    mpq_mutex_lock(&consumer->mutex);
    struct mpq_held_segment *segment = mpq_held_segment(consumer, generation);
    const bool needed = segment != nullptr && !is_durably_resolved(consumer, segment);
    if (segment != nullptr && !needed)
        mpq_held_segment_remove(consumer, segment);
    mpq_mutex_unlock(&consumer->mutex);
    return needed;
}

/* Durably records in a segment's header that the file is kept for unresolved items while later
 * files are freed, so that recovery does not report those files as lost. If the sync fails,
 * poisons the queue and returns false. */
static bool detach(struct mpq_consumer *consumer, uint64_t generation)
{
    struct mpq_queue *queue = consumer->queue;
    mpq_mutex_lock(&consumer->mutex);
    /* The mapping stays valid after the unlock, because releasing it requires cursor_mutex, which
     * this thread holds. */
    struct mpq_segment *mapping = mpq_held_segment(consumer, generation)->mapping;
    mpq_mutex_unlock(&consumer->mutex);
    if (!mpq_roll_set_detached(queue, mapping))
        return true;
    if (queue->io->msync(queue->io, mapping->base, MPQ_SEGMENT_FIRST) != 0) {
        mpq_poison(queue, errno, MPQ_STAGE_SEGMENT);
        return false;
    }
    mpq_release_pages(queue->io, mapping->base, mapping->bytes);
    return true;
}

/* Frees the segment files numbered below `end`, oldest first, but keeps those that still have
 * unresolved items. Stops at the first segment that the `retain` option keeps, or at the first
 * failure. */
static void advance_ring(struct mpq_consumer *consumer, uint64_t end)
{
    struct mpq_queue *queue = consumer->queue;
    struct mpq_control *control = queue->control;
    const uint64_t first = mpq_load(control->oldest_generation);
    uint64_t oldest = first;
    struct mpq_error error;
    start_retention(consumer, end);
    while (oldest < end && !retained_in_ring(queue, oldest)) {
        const bool needed = is_needed(consumer, oldest);
        bool kept = true;
        /* Save the deduplication keys before deleting the frames that contain them. */
        if ((oldest == first && mpq_dedup_save(queue, &error) != MPQ_OK) ||
            !(needed ? detach(consumer, oldest) : free_segment(queue, oldest, &kept))) {
            mpq_store(control->unreclaimed, end - oldest);
            break;
        }
        mpq_counter_add(control->held_segments, needed);
        atomic_store(&control->oldest_generation, ++oldest);
        if (mpq_load(control->extra_segments) != 0)
            mpq_ring_count_extra(queue);
        if (!kept)
            unlink_again(queue, oldest - 1);
        expire_kept(queue, oldest);
        mpq_store(control->unreclaimed, 0);
    }
}

/* Returns true if the `retain` option still keeps a detached segment whose items are all resolved.
 * Starts the segment's retention period if it has not started yet.
 *
 * The start time is stored in the segment's ring entry, so that the period does not restart with
 * each new consumer. However, the ring table is circular, so a new segment eventually takes over
 * that entry. If the tail is at least MPQ_RING / 2 generations ahead, the time is therefore kept
 * only in memory. */
static bool retained_detached(struct mpq_queue *queue, struct mpq_held_segment *segment)
{
    if (retention_ns(queue) == 0)
        return false;
    const uint64_t tail = MPQ_POSITION_GEN(mpq_tail_position(queue->control));
    const bool has_entry = tail - segment->generation < MPQ_RING / 2;
    struct mpq_ring_entry *entry = mpq_ring_at(queue, segment->generation);
    const uint64_t before = has_entry ? mpq_load(entry->freed_at) : segment->freed_at;
    segment->freed_at = period_start(before, queue->io->wall_ns(queue->io));
    if (has_entry && segment->freed_at != before)
        mpq_store(entry->freed_at, segment->freed_at);
    return retained(queue, segment->freed_at);
}

/* Returns the first generation above `after` whose detached segment can be freed now, or 0 if there
 * is none. */
static uint64_t next_to_free(struct mpq_consumer *consumer, uint64_t after)
{
    struct mpq_queue *queue = consumer->queue;
    const uint64_t oldest = mpq_load(queue->control->oldest_generation);
    uint64_t found = 0;
    mpq_mutex_lock(&consumer->mutex);
    for (uint32_t i = 0; i < consumer->held.count && found == 0; i++) {
        struct mpq_held_segment *segment = &consumer->held.segments[i];
        if (segment->generation > after && segment->generation < oldest &&
            is_durably_resolved(consumer, segment) && !retained_detached(queue, segment))
            found = segment->generation;
    }
    mpq_mutex_unlock(&consumer->mutex);
    return found;
}

/* Recounts the detached segments, and returns true if any of them has disk space left to free. Also
 * records that reclamation has been attempted for all segments numbered below `end`. */
static bool count_detached(struct mpq_consumer *consumer, uint64_t end)
{
    mpq_mutex_lock(&consumer->mutex);
    consumer->reclaimed = mpq_max64(consumer->reclaimed, end);
    mpq_held_count_detached(consumer);
    const bool unfreed = consumer->held.unfreed;
    mpq_mutex_unlock(&consumer->mutex);
    return unfreed;
}

/* Frees the detached segments whose held items are durably resolved and whose `retain` period, if
 * any, has ended. */
static void free_detached(struct mpq_consumer *consumer)
{
    struct mpq_queue *queue = consumer->queue;
    struct mpq_error error;
    bool freed = false, kept;
    for (uint64_t generation = 0; (generation = next_to_free(consumer, generation)) != 0;) {
        if (!freed && mpq_dedup_save(queue, &error) != MPQ_OK)
            break;
        if (!free_segment(queue, generation, &kept))
            continue;
        /* The segment is no longer needed, so is_needed() removes it from consumer->held. */
        (void)is_needed(consumer, generation);
        if (retention_ns(queue) != 0)
            /* Recount the detached segments, because may_retain() checks whether the remaining ones
             * leave enough space for producers. */
            (void)count_detached(consumer, 0);
        freed = true;
    }
}

/* Releases the consumer's cached mapping for zero-copy views if its segment is numbered below
 * `end`. The mapping would keep the file's disk blocks allocated after the file is deleted. */
static void drop_cached_view(struct mpq_consumer *consumer, uint64_t end)
{
    struct mpq_segment *view = nullptr;
    mpq_mutex_lock(&consumer->mutex);
    if (consumer->view != nullptr && consumer->view->generation < end) {
        view = consumer->view;
        consumer->view = nullptr;
    }
    mpq_mutex_unlock(&consumer->mutex);
    mpq_segment_release(view);
}

static void reclaim_segments(struct mpq_consumer *consumer)
{
    struct mpq_queue *queue = consumer->queue;
    struct mpq_control *control = queue->control;
    /* A closed consumer must not free segments, because another process may be the consumer now. */
    if (consumer->cursor_file.number < 0)
        return;
    const uint64_t end =
        MPQ_POSITION_GEN(mpq_min64(consumer->slot_position[0], consumer->slot_position[1]));
    const uint64_t used = mpq_ring_used(queue, 0);
    const uint64_t wanted = mpq_load(control->wanted_bytes);
    drop_cached_view(consumer, end);
    /* Free the detached segments first. If disk space is short, `retain` is ignored until enough is
     * free, and the oldest acked items should be the first to go. */
    free_detached(consumer);
    if (mpq_load(control->poison_errno) == 0)
        advance_ring(consumer, end);
    if (count_detached(consumer, end) && !may_retain(queue)) {
        mpq_trim(consumer);
        (void)count_detached(consumer, end);
    }
    /* A put that fails on a full disk sets wanted_bytes, which makes reclamation ignore `retain`.
     * Subtract the amount that this reclamation was asked to free, even if it freed less. The put
     * may never be repeated, and items that are acked later should be retained again. */
    reduce_wanted(control, wanted);
    mpq_guarded_lock(queue);
    mpq_segments_evict_freed(queue);
    mpq_guarded_unlock(queue);
    if (mpq_ring_used(queue, 0) != used)
        mpq_wake_next(queue, &control->space_event, &control->space_waiting);
}

void mpq_reclaim(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_UNLOCKED(&consumer->mutex);
    struct mpq_queue *queue = consumer->queue;
    if (mpq_load(queue->control->poison_errno) != 0 || mpq_check_control(queue, nullptr) != MPQ_OK)
        return;
    pthread_mutex_lock(&consumer->cursor_mutex);
    struct mpq_guard guard;
    mpq_guard_init(&guard);
    if (sigsetjmp(guard.jump, 0) != 0) {
        (void)mpq_guard_recover(&guard, queue, nullptr);
    } else {
        MPQ_GUARD_ARM(&guard);
        reclaim_segments(consumer);
        MPQ_GUARD_DISARM(&guard);
    }
    pthread_mutex_unlock(&consumer->cursor_mutex);
}
