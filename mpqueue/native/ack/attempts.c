/* attempts.c - Count delivery attempts.
 *
 * I1. An attempt is counted in the control file before the application receives the item, so it is
 *     counted even if the item crashes the consumer. After mpq_supervise(), a delivery is counted
 *     only when the caller calls mpq_count_attempt().
 * I2. consumer->retried lists the items with more than one attempt. Up to MPQ_CURSOR_ATTEMPTS of
 *     their counts are saved in the cursor file, where they survive a reboot. */
#include "ack/attempts.h"

#include <string.h>

#include "base/array.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "ack/inflight.h"
#include "ack/timer.h"

bool mpq_retried_add(struct mpq_consumer *consumer, uint64_t seq)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    mpq_io *io = consumer->queue->io;
    if (consumer->retried_count == consumer->retried_capacity) {
        uint32_t kept = 0; /* Drop settled items before growing the list. */
        for (uint32_t i = 0; i < consumer->retried_count; i++) {
            uint64_t old = consumer->retried[i];
            if (old >= consumer->record.floor && !mpq_is_acked(consumer->queue, old))
                consumer->retried[kept++] = old;
        }
        consumer->retried_count = kept;
        if ((kept * 2 > consumer->retried_capacity || consumer->retried_capacity == 0) &&
            !mpq_array_grow(io, &consumer->retried, kept, &consumer->retried_capacity))
            return false;
    }
    consumer->retried[consumer->retried_count++] = seq;
    return true;
}

uint32_t mpq_attempts_of(const struct mpq_queue *queue, uint64_t seq)
{
    const uint64_t word = mpq_load(queue->attempts[mpq_window_index(queue, seq)]);
    return (word & ~(MPQ_ATTEMPTS_DELAYED | 0xFFFF)) == MPQ_ATTEMPTS_TAG(seq)
               ? (uint32_t)(word & 0xFFFF)
               : 0;
}

bool mpq_is_delayed_in_place(const struct mpq_queue *queue, uint64_t seq)
{
    const uint64_t word = mpq_load(queue->attempts[mpq_window_index(queue, seq)]);
    return (word & ~0xFFFFULL) == (MPQ_ATTEMPTS_DELAYED | MPQ_ATTEMPTS_TAG(seq));
}

void mpq_set_delayed_in_place(struct mpq_queue *queue, uint64_t seq, bool delayed)
{
    mpq_store(queue->attempts[mpq_window_index(queue, seq)],
              MPQ_ATTEMPTS_TAG(seq) | mpq_attempts_of(queue, seq) |
                  (delayed ? MPQ_ATTEMPTS_DELAYED : 0));
}

bool mpq_retried_load(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const uint64_t floor = consumer->record.floor;
    for (uint64_t seq = floor; seq - floor < (uint64_t)consumer->queue->window_words * 32; seq++) {
        /* Clear the "delayed in place" flag. The delay existed only in the previous consumer's
         * memory, so it ended with that consumer. */
        if (mpq_is_delayed_in_place(consumer->queue, seq))
            mpq_set_delayed_in_place(consumer->queue, seq, false);
        if (mpq_attempts_of(consumer->queue, seq) > 1 && !mpq_is_acked(consumer->queue, seq) &&
            !mpq_retried_add(consumer, seq))
            return false;
    }
    return true;
}

void mpq_attempts_increment(struct mpq_consumer *consumer, uint64_t seq)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_queue *queue = consumer->queue;
    _Atomic uint64_t *slot = &queue->attempts[mpq_window_index(queue, seq)];
    uint32_t attempts = mpq_attempts_of(queue, seq);
    if (attempts < 0xFFFF)
        attempts++;
    mpq_store(*slot, MPQ_ATTEMPTS_TAG(seq) | attempts);
    if (attempts == 2) /* Add the item to the list only once. */
        (void)mpq_retried_add(consumer, seq);
}

void mpq_supervise(struct mpq_consumer *consumer)
{
    const bool locked = mpq_consumer_lock_if_local(consumer);
    consumer->supervised = true;
    mpq_consumer_unlock_if_local(consumer, locked);
}

mpq_status mpq_count_attempt(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                             struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    if (mpq_entry_is_in_flight(consumer, entry, seq, token) && entry->uncounted) {
        entry->uncounted = false;
        mpq_attempts_increment(consumer, seq);
    }
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

void mpq_attempts_decrement(struct mpq_consumer *consumer, uint64_t seq)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_queue *queue = consumer->queue;
    const uint32_t attempts = mpq_attempts_of(queue, seq);
    /* A counter that has reached its maximum is no longer exact, so it is not decremented. */
    if (attempts == 0 || attempts == 0xFFFF || mpq_entry_of(consumer, seq)->uncounted)
        return;
    mpq_store(queue->attempts[mpq_window_index(queue, seq)],
              MPQ_ATTEMPTS_TAG(seq) | (attempts - 1));
    for (uint32_t i = consumer->retried_count; attempts == 2 && i-- > 0;)
        if (consumer->retried[i] == seq) {
            consumer->retried[i] = consumer->retried[--consumer->retried_count];
            return;
        }
}

uint32_t mpq_attempts_total(const struct mpq_consumer *consumer, const struct mpq_segment *segment,
                            uint64_t offset, const struct mpq_frame *header)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const uint8_t *ext = segment->base + offset + MPQ_FRAME_HEADER;
    uint32_t attempts = mpq_attempts_of(consumer->queue, header->seq), inherited = 0;
    for (uint32_t at = 0; at + 4 <= header->ext_length;) {
        uint16_t type, length;
        memcpy(&type, ext + at, 2);
        memcpy(&length, ext + at + 2, 2);
        if (type == 0 || at + 4u + length > header->ext_length)
            break;
        if (type == MPQ_EXT_ATTEMPTS && length == 4)
            memcpy(&inherited, ext + at + 4, 4);
        at = (at + 4u + length + 7u) & ~7u;
    }
    return attempts + inherited;
}
