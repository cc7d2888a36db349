/* fairness.c - Keep items that are retried repeatedly from starving the other items.
 *
 * Ready items are normally delivered in seq order, so a retry goes before every newer item. Retries
 * could therefore take all of the consumer's time, even with backoff. For example, if a dozen items
 * each fail slowly, the first can be due again before the last has failed. And an item that crashes
 * the consumer is never nacked, so it gets no backoff at all.
 *
 * To prevent this, two kinds of items are moved back:
 * - An item that has failed at least twice (a repeated failure).
 * - An item that was postponed at least twice. To postpone an item is to release it with a delay,
 *   which does not count as an attempt. The number of postponements is not stored, so a new
 *   consumer moves back every postponed item that is due.
 *
 * Such an item is placed behind the other ready items: its rank in consumer->ready is higher than
 * any seq. It gets that rank when it becomes ready again, or when a new consumer finds it. It keeps
 * its normal rank in four cases:
 * - It has reached max_attempts.
 * - This consumer returned it to the queue without a delay, by a release, a rewind or a
 *   supervisor's nack.
 * - An earlier consumer left it without a delay, as in a crash, and max_attempts is set.
 * - It is postponed, and a new consumer finds that it was due before the oldest unread item was
 *   put. Otherwise, a series of short-lived consumers could keep moving it back. A repeated failure
 *   gets no such exception, because its next failure could end each of those consumers.
 *
 * I1. Each time that an item fails for the second or a later time, up to OTHERS_PER_FAILURE unread
 *     items are delivered before any item that was moved back. Consumers share that allowance
 *     through control->retry_turn_seq, so frequent restarts do not keep renewing it. Postponements
 *     are usually fast, so they let that many items go first only once per round, in which every
 *     waiting retry is delivered.
 * I2. If max_attempts is not set, a repeated failure that was in flight when the previous consumer
 *     crashed waits longer. All items that are unread when the new consumer finds it are delivered
 *     first.
 * I3. The items that were moved back do not starve each other. They are delivered in the order in
 *     which they became due. Inherited items that have no due time, as after a crash, form a second
 *     group, in which those with fewer attempts go first. Each consumer chooses pseudorandomly
 *     which of the two groups goes first.
 * I4. An application that always releases the first item would never reach the others. Once one
 *     item has been released RELEASE_LOOP times, every released item is therefore placed behind the
 *     other ready items. This state, a release loop, ends when the item that began it is resolved
 *     or delayed.
 * I5. A bad item cannot make the same batch fail forever. A batch of items that were moved back
 *     ends at a position that varies from one attempt to the next.
 * I6. These rules reorder no items after mpq_keep_order(), or if the queue has no backoff.
 * I7. A pass (one call of drain()) delivers the items that were moved back last, so that a program
 *     that stops at its first error still finishes the others. If passes end early, those items
 *     become overdue once OTHERS_PER_FAILURE items have overtaken them. The next pass then delivers
 *     them before any unread item. A pass that ends with a failure restarts the count. */
#include "ack/fairness.h"

#include "base/checksum.h"
#include "log/frame.h"
#include "ack/attempts.h"

/* The number of unread items that may be delivered before a repeated failure is retried. The value
 * assumes that processing this many ordinary items takes about as long as one slow failure, so the
 * retry is not delayed for long. */
#define OTHERS_PER_FAILURE 1000u
#define RELEASE_LOOP 1000u /* must equal the limit in mpqueue/_checks/blame.py */
/* Ranks must be unique, so the lowest bits of an inherited item's rank are copied from its seq.
 * These constants are the number of copied bits. */
#define UNDELAYED_SEQ_BITS 46
#define DELAYED_SEQ_BITS MPQ_MARK_DUE_SHIFT

static bool may_reorder(const struct mpq_consumer *consumer)
{
    const struct mpq_control *control = consumer->queue->control;
    if (consumer->ordered)
        return false;
    const uint64_t steps = mpq_min64(mpq_load(control->backoff_count), MPQ_BACKOFF_MAX);
    return steps != 0 && mpq_load(control->backoff_ns[steps - 1]) != 0;
}

/* An item that has reached max_attempts keeps its normal rank, so that it is dead-lettered or
 * isolated without first waiting behind other items. */
static bool is_moved_back(const struct mpq_consumer *consumer, uint16_t attempts, bool postponed)
{
    return MPQ_UNLIKELY(attempts >= 2 || postponed) && may_reorder(consumer) &&
           !mpq_attempts_exhausted(consumer, attempts);
}

static void let_others_go_first(struct mpq_consumer *consumer, uint64_t end)
{
    end = mpq_min64(end, mpq_tail_read(consumer->queue->control).next_seq);
    consumer->fairness.others_end = mpq_max64(consumer->fairness.others_end, end);
}

static uint64_t make_rank(uint64_t kind, uint64_t order, uint64_t seq, unsigned seq_bits)
{
    order = mpq_min64(order, (MPQ_RANK_INHERITED - 1) >> seq_bits);
    return kind | order << seq_bits | (seq & ((1ULL << seq_bits) - 1));
}

void mpq_fairness_open(struct mpq_consumer *consumer)
{
    const struct mpq_control *control = consumer->queue->control;
    consumer->fairness.inherited_turn_seq = mpq_load(control->retry_turn_seq);
    consumer->fairness.next_pass_turn_seq = consumer->fairness.inherited_turn_seq;
    /* Choose pseudorandomly which kind of retry goes first. With strict alternation, a program that
     * opens two consumers per run would make the same choice for each of them in every run. */
    const uint64_t state[] = {mpq_load(control->consumer_opens), control->epoch, 0};
    consumer->fairness.undelayed_first = mpq_xxh64_24(state, 0) & 1;
}

void mpq_fairness_restart_wait(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    consumer->fairness.next_pass_turn_seq = 0;
    mpq_store(consumer->queue->control->retry_turn_seq, 0);
}

void mpq_fairness_close(struct mpq_consumer *consumer)
{
    const uint64_t seq = consumer->fairness.pass_seq;
    if (seq == 0)
        return;
    const struct mpq_entry *last = mpq_entry_of(consumer, seq);
    if (consumer->fairness.pass_failed ||
        (last->seq == seq && last->state == MPQ_ENTRY_IN_FLIGHT && !last->uncounted))
        mpq_fairness_restart_wait(consumer);
}

void mpq_fairness_begin_pass(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_fairness *fairness = &consumer->fairness;
    if (fairness->pass_failed)
        mpq_fairness_restart_wait(consumer);
    fairness->pass_end = MPQ_RANK_RETRY | fairness->retries;
    fairness->pass_turn_seq = fairness->next_pass_turn_seq;
    if (fairness->next_pass_turn_seq == 0 &&
        mpq_tree_search(&consumer->ready, MPQ_RANK_INHERITED) != NULL)
        fairness->next_pass_turn_seq = consumer->read_seq + OTHERS_PER_FAILURE;
}

/* Decides how long an item from an earlier consumer must wait (I1 and I2). Unread items whose seqs
 * are below the result are delivered first. */
static uint64_t inherited_turn(struct mpq_consumer *consumer, const struct mpq_scan_result *item)
{
    struct mpq_control *control = consumer->queue->control;
    uint64_t turn = mpq_max64(consumer->read_seq, item->frame.header.seq + 1) + OTHERS_PER_FAILURE;
    if (item->attempts < 2)
        return turn;
    if (consumer->fairness.inherited_turn_seq != 0)
        return consumer->fairness.inherited_turn_seq;
    if (!item->attributed)
        turn = mpq_max64(turn, mpq_tail_read(control).next_seq);
    mpq_atomic_max(&control->retry_turn_seq, turn);
    return turn;
}

uint64_t mpq_fairness_inherit(struct mpq_consumer *consumer, const struct mpq_scan_result *item)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const struct mpq_frame *header = &item->frame.header;
    if (!is_moved_back(consumer, item->attempts, mpq_is_postponed(item)))
        return 0;
    /* Ignore the due time of a delayed put, because it does not advance with each retry. */
    const uint64_t due = item->marked ? mpq_mark_decode(header->state).due : 0;
    /* If max_attempts is set, an item that repeatedly crashes the consumer becomes a dead letter,
     * so it cannot starve the others and need not be moved back. */
    if (due == 0 && mpq_attempts_limit(consumer) != 0)
        return 0;
    if (item->attempts < 2 && due <= consumer->fairness.oldest_unread_at)
        return 0;
    let_others_go_first(consumer, inherited_turn(consumer, item));
    const uint64_t range = (due == 0) == consumer->fairness.undelayed_first
                               ? MPQ_RANK_INHERITED
                               : MPQ_RANK_INHERITED_LAST;
    return due != 0 ? make_rank(range, due >> DELAYED_SEQ_BITS, header->seq, DELAYED_SEQ_BITS)
                    : make_rank(range, item->attempts, header->seq, UNDELAYED_SEQ_BITS);
}

uint64_t mpq_fairness_retry(struct mpq_consumer *consumer, const struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    if (!is_moved_back(consumer, entry->attempts, entry->postponements >= 2))
        return 0;
    return MPQ_RANK_RETRY | consumer->fairness.retries++;
}

void mpq_fairness_move_back(struct mpq_consumer *consumer, struct mpq_entry *entry)
{
    const uint64_t rank = entry->state == MPQ_ENTRY_READY ? mpq_fairness_retry(consumer, entry) : 0;
    if (rank != 0)
        mpq_tree_set(&consumer->ready, entry, rank);
}

bool mpq_fairness_ends_batch(struct mpq_consumer *consumer, const struct mpq_scan_result *next)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const uint64_t seq = next->frame.header.seq;
    if (next->attempts < MPQ_SEPARATE_ATTEMPTS || consumer->supervised ||
        seq >= consumer->read_seq || !is_moved_back(consumer, next->attempts, false) ||
        mpq_tree_min(&consumer->ready) < MPQ_RANK_INHERITED)
        return false;
    /* Half of the batches that begin with ordinary items take no retries. Among the retries, every
     * position is equally likely to be the end, so a long backlog still fills most batches. */
    const uint64_t choices = consumer->fairness.batch_has_retry ? consumer->ready.count + 1 : 2;
    /* Use a hash instead of a random number, because the calls that fill one batch must agree on
     * where it ends. */
    const uint64_t state[] = {seq, next->attempts, consumer->read_seq};
    return mpq_xxh64_24(state, 0) % choices == 0;
}

/* Counts a postponement, and returns true if it begins a new round (see I1). */
static bool postpone(struct mpq_consumer *consumer, struct mpq_entry *entry)
{
    entry->postponements = entry->postponements == 0 ? 1 : 2;
    if (entry->postponements < 2)
        return false;
    /* A retry that succeeds does not decrement round_left, so the value can be too high. Limit it
     * to the number of ready items plus this one. */
    const uint64_t left = mpq_min64(consumer->fairness.round_left, consumer->ready.count + 1);
    consumer->fairness.round_left = left != 0 ? left - 1 : consumer->ready.count;
    return left == 0;
}

void mpq_fairness_note_return(struct mpq_consumer *consumer, struct mpq_entry *entry, bool failed,
                              bool delayed)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    consumer->fairness.pass_failed |= failed && entry->seq == consumer->fairness.pass_seq;
    const bool repeated = failed ? entry->attempts >= 2 : delayed && postpone(consumer, entry);
    if (MPQ_UNLIKELY(repeated) && may_reorder(consumer))
        let_others_go_first(consumer, consumer->read_seq + OTHERS_PER_FAILURE);
}

uint64_t mpq_fairness_note_release(struct mpq_consumer *consumer, struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_releases *releases = &consumer->releases;
    const struct mpq_entry *watched = mpq_entry_of(consumer, releases->seq);
    /* To detect a release loop, count the releases of one item, `watched`. An application that
     * loops over n items releases `watched` once in every n releases. So if other items are
     * released more times in a row than there are items ready or in flight, `watched` is not in a
     * loop. Watch this item instead. */
    if (entry->seq == releases->seq) {
        releases->count++;
        releases->others = 0;
    } else if (releases->seq == 0 || watched->seq != releases->seq ||
               !mpq_entry_matches(watched, true) ||
               (releases->count < RELEASE_LOOP &&
                ++releases->others > consumer->in_flight + consumer->ready.count)) {
        *releases = (struct mpq_releases){.seq = entry->seq, .count = 1};
    }
    if (releases->count < RELEASE_LOOP)
        return 0;
    if (may_reorder(consumer)) {
        let_others_go_first(consumer, consumer->read_seq + OTHERS_PER_FAILURE);
        mpq_tree_set(&consumer->ready, entry, MPQ_RANK_RETRY | consumer->fairness.retries++);
    }
    return releases->seq;
}
