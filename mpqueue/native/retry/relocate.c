/* relocate.c - what waits for its time must not hold up the others.
 *
 * An item that is due in an hour keeps the floor for an hour: acks could run ahead by one window
 * only, and the segments behind it would stay. So where it stands in the way it moves to the tail,
 * as a copy that is durable before the original is acked. Items in somebody's hands never move.
 *
 * I1 the moving ends: such items never fill the window, so that each round of it reaches others; or
 * there are less live bytes than dead ones, so that each move frees more than it takes. I2 copies
 * have room: producers leave a segment of the ring to them, and get MPQ_FULL_PINNED while copies
 * are written there. */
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

#define TOGETHER 256u /* items of one flush */
#define AGAIN_NS (1000 * MPQ_MS)

/* The ring is three quarters full, and more than half of that is settled. */
static bool ring_short(const struct mpq_consumer *consumer)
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
    if (!ring_short(consumer) &&
        !(consumer->blocked_on_window &&
          consumer->delayed <=
              mpq_max_delayed(consumer->queue->initial_options.ack_window, MPQ_CLAIM_REQUEUE)))
        return false;
    mpq_io *io = consumer->queue->io;
    return consumer->relocate_after_ns == 0 || io->monotonic_ns(io) >= consumer->relocate_after_ns;
}

struct copies {
    uint64_t seqs[TOGETHER];
    uint64_t left_ns[TOGETHER]; /* until they are due */
    struct mpq_item_copy *letters[TOGETHER];
    struct mpq_item_in in[TOGETHER];
    uint32_t count;
};

/* Those of the floor's segment, up to the first item that has to be waited for. */
static void gather(struct mpq_consumer *consumer, struct copies *copies)
{
    uint64_t seq = consumer->record.floor, bytes = 0;
    const uint64_t generation = MPQ_POSITION_GEN(mpq_entry_of(consumer, seq)->position);
    while (copies->count < TOGETHER) {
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

/* False: it was damaged, which is booked, or cannot be copied now. */
static bool write_letter(struct mpq_consumer *consumer, uint64_t seq, uint64_t left_ns,
                         struct mpq_item_copy **letter, bool *lost)
{
    struct mpq_queue *queue = consumer->queue;
    struct mpq_copy_args why = {.target = MPQ_COPY_TO_TAIL};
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
    why.failure = failed ? &failure : NULL;
    if (left_ns != 0)
        why.not_before = left_ns < UINT64_MAX - now ? now + left_ns : UINT64_MAX;
    status = mpq_item_copy_create(queue, &item, &why, letter, &error);
    mpq_segment_release(item.segment);
    return status == MPQ_OK;
}

/* Leaves those that can be copied. */
static bool write_letters(struct mpq_consumer *consumer, struct copies *copies)
{
    uint32_t kept = 0;
    bool whole = true;
    for (uint32_t i = 0; i < copies->count; i++) {
        bool lost = false;
        const uint64_t seq = copies->seqs[i], left_ns = copies->left_ns[i];
        struct mpq_item_copy *letter = NULL;
        if (!write_letter(consumer, seq, left_ns, &letter, &lost) && lost)
            continue;
        whole &= letter != NULL && letter->in.delayed == (left_ns != 0);
        copies->seqs[kept] = seq;
        copies->left_ns[kept] = left_ns;
        copies->letters[kept] = letter;
        if (letter != NULL)
            copies->in[kept] = letter->in;
        kept++;
    }
    copies->count = kept;
    return whole;
}

static void stay(struct mpq_consumer *consumer, const struct copies *copies)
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
    consumer->relocate_after_ns = io->monotonic_ns(io) + AGAIN_NS;
    mpq_mutex_unlock(&consumer->mutex);
}

static void move_on(struct mpq_consumer *consumer, struct copies *copies)
{
    struct mpq_queue *queue = consumer->queue;
    struct mpq_error error;
    mpq_status status = write_letters(consumer, copies) ? MPQ_OK : MPQ_MEMORY;
    if (status == MPQ_OK && copies->count != 0)
        status = mpq_put_copies(queue, copies->in, copies->count, MPQ_CLAIM_RELOCATE, &error);
    for (uint32_t i = 0; i < copies->count; i++)
        queue->io->free(queue->io, copies->letters[i]);
    if (status == MPQ_OK)
        status = mpq_move_commit(consumer, copies->seqs, copies->count, &error);
    if (status != MPQ_OK)
        stay(consumer, copies);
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
            consumer->relocate_after_ns = io->monotonic_ns(io) + AGAIN_NS;
        }
    }
    mpq_mutex_unlock(&consumer->mutex);
    if (copies != NULL) {
        move_on(consumer, copies);
        io->free(io, copies);
        mpq_mutex_lock(&consumer->mutex);
        consumer->relocating = false;
        mpq_mutex_unlock(&consumer->mutex);
    }
    mpq_move_end(consumer);
    return copies != NULL;
}
