/* compaction.c - Free segments that contain only a few delayed items.
 *
 * A held item is an item that the ack window has moved past but that may still be delivered. A
 * detached segment stays on disk for its held items while later segments are reclaimed.
 *
 * A held item keeps its whole segment from being reclaimed. If such segments use up max_segments or
 * the disk, producers find the queue full although it contains little data. The consumer then moves
 * the items of the emptiest segment to the tail, as in requeue.c, one batch at a time. Delivery
 * never depends on compaction. If a segment cannot be compacted, ack/trim.c frees the disk blocks
 * of its resolved frames instead.
 *
 * I1. Compaction always ends in an idle queue, instead of copying the same items from file to file
 *     forever. A file is compacted only if the copies of its items would take at most half of it.
 *     Suppose that a batch is copied out of file A while the tail is in file B. This makes B a
 *     candidate for compaction only if the batch does not fit in B, although B is at least half
 *     empty. The batch is then larger than half of B but at most half of A, so B is smaller than A.
 *     (Files can be smaller than segment_size.) Each batch thus adds at most one candidate, which
 *     is smaller than the batch's source, so the process must end.
 * I2. There is space for the copies, because they may use spare segments that producers cannot use.
 * I3. If an item is ready or the reserve is non-blocking, compaction delays the reserve by at most
 *     one batch of moves for every BATCH_ITEMS items that the caller requested. */
#include "retry/compaction.h"

#include "log/flush.h"
#include "log/segment.h"
#include "producer/put.h"
#include "ack/attempts.h"
#include "ack/corruption.h"
#include "ack/timer.h"
#include "retry/item_copy.h"
#include "retry/requeue.h"

/* The most items that compaction moves in one batch, which shares one flush. */
#define BATCH_ITEMS 256u
#define RETRY_NS (1000 * MPQ_MS)

/* Returns true if copies of the held items would take at most half of the segment's file (I1). */
static bool is_sparse(const struct mpq_queue *queue, const struct mpq_held_segment *segment)
{
    return MPQ_SEGMENT_FIRST + 2 * mpq_held_weight(segment) <=
           mpq_min64(segment->mapping->bytes, queue->segment_size);
}

/* Returns the segment to compact, or NULL if space is not short or no segment qualifies. A segment
 * qualifies if it is detached, its held items are all delayed, and their copies would fill at most
 * half of it. The emptiest such segment is chosen.
 *
 * Space is short if the disk is nearly full. It is also short if at least three quarters of
 * max_segments are in use and at least one quarter of max_segments are detached. */
static const struct mpq_held_segment *select_segment(const struct mpq_consumer *consumer)
{
    const struct mpq_queue *queue = consumer->queue;
    const uint64_t limit = mpq_load(queue->control->max_segments) - 1;
    const uint64_t oldest = mpq_load(queue->control->oldest_generation);
    if (MPQ_LIKELY(4 * (uint64_t)consumer->held.count < limit && !consumer->held.disk_short))
        return nullptr;
    const struct mpq_held_segment *emptiest = nullptr;
    uint64_t detached = 0;
    for (uint32_t i = 0; i < consumer->held.count; i++) {
        const struct mpq_held_segment *segment = &consumer->held.segments[i];
        if (segment->generation >= oldest || segment->items == 0 ||
            (segment->trimmed_bytes != 0 && segment->active != 0))
            continue;
        detached++;
        if (segment->active == 0 && segment->mapping != nullptr && is_sparse(queue, segment) &&
            (emptiest == nullptr || mpq_held_weight(segment) < mpq_held_weight(emptiest)))
            emptiest = segment;
    }
    const uint64_t ring = MPQ_POSITION_GEN(mpq_tail_position(queue->control)) + 1 - oldest;
    const bool ring_short = 4 * (ring + detached) >= 3 * limit && 4 * detached >= limit;
    return ring_short || consumer->held.disk_short ? emptiest : nullptr;
}

/* Returns true if the consumer should start a new segment so that an oversized file can be freed.
 * An item larger than segment_size gets a file of its own size. Even after the item is acked, that
 * file cannot be freed while it is the queue's last segment. */
static bool must_roll(const struct mpq_consumer *consumer)
{
    const uint64_t position = consumer->record.window_position;
    return MPQ_UNLIKELY(MPQ_POSITION_OFF(position) > consumer->queue->segment_size) &&
           position == mpq_tail_position(consumer->queue->control);
}

bool mpq_compaction_due(const struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    return !consumer->compacting && (must_roll(consumer) || select_segment(consumer) != nullptr) &&
           mpq_now(consumer) >= consumer->compact_after_ns;
}

void mpq_compaction_note_copy(struct mpq_consumer *consumer, uint64_t end, uint64_t due)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_copies *copies = &consumer->copies;
    const bool first = copies->end <= consumer->read_position;
    copies->first_due = first ? due : mpq_min64(copies->first_due, due);
    copies->last_due = first ? due : mpq_max64(copies->last_due, due);
    copies->end = mpq_max64(copies->end, end);
}

struct copies {
    uint64_t seqs[BATCH_ITEMS];
    uint64_t deadlines[BATCH_ITEMS];
    uint64_t dues[BATCH_ITEMS]; /* the due time of each copy, in ns since 1970 */
    /* If limits[i] is not 0, copy i gets an attempt count below that value. limits[i] is
     * max_attempts if the item's last failure may have been caused by another item, and 0
     * otherwise. Such an item must be delivered once more before it can be dead-lettered, but a
     * copy whose count has reached max_attempts is dead-lettered at once. */
    uint32_t limits[BATCH_ITEMS];
    struct mpq_item_copy *items[BATCH_ITEMS];
    struct mpq_item_in in[BATCH_ITEMS];
    uint32_t count;
};

/* Selects a batch of the segment's delayed items and changes them to MPQ_ENTRY_MOVING. */
static void gather(struct mpq_consumer *consumer, const struct mpq_held_segment *segment,
                   struct copies *copies)
{
    uint64_t bytes = 0;
    for (uint32_t i = 0; i < segment->count && copies->count < BATCH_ITEMS; i++) {
        struct mpq_entry *entry = &segment->entries[i];
        if (entry->state != MPQ_ENTRY_DELAYED)
            continue;
        bytes += entry->extent;
        if (copies->count != 0 && bytes > consumer->queue->segment_size / 16)
            return;
        copies->seqs[copies->count] = entry->seq;
        copies->limits[copies->count] = entry->attributed ? 0 : mpq_attempts_limit(consumer);
        copies->deadlines[copies->count] = mpq_heap_rank(&consumer->delays, entry);
        copies->dues[copies->count++] = mpq_delay_due(consumer, entry);
        /* A delivery whose lease has expired can normally still be acked. Clear the token so that
         * such an ack fails as stale from now on, even if the move fails. */
        entry->token = 0;
        mpq_delay_end(consumer, entry, MPQ_ENTRY_MOVING);
        mpq_count_moving(consumer, 1);
    }
}

/* Builds an in-memory copy of item `seq`. `due` is the copy's due time in ns since 1970. If `limit`
 * is not 0, the copy's attempt count is kept below it. If the item's frame is corrupt, resolves the
 * item as lost, saves the error for the next reserve and returns MPQ_CORRUPT. */
static mpq_status build_copy(struct mpq_consumer *consumer, uint64_t seq, uint64_t due,
                             uint32_t limit, struct mpq_item_copy **copy)
{
    const struct mpq_copy_args args = {
        .target = MPQ_COPY_TO_TAIL, .not_before = due, .max_attempts = limit};
    struct mpq_error error;
    /* Leave out the failure history, because it could be far larger than the item. */
    const mpq_status status = mpq_move_copy(consumer, seq, args, false, copy, &error);
    if (status == MPQ_CORRUPT)
        mpq_defer_error(consumer, &error);
    return status;
}

/* Builds a copy of each item in the batch, and removes corrupt items from the batch. Returns true
 * if every remaining item has a copy that includes its due time. */
static bool build_copies(struct mpq_consumer *consumer, struct copies *copies)
{
    uint32_t kept = 0;
    bool complete = true;
    for (uint32_t i = 0; i < copies->count; i++) {
        struct mpq_item_copy *copy = nullptr;
        if (build_copy(consumer, copies->seqs[i], copies->dues[i], copies->limits[i], &copy) ==
            MPQ_CORRUPT)
            continue;
        complete &= copy != nullptr && copy->in.delayed;
        copies->seqs[kept] = copies->seqs[i];
        copies->deadlines[kept] = copies->deadlines[i];
        copies->dues[kept] = copies->dues[i];
        copies->items[kept] = copy;
        if (copy != nullptr)
            copies->in[kept] = copy->in;
        kept++;
    }
    copies->count = kept;
    return complete;
}

/* Called after a batch could not be moved. Makes its items delayed again, and suspends compaction
 * for RETRY_NS. This needs more memory only if other items were added to the delay heap during the
 * move. */
static void abort_batch(struct mpq_consumer *consumer, const struct copies *copies)
{
    mpq_io *io = consumer->queue->io;
    mpq_mutex_lock(&consumer->mutex);
    for (uint32_t i = 0; i < copies->count && !consumer->closed; i++) {
        struct mpq_entry *entry = mpq_entry_of(consumer, copies->seqs[i]);
        if (entry->seq != copies->seqs[i] || entry->state != MPQ_ENTRY_MOVING)
            continue;
        /* If memory runs out, the remaining items of the batch stay in the queue, but only the next
         * consumer can deliver them. */
        if (!mpq_heap_reserve(io, &consumer->delays)) {
            struct mpq_error error;
            (void)mpq_fail_memory(consumer, &error);
            mpq_defer_error_locked(consumer, &error);
            break;
        }
        mpq_count_moving(consumer, -1);
        mpq_delay_begin(consumer, entry, copies->deadlines[i]);
    }
    consumer->compact_after_ns = mpq_deadline_after(consumer, RETRY_NS);
    mpq_mutex_unlock(&consumer->mutex);
}

static mpq_status note_batch(struct mpq_consumer *consumer, const struct copies *copies,
                             struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    const uint64_t end = mpq_tail_position(consumer->queue->control);
    for (uint32_t i = 0; i < copies->count; i++)
        mpq_compaction_note_copy(consumer, end, copies->dues[i]);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

static void move_batch(struct mpq_consumer *consumer, struct copies *copies)
{
    struct mpq_queue *queue = consumer->queue;
    struct mpq_error error;
    mpq_status status = build_copies(consumer, copies) ? MPQ_OK : MPQ_MEMORY;
    if (status == MPQ_OK && copies->count != 0)
        status = mpq_put_copies(queue, copies->in, copies->count, &error);
    for (uint32_t i = 0; i < copies->count; i++)
        queue->io->free(queue->io, copies->items[i]);
    if (status == MPQ_OK)
        status = note_batch(consumer, copies, &error);
    /* Flush the copies before acking the originals, even under the policy `none`. The ack
     * overwrites the due time in the original's mark. If that mark reaches the disk but a power cut
     * loses the ack, the next consumer needs the copy to restore the due time (see
     * consumer/copies.c). */
    if (status == MPQ_OK && mpq_load(queue->control->durability) == MPQ_DURABILITY_NONE)
        status = mpq_flush_now(queue, &error);
    if (status == MPQ_OK)
        status = mpq_move_commit(consumer, copies->seqs, copies->count, &error);
    if (status != MPQ_OK)
        abort_batch(consumer, copies);
}

static void roll_tail(struct mpq_consumer *consumer)
{
    struct mpq_error error;
    const mpq_status status = mpq_put_roll(consumer->queue, &error);
    mpq_mutex_lock(&consumer->mutex);
    if (status != MPQ_OK || must_roll(consumer))
        consumer->compact_after_ns = mpq_deadline_after(consumer, RETRY_NS);
    mpq_mutex_unlock(&consumer->mutex);
}

bool mpq_compaction_run(struct mpq_consumer *consumer)
{
    mpq_io *io = consumer->queue->io;
    struct copies *copies = nullptr;
    if (!mpq_move_begin(consumer))
        return false;
    mpq_mutex_lock(&consumer->mutex);
    const bool due = mpq_compaction_due(consumer);
    const struct mpq_held_segment *segment = due ? select_segment(consumer) : nullptr;
    const bool roll = due && segment == nullptr && must_roll(consumer);
    if (segment != nullptr) {
        copies = io->alloc(io, sizeof *copies);
        consumer->compacting = copies != nullptr;
        if (copies != nullptr)
            gather(consumer, segment, copies);
        else
            consumer->compact_after_ns = mpq_deadline_after(consumer, RETRY_NS);
    }
    mpq_mutex_unlock(&consumer->mutex);
    if (copies != nullptr) {
        move_batch(consumer, copies);
        io->free(io, copies);
        mpq_mutex_lock(&consumer->mutex);
        consumer->compacting = false;
        consumer->compacted += BATCH_ITEMS;
        mpq_mutex_unlock(&consumer->mutex);
    }
    if (roll)
        roll_tail(consumer);
    mpq_move_end(consumer);
    return roll || copies != nullptr;
}
