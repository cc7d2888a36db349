/* order.c - Keep items that fail repeatedly from starving the other items.
 *
 * Ready items are normally delivered in seq order, so a retry goes before every newer item. Backoff
 * alone does not make that fair. A dozen slow failures take longer than the longest delay, and an
 * item that crashes the consumer is never nacked. A repeated failure is an item that has failed at
 * least twice. It gets a key in consumer->ready that is higher than any seq.
 *
 * I1. After a repeated failure, up to OTHERS_PER_FAILURE waiting items go before the next one.
 * I2. If a repeated failure ended the previous consumer and attempts are unlimited, all waiting
 *     items go before it.
 * I3. Repeated failures do not starve each other. Retries are delivered in the order in which they
 *     became due, and items that crashed the consumer in the order of their attempts.
 * I4. None of this applies to an ordered consumer, or if the queue has no backoff. */
#include "ack/order.h"

#include "ack/attempts.h"

/* This many fast items take about as long as one slow failure, and delay a retry only briefly. */
#define OTHERS_PER_FAILURE 1000u
#define SEQ_BITS 46 /* enough to tell apart the items that are in a queue at one time */

static bool failed_repeatedly(const struct mpq_consumer *consumer, uint16_t attempts)
{
    const struct mpq_control *control = consumer->queue->control;
    if (MPQ_LIKELY(attempts < 2) || consumer->ordered)
        return false;
    const uint64_t steps = mpq_min64(mpq_load(control->backoff_count), MPQ_BACKOFF_MAX);
    return steps != 0 && mpq_load(control->backoff_ns[steps - 1]) != 0;
}

static void let_others_go_first(struct mpq_consumer *consumer, uint64_t end)
{
    end = mpq_min64(end, mpq_tail_read(consumer->queue->control).next_seq);
    consumer->order.others_end = mpq_max64(consumer->order.others_end, end);
}

uint64_t mpq_order_inherit(struct mpq_consumer *consumer, uint64_t seq, uint16_t attempts,
                           bool confirmed)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    /* With a limit on attempts, the item soon becomes a dead letter instead. */
    if (confirmed || !failed_repeatedly(consumer, attempts) || mpq_attempts_limit(consumer) != 0)
        return 0;
    let_others_go_first(consumer, UINT64_MAX);
    return MPQ_KEY_CRASHED | (uint64_t)attempts << SEQ_BITS | (seq & ((1ULL << SEQ_BITS) - 1));
}

uint64_t mpq_order_retry(struct mpq_consumer *consumer, const struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    /* An item without attempts left is dead-lettered or isolated as soon as it is next in line. */
    if (!failed_repeatedly(consumer, entry->attempts) ||
        mpq_attempts_exhausted(consumer, entry->attempts))
        return 0;
    consumer->order.has_retries = true;
    return MPQ_KEY_RETRY | consumer->order.retries++;
}

void mpq_order_note_failure(struct mpq_consumer *consumer, const struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    if (failed_repeatedly(consumer, entry->attempts))
        let_others_go_first(consumer, consumer->read_seq + OTHERS_PER_FAILURE);
}
