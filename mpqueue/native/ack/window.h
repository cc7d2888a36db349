/* window.h - Add items to the ack window, the fixed-size bitmap of recent acks, and advance it. The
 * caller holds consumer->mutex. */
#ifndef MPQ_ACK_WINDOW_H
#define MPQ_ACK_WINDOW_H

#include "include/mpq.h"
#include "ack/inflight.h"
#include "ack/reread.h"

/* Records that the consumer is reading item `seq`, which is stored at `position`. If the ack window
 * is empty, moves its start to that item. */
static inline void mpq_window_extend(struct mpq_consumer *consumer, uint64_t seq, uint64_t position)
{
    mpq_progress_note_read(consumer->queue);
    if (consumer->record.window_start == consumer->read_seq) {
        consumer->record.window_start = seq;
        consumer->record.window_position = position;
        consumer->record_changed = true;
    }
}

/* Starts tracking the next unread item in the consumer's memory, and advances the read position
 * past it. */
struct mpq_entry *mpq_window_append(struct mpq_consumer *consumer,
                                    const struct mpq_scan_result *frame,
                                    enum mpq_entry_state state);

/* Moves the start of the ack window past the resolved items. Also moves it past the unresolved
 * items that window.c lists, which are from then on tracked individually as "held" items. If the
 * window still has no bit for item `seq`, holds more items until it has one or is empty. Pass 0 if
 * no particular seq is needed.
 *
 * Fails if an item cannot be held, for example because memory ran out. The caller must commit the
 * consumer record before it resolves another item. */
mpq_status mpq_window_advance(struct mpq_consumer *consumer, uint64_t seq, struct mpq_error *error);

#endif
