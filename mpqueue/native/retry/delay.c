/* delay.c - 5 items that are due later: the walk passes them, their time makes them ready.
 *
 * The due time lies in the frame, by the wall clock; from the moment that a consumer meets it, the
 * monotonic clock counts. When the wall clock is set it may bring that moment nearer, never further
 * away: so no item waits for longer than it was put off for. What is due is ready in its place: the
 * lowest seq goes first, whatever was put off.
 *
 * I1 an entry in state LATER has a timer. I2 consumer->delayed counts them. I3 for the totals, what
 * is due counts as ready from when a consumer has noticed, until it is settled. I4 what waits by no
 * time in its frame is a gauge of the consumer's. */
#include "retry/delay.h"

#include <string.h>

#include "base/error.h"
#include "shm/handle.h"
#include "ack/ack.h"
#include "ack/inflight.h"
#include "ack/reread.h"
#include "ack/timer.h"
#include "retry/lease.h"

#define CLOCK_SET_NS (1000 * MPQ_MS) /* less than that may be a slow reader of two clocks */

uint64_t mpq_delay_remaining(const struct mpq_queue *queue, const uint8_t *ext, size_t ext_length,
                             uint64_t enqueued_at)
{
    size_t length;
    uint64_t due = 0;
    const uint8_t *value = mpq_extension_find(ext, ext_length, MPQ_EXT_NOT_BEFORE, &length);
    if (value != NULL && length == sizeof due)
        memcpy(&due, value, sizeof due);
    /* Put in the future: the clock was set back since. */
    const uint64_t now = mpq_max64(queue->io->wall_ns(queue->io), enqueued_at);
    return due > now ? due - now : 0;
}

/* What the wall clock is ahead of the monotonic one, modulo 2^64. */
static uint64_t ahead(const struct mpq_consumer *consumer)
{
    mpq_io *io = consumer->queue->io;
    return io->wall_ns(io) - io->monotonic_ns(io);
}

bool mpq_wall_clock_jumped(const struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const uint64_t moved = ahead(consumer) - consumer->wall_clock_offset;
    return moved + CLOCK_SET_NS > 2 * CLOCK_SET_NS;
}

/* The frames' due times may be nearer by the clock as it is now. */
static void reckon_anew(struct mpq_consumer *consumer)
{
    consumer->wall_clock_offset = ahead(consumer);
    uint64_t seq = consumer->record.floor;
    for (uint32_t met = 0; met < consumer->delayed && seq != 0;) {
        struct mpq_entry *entry = mpq_entry_of(consumer, seq);
        if (entry->seq != seq)
            return;
        struct mpq_item item;
        struct mpq_error error;
        if (entry->state == MPQ_ENTRY_DELAYED) {
            met++;
            if (entry->due == MPQ_DUE_PENDING &&
                mpq_entry_read_item(consumer, entry, &item, &error) == MPQ_OK) {
                const uint64_t left = mpq_delay_remaining(consumer->queue, item.ext,
                                                          item.ext_length, item.enqueued_at);
                mpq_segment_release(item.segment);
                if (left < mpq_timer_remaining(consumer, entry))
                    mpq_timer_set(consumer, entry, left);
            }
        }
        seq = entry->next;
    }
}

void mpq_delay_begin(struct mpq_consumer *consumer, struct mpq_entry *entry, uint64_t ns)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    entry->state = MPQ_ENTRY_DELAYED;
    entry->token = 0;
    if (consumer->delayed == 0)
        consumer->wall_clock_offset = ahead(consumer);
    mpq_count_delayed(consumer, entry, 1);
    mpq_timer_set(consumer, entry, ns);
}

void mpq_delay_mark_due(struct mpq_consumer *consumer, struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    entry->due = MPQ_DUE_NOW;
    consumer->record.due++;
    consumer->record_changed = consumer->record_delayed_changed = true;
}

static mpq_status become_ready(struct mpq_consumer *consumer, struct mpq_entry *entry,
                               struct mpq_error *error)
{
    if (!mpq_ready_push(consumer, entry->seq))
        return mpq_fail(error, MPQ_MEMORY, "%s: out of memory", consumer->queue->path);
    mpq_delay_end(consumer, entry);
    entry->state = MPQ_ENTRY_READY;
    if (entry->due == MPQ_DUE_PENDING)
        mpq_delay_mark_due(consumer, entry);
    return MPQ_OK;
}

mpq_status mpq_process_deadlines(struct mpq_consumer *consumer, struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    if (!mpq_timers_init(consumer))
        return mpq_fail(error, MPQ_MEMORY, "%s: out of memory", consumer->queue->path);
    if (consumer->delayed != 0 && mpq_wall_clock_jumped(consumer))
        reckon_anew(consumer);
    uint64_t now = 0;
    struct mpq_entry *entry;
    while ((entry = mpq_timers_next_expired(consumer, &now)) != NULL) {
        const mpq_status status = entry->state == MPQ_ENTRY_DELAYED
                                      ? become_ready(consumer, entry, error)
                                      : mpq_lease_expire(consumer, entry, error);
        if (status != MPQ_OK)
            return status;
    }
    if (consumer->record_delayed_changed)
        mpq_settle_commit(consumer);
    return MPQ_OK;
}
