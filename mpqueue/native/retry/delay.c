/* delay.c - Hold back delayed items until they are due.
 *
 * A frame stores its due time as wall-clock time. The scan converts it to a monotonic deadline and
 * continues with the next frame. A later change of the wall clock can shorten the remaining delay
 * but never extends it. Items that are due are delivered in sequence order.
 *
 * I1. Every entry in state MPQ_ENTRY_DELAYED has a timer.
 * I2. consumer->delayed is the number of those entries.
 * I3. The totals count a delayed item as ready once the consumer has noticed that it is due.
 * I4. control->delayed_in_place counts the delays that exist only in the consumer's memory. */
#include "retry/delay.h"

#include <string.h>

#include "base/error.h"
#include "shm/handle.h"
#include "ack/ack.h"
#include "ack/inflight.h"
#include "ack/reread.h"
#include "ack/timer.h"
#include "retry/lease.h"

/* If the wall clock moves by more than this amount relative to the monotonic clock, the system time
 * was changed. Smaller differences are ignored, because preemption between reading the two clocks
 * can cause them. */
#define CLOCK_JUMP_NS (1000 * MPQ_MS)

uint64_t mpq_due_time(const uint8_t *ext, size_t ext_length)
{
    size_t length;
    uint64_t due = 0;
    const uint8_t *value = mpq_extension_find(ext, ext_length, MPQ_EXT_NOT_BEFORE, &length);
    if (value != NULL && length == sizeof due)
        memcpy(&due, value, sizeof due);
    return due;
}

uint64_t mpq_delay_remaining(const struct mpq_queue *queue, const uint8_t *ext, size_t ext_length,
                             uint64_t enqueued_at)
{
    const uint64_t due = mpq_due_time(ext, ext_length);
    /* If the clock was set back to before the put, measure from the time of the put, so that the
     * remaining delay never exceeds the requested delay. */
    const uint64_t now = mpq_max64(queue->io->wall_ns(queue->io), enqueued_at);
    return due > now ? due - now : 0;
}

/* Returns the wall clock minus the monotonic clock, modulo 2^64. */
static uint64_t clock_offset(const struct mpq_consumer *consumer)
{
    mpq_io *io = consumer->queue->io;
    return io->wall_ns(io) - io->monotonic_ns(io);
}

bool mpq_wall_clock_jumped(const struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const uint64_t moved = clock_offset(consumer) - consumer->wall_clock_offset;
    return moved + CLOCK_JUMP_NS > 2 * CLOCK_JUMP_NS;
}

/* Shortens the deadlines of items that are due sooner after a change of the wall clock. */
static void recompute_deadlines(struct mpq_consumer *consumer)
{
    consumer->wall_clock_offset = clock_offset(consumer);
    uint64_t seq = consumer->record.floor;
    for (uint32_t visited = 0; visited < consumer->delayed && seq != 0;) {
        struct mpq_entry *entry = mpq_entry_of(consumer, seq);
        if (entry->seq != seq)
            return;
        struct mpq_item item;
        struct mpq_error error;
        if (entry->state == MPQ_ENTRY_DELAYED) {
            visited++;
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
        consumer->wall_clock_offset = clock_offset(consumer);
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
        recompute_deadlines(consumer);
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
