/* attempts.c - Count delivery attempts.
 *
 * The first attempt of an ordinary item is stored in the attempts table of the control file, which
 * leaves its frame unchanged. Later attempts are stored in a mark, which also survives a reboot.
 *
 * An attempt is "attributed" if its failure is blamed on the item itself, and not on another item.
 * An item that reaches max_attempts is dead-lettered at once only if its last attempt is
 * attributed. An attempt is attributed in each of these cases:
 * - The item was nacked, and the nack did not report a failure of several items at once.
 * - The item's lease expired, and no other lease expired at the same time.
 * - This was the item's last allowed attempt, and nothing else was in flight.
 *
 * Blame matters only for the last allowed attempt, because an item that has attempts left is
 * retried in any case. An earlier attempt is therefore flagged as attributed when it ends, even if
 * another item may have caused the failure. The exception is an attempt that ends because the
 * consumer crashes or closes with an error, which stays unattributed.
 *
 * If the consumer dies with several items in flight, their attempts remain unattributed (see
 * ack/fairness.c and retry/isolation.c).
 *
 * I1. An attempt is stored before the application receives the item, so it is counted even if the
 *     item crashes the consumer. After mpq_supervise(), a delivery is counted only when the caller
 *     calls mpq_count_attempt(). mpq_set_started() removes the attempt from the stored count while
 *     the item waits for a worker, because a waiting item cannot cause a crash.
 * I2. Writing a resolved mark overwrites the attempt count in the item's frame. The count is first
 *     saved in the control file, so that it can be restored if the consumer dies before the commit.
 *     All held items use the same field for this, control->held_attempts. One held item's mark must
 *     therefore be committed before the next held item is resolved. */
#include "ack/attempts.h"

#include <string.h>

#include "log/mark.h"
#include "ack/timer.h"

uint16_t mpq_attempts_inherited(const struct mpq_scan_result *out)
{
    const uint8_t *ext = out->segment->base + out->offset + MPQ_FRAME_HEADER;
    const size_t ext_length = out->frame.header.ext_length;
    size_t length;
    uint32_t attempts;
    const uint8_t *value = mpq_extension_find(ext, ext_length, MPQ_EXT_ATTEMPTS, &length);
    /* Return 0 for a dead letter, which has an MPQ_EXT_REASON entry. Its stored count describes the
     * original item, and does not count as attempts of the dead letter itself. */
    if (value == nullptr || length != sizeof attempts ||
        mpq_extension_find(ext, ext_length, MPQ_EXT_REASON, &length) != nullptr)
        return 0;
    memcpy(&attempts, value, sizeof attempts);
    return (uint16_t)mpq_min64(attempts, UINT16_MAX);
}

void mpq_attempts_read(const struct mpq_queue *queue, struct mpq_scan_result *out)
{
    if (out->marked) {
        const struct mpq_mark mark = mpq_mark_decode(out->frame.header.state);
        out->attempts = mark.attempts;
        out->attributed = mark.attributed;
    } else {
        const uint64_t word = mpq_attempts_word(queue, out->frame.header.seq);
        out->attempts = (uint16_t)word;
        out->attributed = (word & MPQ_ATTEMPTS_ATTRIBUTED) != 0;
    }
    if (out->attempts == 0 && out->frame.header.ext_length != 0) {
        out->attempts = mpq_attempts_inherited(out);
        out->attributed |= out->attempts != 0;
    }
}

mpq_status mpq_entry_mark(struct mpq_consumer *consumer, struct mpq_entry *entry,
                          struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    if (!entry->marked && mpq_held_segment_add(consumer, MPQ_POSITION_GEN(entry->position),
                                               entry->seq, error) == nullptr)
        return error->status;
    uint64_t due = 0;
    uint16_t attempts = entry->attempts;
    if (entry->state == MPQ_ENTRY_DELAYED) {
        due = mpq_delay_due(consumer, entry);
        mpq_atomic_max(&consumer->queue->control->delayed_end,
                       entry->position + (entry->extent >> 5));
        consumer->cursor_dirty = true;
        /* The format of a mark can store a due time only together with the `attributed` flag, which
         * blames this item for its last failure. If another item may have caused that failure, the
         * next consumer must not dead-letter this item because of the flag. In that case, store an
         * attempt count below max_attempts, so that the item is retried. */
        const uint32_t limit = mpq_attempts_limit(consumer);
        if (!entry->attributed && limit != 0)
            attempts = (uint16_t)mpq_min64(attempts, limit - 1);
    }
    mpq_held_write(consumer, entry->position,
                   mpq_mark_held(attempts, entry->attributed || due != 0, due));
    entry->marked = true;
    return MPQ_OK;
}

static _Atomic uint64_t *saved_word(struct mpq_consumer *consumer, uint64_t seq)
{
    struct mpq_queue *queue = consumer->queue;
    return MPQ_UNLIKELY(seq < consumer->record.window_start)
               ? &queue->control->held_attempts
               : &queue->attempts[mpq_window_index(queue, seq)];
}

void mpq_attempts_save(struct mpq_consumer *consumer, const struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    /* The process can be killed at any instruction, so the compiler must not reorder this backup of
     * the attempt count. It must follow the commit of the previously resolved item, and precede the
     * write that erases the count from this item's header (see I2). */
    atomic_signal_fence(memory_order_seq_cst);
    mpq_store(*saved_word(consumer, entry->seq),
              MPQ_ATTEMPTS_TAG(entry->seq) | entry->attempts |
                  (entry->attributed ? MPQ_ATTEMPTS_ATTRIBUTED : 0));
    atomic_signal_fence(memory_order_seq_cst);
}

void mpq_attempts_restore(struct mpq_consumer *consumer, struct mpq_frame *header,
                          uint64_t position)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const uint64_t word =
        mpq_attempts_decode(mpq_load(*saved_word(consumer, header->seq)), header->seq);
    header->state = mpq_mark_held((uint16_t)word, (word & MPQ_ATTEMPTS_ATTRIBUTED) != 0, 0);
    mpq_held_write(consumer, position, header->state);
}

void mpq_entry_store(struct mpq_consumer *consumer, struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_error error;
    if ((entry->marked || entry->attempts > 1 || entry->state == MPQ_ENTRY_DELAYED) &&
        mpq_entry_mark(consumer, entry, &error) == MPQ_OK)
        return;
    mpq_attempts_save(consumer, entry);
}

/* Called when a second item is delivered after one was being processed alone. If the first item is
 * still in flight, clears its `attributed` flag, because either item could now be the cause of a
 * crash. */
static void end_sole_delivery(struct mpq_consumer *consumer)
{
    struct mpq_entry *entry = mpq_entry_of(consumer, consumer->sole_seq);
    const bool in_flight = entry->seq == consumer->sole_seq && entry->state == MPQ_ENTRY_IN_FLIGHT;
    consumer->sole_seq = 0;
    if (in_flight) {
        entry->attributed = false;
        mpq_entry_store(consumer, entry);
    }
}

void mpq_attempts_increment(struct mpq_consumer *consumer, struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    if (MPQ_UNLIKELY(consumer->sole_seq != 0) && consumer->sole_seq != entry->seq)
        end_sole_delivery(consumer);
    if (entry->attempts < UINT16_MAX)
        entry->attempts++;
    entry->uncounted = false;
    entry->attributed =
        mpq_attempts_exhausted(consumer, entry->attempts) && consumer->in_flight == 1;
    if (entry->attributed)
        consumer->sole_seq = entry->seq;
    mpq_entry_store(consumer, entry);
}

void mpq_attempts_defer(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    if (consumer->sole_seq != 0)
        end_sole_delivery(consumer);
}

void mpq_attempts_refund(struct mpq_entry *entry)
{
    /* The counter stops at UINT16_MAX, so at that value the true count may be higher. Do not
     * decrement it then. */
    if (!entry->uncounted && entry->attempts != 0 && entry->attempts != UINT16_MAX)
        entry->attempts--;
    entry->uncounted = true;
}

void mpq_attempts_attribute_on_close(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    if (consumer->in_flight == 0 || consumer->failed)
        return;
    for (struct mpq_entry *entry = mpq_entry_next(consumer, 0, true); entry != nullptr;
         entry = mpq_entry_next(consumer, entry->seq + 1, true))
        if (entry->state == MPQ_ENTRY_IN_FLIGHT && !entry->uncounted &&
            !mpq_attempts_exhausted(consumer, entry->attempts)) {
            entry->attributed = true;
            mpq_entry_store(consumer, entry);
        }
}

void mpq_consumer_set_failed(struct mpq_consumer *consumer)
{
    const bool locked = mpq_consumer_lock_if_local(consumer);
    consumer->failed = true;
    mpq_consumer_unlock_if_local(consumer, locked);
}

void mpq_supervise(struct mpq_consumer *consumer, uint32_t max_attempts)
{
    const bool locked = mpq_consumer_lock_if_local(consumer);
    consumer->supervised = true;
    consumer->supervised_attempts = max_attempts;
    mpq_consumer_unlock_if_local(consumer, locked);
}

mpq_status mpq_count_attempt(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                             struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    if (mpq_token_is_valid(entry, seq, token) && entry->uncounted)
        mpq_attempts_increment(consumer, entry);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

mpq_status mpq_set_started(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                           bool started, struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    if (mpq_token_is_valid(entry, seq, token) && entry->state == MPQ_ENTRY_IN_FLIGHT &&
        !entry->uncounted) {
        /* Store the state that a release would store, but leave the entry itself unchanged. */
        struct mpq_entry stored = *entry;
        if (!started) {
            mpq_attempts_refund(&stored);
            stored.attributed = !mpq_attempts_exhausted(consumer, stored.attempts);
        }
        mpq_entry_store(consumer, &stored);
        entry->marked = stored.marked;
    }
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}
