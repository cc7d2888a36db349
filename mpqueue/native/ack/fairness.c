/* fairness.c - Keep items that are retried repeatedly from starving the other items.
 *
 * Ready items are normally delivered in seq order, so a retry goes before every newer item. Retries
 * could therefore take all of the consumer's time, even with backoff. For example, if a dozen items
 * each fail slowly, the first can be due again before the last has failed.
 *
 * To prevent this, the consumer "demotes" an item that has failed twice or has been postponed
 * twice. It gives the item a rank (a sort key in consumer->ready) that is higher than any seq. The
 * delivery order is then:
 *
 * 1. Ready items that the consumer has already read and has not demoted.
 * 2. Unread items whose seq is below the limit fairness.others_end.
 * 3. Demoted items.
 * 4. The remaining unread items.
 *
 * For example, item 7 fails for the second time when the next unread item is 20, and 5000 items are
 * queued. The limit becomes 1020, so items 20 to 1019 are delivered before item 7 is retried.
 *
 * Terms:
 * - An unread item is one that this consumer has not yet reached in the log.
 * - To postpone an item is to release it with a delay, which does not count as an attempt.
 * - An inherited item is one that an earlier consumer delivered but did not ack.
 * - A round is a series of deliveries in which each ready item that is being retried comes up once.
 * - A pass is one call of drain().
 *
 * An item that qualifies is demoted when its delay or lease ends, when it is nacked without a
 * delay, or when a new consumer inherits it. After a release, a rewind or a supervisor's nack
 * without a delay, the item keeps its place, except in a release loop (I4). is_demoted() and
 * mpq_fairness_inherit() explain the other exceptions.
 *
 * I1. Each failure of an item, except its first, raises the limit so that up to OTHERS_PER_FAILURE
 *     unread items go first. A delivery that ends in a postponement usually takes little time, so
 *     postponements raise the limit only once per round. A new consumer also sets a limit for
 *     inherited items; see inherited_turn().
 * I2. An item that keeps crashing the consumer does not block the backlog. If the consumer crashes
 *     during the item's second or later attempt, and max_attempts is not set, the next consumer
 *     raises the limit to the end of the queue.
 * I3. Demoted items do not starve each other: they are delivered in the order in which they became
 *     due. An inherited item may have no due time, as after a crash. Inherited items therefore form
 *     two groups. Items with a due time are sorted by that time, and items without one by their
 *     attempts, fewest first. Each consumer chooses pseudorandomly which of the two groups it
 *     delivers first.
 * I4. An application that always releases the first item still reaches the later items. Once one
 *     item has been released RELEASE_LOOP times, the consumer demotes every released item. This
 *     state, a release loop, ends when the item that began it is resolved or delayed.
 * I5. A bad item cannot make the same batch fail forever. A batch of demoted items ends at a
 *     position that varies from one attempt to the next.
 * I6. No item is demoted after mpq_keep_order(), or if `backoff` is empty or ends with 0.
 * I7. A pass ignores the limit and normally delivers demoted items last, so that a program that
 *     stops at its first error has already finished the healthy items. There are two further
 *     rules:
 *     - A program that always leaves its loop early would never reach the demoted items. Once
 *       OTHERS_PER_FAILURE items have overtaken them, they are therefore "overdue", and the next
 *       pass delivers them before any unread item.
 *     - If the last item of a pass fails, the program is assumed to have stopped because of that
 *       error. The count of overtaking items then starts again from zero, so that the next pass
 *       still delivers the healthy items first. */
#include "ack/fairness.h"

#include "base/checksum.h"
#include "log/frame.h"
#include "ack/attempts.h"

/* The number of unread items that may be delivered before a demoted item is retried. The value
 * assumes that processing this many ordinary items takes about as long as one slow failure, so the
 * retry is not delayed for long. */
#define OTHERS_PER_FAILURE 1000u
/* The number of releases of one item that counts as a release loop (I4). It must equal the limit in
 * mpqueue/_checks/blame.py. */
#define RELEASE_LOOP 1000u
/* Ranks must be unique, so the lowest bits of an inherited item's rank are copied from its seq.
 * These constants are the number of copied bits. */
#define UNDELAYED_SEQ_BITS 46
#define DELAYED_SEQ_BITS MPQ_MARK_DUE_SHIFT

bool mpq_fairness_may_reorder(const struct mpq_consumer *consumer)
{
    const struct mpq_control *control = consumer->queue->control;
    if (consumer->ordered)
        return false;
    const uint64_t steps = mpq_min64(mpq_load(control->backoff_count), MPQ_BACKOFF_MAX);
    return steps != 0 && mpq_load(control->backoff_ns[steps - 1]) != 0;
}

/* Returns true if an item qualifies for demotion. An item that has reached max_attempts does not,
 * because it should be dead-lettered or isolated without waiting behind other items. */
static bool is_demoted(const struct mpq_consumer *consumer, uint16_t attempts, bool postponed)
{
    return MPQ_UNLIKELY(attempts >= 2 || postponed) && mpq_fairness_may_reorder(consumer) &&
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
    /* Choose pseudorandomly whether inherited items with or without a due time go first (I3).
     * Alternating with each consumer would not work: if a program opens two consumers per run, its
     * first consumer would always make the same choice. */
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
        mpq_tree_search(&consumer->ready, MPQ_RANK_INHERITED) != nullptr)
        fairness->next_pass_turn_seq = consumer->read_seq + OTHERS_PER_FAILURE;
}

/* Decides how long a demoted item that an earlier consumer left unacked must wait. The result is a
 * limit on seqs: the unread items below that limit are delivered before `item` (I1 and I2).
 *
 * If the item has failed at least twice, the limit is saved in control->retry_turn_seq, and later
 * consumers reuse it. If each consumer chose a new limit, frequent restarts could keep the item
 * waiting forever. */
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
    /* An item is normally demoted after two postponements. Its header shows only that it was
     * postponed, not how often, so for an inherited item one postponement is enough. */
    if (!is_demoted(consumer, item->attempts, mpq_is_postponed(item)))
        return 0;
    /* Demoted items are sorted by due time (I3). Use only the due time of the latest retry, which
     * is stored in the item's mark. Ignore a due time that was given when the item was put. That
     * time never changes, so the item would keep its place ahead of the other demoted items however
     * often it failed. */
    const uint64_t due = item->marked ? mpq_mark_decode(header->state).due : 0;
    /* An inherited item without a due time may have crashed the previous consumer. If max_attempts
     * is set, repeated crashes make the item a dead letter, so it cannot starve the others and need
     * not be demoted. */
    if (due == 0 && mpq_attempts_limit(consumer) != 0)
        return 0;
    /* Do not demote an item that was only postponed (released with a delay) if it became due before
     * the oldest unread item was put. Such an item has waited longer than every unread item.
     * Without this rule, a series of short-lived consumers could each demote the item again, and it
     * would never be delivered.
     *
     * The rule does not apply to an item that has failed twice. If such an item went first, its
     * failure could stop every consumer before any other item is delivered. */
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
    if (!is_demoted(consumer, entry->attempts, entry->postponements >= 2))
        return 0;
    return MPQ_RANK_RETRY | consumer->fairness.retries++;
}

void mpq_fairness_demote(struct mpq_consumer *consumer, struct mpq_entry *entry)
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
        seq >= consumer->read_seq || !is_demoted(consumer, next->attempts, false) ||
        mpq_tree_min(&consumer->ready) < MPQ_RANK_INHERITED)
        return false;
    /* End the batch before `next` with a probability of 1 / choices. If no item in the batch has
     * failed at least MPQ_SEPARATE_ATTEMPTS times, the probability is 1/2. Otherwise it is about
     * 1/n for n ready items, so that batches can still reach their full size when many retries are
     * waiting. */
    const uint64_t choices = consumer->fairness.batch_has_retry ? consumer->ready.count + 1 : 2;
    /* Use a hash instead of a random number, because the calls that fill one batch must agree on
     * where it ends. */
    const uint64_t state[] = {seq, next->attempts, consumer->read_seq};
    return mpq_xxh64_24(state, 0) % choices == 0;
}

/* Records that the item was postponed (released with a delay). Returns true if more unread items
 * should now go ahead of the demoted items. That happens once per round (see I1). For example, if
 * ten ready items are postponed over and over, about one call in ten returns true. An item's first
 * postponement always returns false. */
static bool postpone(struct mpq_consumer *consumer, struct mpq_entry *entry)
{
    entry->postponements = entry->postponements == 0 ? 1 : 2;
    if (entry->postponements < 2)
        return false;
    /* round_left is the number of retries still to come in this round. It can be too high, because
     * a retry that succeeds does not decrement it. Limit it to the number of ready items plus this
     * one. */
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
    if (MPQ_UNLIKELY(repeated) && mpq_fairness_may_reorder(consumer))
        let_others_go_first(consumer, consumer->read_seq + OTHERS_PER_FAILURE);
}

uint64_t mpq_fairness_note_release(struct mpq_consumer *consumer, struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_releases *releases = &consumer->releases;
    const struct mpq_entry *watched = mpq_entry_of(consumer, releases->seq);
    /* Detect an application that keeps reserving and releasing the same items (a "release loop",
     * I4) by counting the releases of one item, `watched`. Start to watch `entry` instead in either
     * of these cases:
     * - `watched` is resolved or delayed.
     * - No loop has been detected yet, and the last n + 1 releases were all of other items, where n
     *   is the number of items that are ready or in flight. A loop has at most n items, so
     *   `watched` would have come up again if it were part of one. */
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
    if (mpq_fairness_may_reorder(consumer)) {
        let_others_go_first(consumer, consumer->read_seq + OTHERS_PER_FAILURE);
        mpq_tree_set(&consumer->ready, entry, MPQ_RANK_RETRY | consumer->fairness.retries++);
    }
    return releases->seq;
}
