/* window.c - Add entries to the ack window and advance it.
 *
 * Slow, delayed and failing items do not block the others: a ready item is delivered even if the
 * queue or the disk is full. The C core pauses delivery only for isolation (retry/isolation.c) and
 * for an unfinished put (consumer/ordered_scan.c). The ack window, a bitmap of the acks of recently
 * read items, has a fixed size, so it must be able to move past an item that is not acked yet.
 *
 * The window start passes resolved items. It also passes an unresolved item, which then becomes
 * held (see held.c), in three cases:
 * - The item is delayed or already has a mark. Holding such an item is cheap, because its mark is
 *   usually stored already.
 * - The window is full.
 * - The item would keep resolved segments from being reclaimed.
 *
 * I1. Every entry from the window start up to read_seq fits in the window. */
#include "ack/window.h"

#include "log/segment.h"
#include "ack/attempts.h"

struct mpq_entry *mpq_window_append(struct mpq_consumer *consumer,
                                    const struct mpq_scan_result *frame, enum mpq_entry_state state)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const uint64_t seq = frame->frame.header.seq;
    struct mpq_entry *entry = mpq_window_entry(consumer, seq);
    mpq_window_extend(consumer, seq, consumer->read_position);
    *entry = mpq_entry_from_frame(frame, consumer->read_position, state);
    consumer->read_seq = seq + 1;
    consumer->read_position += frame->frame.extent >> 5;
    return entry;
}

/* Returns true if the entry should become held, so that the segments after it can be reclaimed.
 * Both of these conditions must hold:
 * - The scan is at least two segments ahead of the entry. One segment is enough if the queue has
 *   reached max_segments.
 * - The items in flight fill at most half of the segments between the entry and the read position.
 *   Otherwise those segments consist mostly of items in flight, as with a large batch, and could
 *   not be reclaimed anyway. */
static bool pins_segments(const struct mpq_consumer *consumer, const struct mpq_entry *entry)
{
    const uint64_t generation = MPQ_POSITION_GEN(consumer->read_position);
    const uint64_t segments = generation - MPQ_POSITION_GEN(entry->position);
    return MPQ_UNLIKELY(segments != 0) &&
           2 * consumer->in_flight_bytes <= segments * consumer->queue->segment_size &&
           (segments >= 2 || !mpq_ring_has_space(consumer->queue, generation + 1));
}

MPQ_NOINLINE static mpq_status hold(struct mpq_consumer *consumer, struct mpq_entry *entry,
                                    struct mpq_error *error)
{
    struct mpq_error ignored;
    const mpq_status status =
        entry->marked ? MPQ_OK
                      : mpq_entry_mark(consumer, entry, error != nullptr ? error : &ignored);
    return status == MPQ_OK && mpq_held_add(consumer, entry) == nullptr
               ? mpq_fail_memory(consumer, error)
               : status;
}

mpq_status mpq_window_advance(struct mpq_consumer *consumer, uint64_t seq, struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_consumer_snapshot *record = &consumer->record;
    while (record->window_start < consumer->read_seq) {
        struct mpq_entry *entry = mpq_window_entry(consumer, record->window_start);
        if (entry->seq == record->window_start && entry->state != MPQ_ENTRY_RESOLVED) {
            record->window_position = entry->position;
            if (entry->state == MPQ_ENTRY_LOST ||
                MPQ_LIKELY(!entry->marked && entry->state != MPQ_ENTRY_DELAYED &&
                           mpq_in_window(consumer, seq) && !pins_segments(consumer, entry)))
                return MPQ_OK;
            const mpq_status status = hold(consumer, entry, error);
            if (status != MPQ_OK)
                return status;
        }
        if (++record->window_start == consumer->read_seq)
            record->window_position = consumer->read_position;
        consumer->record_changed = true;
    }
    return MPQ_OK;
}
