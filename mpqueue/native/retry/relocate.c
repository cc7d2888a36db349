/* relocate.c - Move delayed items to the tail when they keep the ack floor from advancing.
 *
 * A delayed item at the ack floor prevents segment reclamation and eventually fills the ack window.
 * When that happens, the item is copied to the tail and the original is acked, as in requeue.c.
 * In-flight items are never relocated.
 *
 * I1. Relocation does not repeat forever. Delayed items never fill the whole ack window, so moving
 *     them lets the scan reach other items. Items are relocated to free disk space only if settled
 *     items take up at least half of the space in use.
 * I2. There is space for the copies. One of the max_segments segments is set aside for copies.
 *     While that segment is in use, puts fail with MPQ_FULL_PINNED. */
#include "retry/relocate.h"

#include "shm/control.h"
#include "shm/handle.h"
#include "producer/claim.h"
#include "producer/put.h"
#include "ack/corruption.h"
#include "ack/failure.h"
#include "ack/inflight.h"
#include "ack/timer.h"
#include "retry/delay.h"
#include "retry/item_copy.h"
#include "retry/requeue.h"

#define BATCH_ITEMS 256u /* maximum items per flush */
#define RETRY_NS (1000 * MPQ_MS)

/* Returns true if relocation is worthwhile to free disk space: at least three quarters of the
 * allowed segments are in use, but unsettled items fill at most half of their space. */
static bool ring_needs_compaction(const struct mpq_consumer *consumer)
{
    const struct mpq_queue *queue = consumer->queue;
    const struct mpq_tail_snapshot tail = mpq_tail_read(queue->control);
    const struct mpq_consumer_snapshot *record = &consumer->record;
    const uint64_t used =
        MPQ_POSITION_GEN(tail.position) + 1 - MPQ_POSITION_GEN(record->floor_position);
    const uint64_t live = tail.bytes - mpq_min64(record->totals.settled_bytes, tail.bytes);
    return used * 4 >= 3 * ((uint64_t)mpq_load(queue->control->max_segments) - 1) &&
           live * 2 <= used * (queue->segment_size - MPQ_SEGMENT_FIRST);
}

bool mpq_delayed_blocks_floor(const struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const struct mpq_entry *first =
        &consumer->entries[consumer->record.floor & consumer->entry_mask];
    if (first->seq != consumer->record.floor || first->state != MPQ_ENTRY_DELAYED ||
        consumer->relocating)
        return false;
    if (!ring_needs_compaction(consumer) &&
        !(consumer->blocked_on_window &&
          consumer->delayed <=
              mpq_max_delayed(consumer->queue->initial_options.ack_window, MPQ_CLAIM_REQUEUE)))
        return false;
    mpq_io *io = consumer->queue->io;
    return consumer->relocate_after_ns == 0 || io->monotonic_ns(io) >= consumer->relocate_after_ns;
}

struct copies {
    uint64_t seqs[BATCH_ITEMS];
    uint64_t left_ns[BATCH_ITEMS]; /* remaining delay of each item */
    struct mpq_item_copy *items[BATCH_ITEMS];
    struct mpq_item_in in[BATCH_ITEMS];
    uint32_t count;
};

/* Selects a batch of delayed items to relocate and marks them as MPQ_ENTRY_MOVING. It starts at the
 * ack floor and stops at the end of that segment or at an unsettled item that is not delayed. */
static void gather(struct mpq_consumer *consumer, struct copies *copies)
{
    uint64_t seq = consumer->record.floor, bytes = 0;
    const uint64_t generation = MPQ_POSITION_GEN(mpq_entry_of(consumer, seq)->position);
    while (copies->count < BATCH_ITEMS) {
        struct mpq_entry *entry = mpq_entry_of(consumer, seq);
        if (MPQ_POSITION_GEN(entry->position) != generation ||
            (entry->state != MPQ_ENTRY_DELAYED && entry->state != MPQ_ENTRY_SETTLED))
            return;
        if (entry->state == MPQ_ENTRY_DELAYED) {
            bytes += entry->extent;
            if (copies->count != 0 && bytes > consumer->queue->segment_size / 4)
                return;
            copies->seqs[copies->count] = seq;
            copies->left_ns[copies->count++] = mpq_timer_remaining(consumer, entry);
            mpq_delay_end(consumer, entry);
            entry->state = MPQ_ENTRY_MOVING;
            consumer->moving++;
        }
        if (entry->next == 0)
            return;
        seq = entry->next;
    }
}

/* Builds an in-memory copy of item `seq` that is due in `left_ns` nanoseconds. Returns false on
 * failure, and also sets *lost if the item was corrupt and has been recorded as lost. */
static bool build_copy(struct mpq_consumer *consumer, uint64_t seq, uint64_t left_ns,
                       struct mpq_item_copy **copy, bool *lost)
{
    struct mpq_queue *queue = consumer->queue;
    struct mpq_copy_args args = {.target = MPQ_COPY_TO_TAIL};
    struct mpq_failure failure;
    struct mpq_error error;
    struct mpq_item item;
    bool failed = false;
    mpq_status status = mpq_move_read_item(consumer, seq, &item, &failure, &failed, &error);
    *lost = status == MPQ_CORRUPT;
    if (*lost)
        mpq_defer_error(consumer, &error);
    if (status != MPQ_OK)
        return false;
    const uint64_t now = queue->io->wall_ns(queue->io);
    args.failure = failed ? &failure : NULL;
    if (left_ns != 0)
        args.not_before = left_ns < UINT64_MAX - now ? now + left_ns : UINT64_MAX;
    status = mpq_item_copy_create(queue, &item, &args, copy, &error);
    mpq_segment_release(item.segment);
    return status == MPQ_OK;
}

/* Builds a copy of each item in the batch, and removes corrupt items from the batch. Returns true
 * if all remaining items were copied. */
static bool build_copies(struct mpq_consumer *consumer, struct copies *copies)
{
    uint32_t kept = 0;
    bool complete = true;
    for (uint32_t i = 0; i < copies->count; i++) {
        bool lost = false;
        const uint64_t seq = copies->seqs[i], left_ns = copies->left_ns[i];
        struct mpq_item_copy *copy = NULL;
        if (!build_copy(consumer, seq, left_ns, &copy, &lost) && lost)
            continue;
        complete &= copy != NULL && copy->in.delayed == (left_ns != 0);
        copies->seqs[kept] = seq;
        copies->left_ns[kept] = left_ns;
        copies->items[kept] = copy;
        if (copy != NULL)
            copies->in[kept] = copy->in;
        kept++;
    }
    copies->count = kept;
    return complete;
}

static void abort_relocation(struct mpq_consumer *consumer, const struct copies *copies)
{
    mpq_io *io = consumer->queue->io;
    mpq_mutex_lock(&consumer->mutex);
    for (uint32_t i = 0; i < copies->count && !consumer->closed; i++) {
        struct mpq_entry *entry = mpq_entry_of(consumer, copies->seqs[i]);
        if (entry->seq != copies->seqs[i] || entry->state != MPQ_ENTRY_MOVING)
            continue;
        consumer->moving--;
        mpq_delay_begin(consumer, entry, copies->left_ns[i]);
    }
    consumer->relocate_after_ns = io->monotonic_ns(io) + RETRY_NS;
    mpq_mutex_unlock(&consumer->mutex);
}

static void relocate(struct mpq_consumer *consumer, struct copies *copies)
{
    struct mpq_queue *queue = consumer->queue;
    struct mpq_error error;
    mpq_status status = build_copies(consumer, copies) ? MPQ_OK : MPQ_MEMORY;
    if (status == MPQ_OK && copies->count != 0)
        status = mpq_put_copies(queue, copies->in, copies->count, MPQ_CLAIM_RELOCATE, &error);
    for (uint32_t i = 0; i < copies->count; i++)
        queue->io->free(queue->io, copies->items[i]);
    if (status == MPQ_OK)
        status = mpq_move_commit(consumer, copies->seqs, copies->count, &error);
    if (status != MPQ_OK)
        abort_relocation(consumer, copies);
}

bool mpq_relocate_run(struct mpq_consumer *consumer)
{
    mpq_io *io = consumer->queue->io;
    struct copies *copies = NULL;
    if (!mpq_move_begin(consumer))
        return false;
    mpq_mutex_lock(&consumer->mutex);
    if (mpq_relocate_due(consumer)) {
        copies = io->alloc(io, sizeof *copies);
        if (copies != NULL) {
            consumer->relocating = true;
            gather(consumer, copies);
        } else {
            consumer->relocate_after_ns = io->monotonic_ns(io) + RETRY_NS;
        }
    }
    mpq_mutex_unlock(&consumer->mutex);
    if (copies != NULL) {
        relocate(consumer, copies);
        io->free(io, copies);
        mpq_mutex_lock(&consumer->mutex);
        consumer->relocating = false;
        mpq_mutex_unlock(&consumer->mutex);
    }
    mpq_move_end(consumer);
    return copies != NULL;
}
