/* isolation.c - Retry an item alone before dead-lettering it for a consumer crash.
 *
 * If the consumer dies with several items in flight, any one of them may be the cause. A suspect is
 * an item that has reached max_attempts, but whose last attempt is unconfirmed because other items
 * were in flight (see ack/attempts.c). A suspect is delivered again with no other item in flight,
 * so only the item that crashes the consumer again becomes a dead letter. If other items join a
 * slow suspect and the consumer crashes, the item remains a suspect. It gets at most
 * MPQ_ISOLATION_ATTEMPTS attempts.
 *
 * I1. A suspect blocks other items for at most ISOLATION_NS, so neither a slow suspect nor an
 *     application that needs a second item causes a stall. The exception is an ordered consumer,
 *     for which no item may overtake another.
 * I2. No item that was in flight during a crash joins a suspect, however long the suspect takes. */
#include "retry/isolation.h"

#include "ack/timer.h"

#define ISOLATION_NS (10000 * MPQ_MS)
#define POSTPONE_NS (250 * MPQ_MS)

static bool suspect_in_flight(struct mpq_consumer *consumer)
{
    const uint64_t seq = consumer->isolation.seq;
    const struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    return seq != 0 && entry->seq == seq && entry->state == MPQ_ENTRY_IN_FLIGHT;
}

bool mpq_isolation_blocks(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const struct mpq_isolation *isolation = &consumer->isolation;
    return MPQ_UNLIKELY(isolation->until_ns != 0) && consumer->in_flight != 0 &&
           (isolation->waiting || suspect_in_flight(consumer)) &&
           mpq_now(consumer) < isolation->until_ns;
}

bool mpq_isolation_excludes(struct mpq_consumer *consumer, const struct mpq_scan_result *item)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    return MPQ_UNLIKELY(item->attempts != 0) && !item->confirmed && suspect_in_flight(consumer);
}

mpq_status mpq_isolate(struct mpq_consumer *consumer, struct mpq_entry *entry,
                       struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_isolation *isolation = &consumer->isolation;
    if (suspect_in_flight(consumer)) {
        if (!mpq_heap_reserve(consumer->queue->io, &consumer->delays))
            return mpq_fail_memory(consumer, error);
        mpq_heap_remove(&consumer->ready, entry);
        mpq_delay_begin(consumer, entry, mpq_deadline_after(consumer, POSTPONE_NS));
        return MPQ_AGAIN;
    }
    /* Do not restart the time limit while other items stay in flight. One long job would otherwise
     * stop all deliveries once for each suspect. */
    if (consumer->in_flight == 0 || isolation->until_ns == 0)
        isolation->until_ns =
            consumer->ordered ? UINT64_MAX : mpq_deadline_after(consumer, ISOLATION_NS);
    isolation->waiting = consumer->in_flight != 0 && mpq_now(consumer) < isolation->until_ns;
    if (isolation->waiting)
        return MPQ_EMPTY;
    isolation->seq = entry->seq;
    return MPQ_OK;
}
