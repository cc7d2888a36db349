/* fairness.c - Keep items that fail repeatedly from starving the other items.
 *
 * Ready items are normally delivered in seq order, so a retry goes before every newer item. Backoff
 * alone does not prevent starvation. If a dozen items each fail slowly, the first can be due again
 * before the last has failed. An item that crashes the consumer is never nacked, so it gets no
 * backoff. A repeated failure is an item that has failed at least twice. When its delay or lease
 * ends, or a new consumer finds it, it gets a rank in consumer->ready that is higher than any seq.
 * An item keeps its normal rank in three cases: it has reached max_attempts, it was nacked without
 * a delay, or it was in flight during a crash while max_attempts is set.
 *
 * I1. After the second or a later failure of an item, up to OTHERS_PER_FAILURE unread items are
 *     delivered before the next repeated failure. This also holds if the consumer is restarted in
 *     between.
 * I2. Without max_attempts, a repeated failure that was in flight when the previous consumer
 *     crashed goes last. All items that are unread when the new consumer finds it are delivered
 *     first.
 * I3. Repeated failures do not starve each other. Retries are delivered in the order in which they
 *     became due, and items that crashed the consumer in the order of their attempts.
 * I4. None of this applies to an ordered consumer, or if the queue has no backoff. */
#include "ack/fairness.h"

#include "log/frame.h"
#include "ack/attempts.h"

/* The number of items that go before a repeated failure. The value assumes that this many fast
 * items take about as long as one slow failure, so they delay the retry only briefly. */
#define OTHERS_PER_FAILURE 1000u
/* A rank in the range MPQ_RANK_CRASHED or MPQ_RANK_OVERDUE ends with the low bits of the item's
 * seq, which make it unique. These constants give the number of those bits. */
#define CRASHED_SEQ_BITS 46
#define OVERDUE_SEQ_BITS MPQ_MARK_DUE_SHIFT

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
    consumer->fairness.others_end = mpq_max64(consumer->fairness.others_end, end);
}

static uint64_t make_rank(uint64_t kind, uint64_t order, uint64_t seq, unsigned seq_bits)
{
    order = mpq_min64(order, (MPQ_RANK_OVERDUE - 1) >> seq_bits);
    return kind | order << seq_bits | (seq & ((1ULL << seq_bits) - 1));
}

uint64_t mpq_fairness_inherit(struct mpq_consumer *consumer, const struct mpq_scan_result *item)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const struct mpq_frame *header = &item->frame.header;
    if (!failed_repeatedly(consumer, item->attempts) ||
        mpq_attempts_exhausted(consumer, item->attempts))
        return 0;
    if (item->confirmed) {
        const uint64_t due = mpq_frame_due(item->segment, item->offset, header);
        if (due == 0) /* The item was returned without a delay. */
            return 0;
        const uint64_t unread = mpq_max64(consumer->read_seq, header->seq + 1);
        let_others_go_first(consumer, unread + OTHERS_PER_FAILURE);
        return make_rank(MPQ_RANK_OVERDUE, due >> OVERDUE_SEQ_BITS, header->seq, OVERDUE_SEQ_BITS);
    }
    if (mpq_attempts_limit(consumer) != 0) /* retry/isolation.c handles this item instead. */
        return 0;
    let_others_go_first(consumer, UINT64_MAX);
    return make_rank(MPQ_RANK_CRASHED, item->attempts, header->seq, CRASHED_SEQ_BITS);
}

uint64_t mpq_fairness_retry(struct mpq_consumer *consumer, const struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    /* An item without attempts left keeps its normal rank, so that it is dead-lettered or isolated
     * without further waiting. */
    if (!failed_repeatedly(consumer, entry->attempts) ||
        mpq_attempts_exhausted(consumer, entry->attempts))
        return 0;
    return MPQ_RANK_RETRY | consumer->fairness.retries++;
}

void mpq_fairness_note_failure(struct mpq_consumer *consumer, const struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    if (failed_repeatedly(consumer, entry->attempts))
        let_others_go_first(consumer, consumer->read_seq + OTHERS_PER_FAILURE);
}
