/* fairness.h - The order in which ready items are delivered. The caller holds consumer->mutex. */
#ifndef MPQ_ACK_FAIRNESS_H
#define MPQ_ACK_FAIRNESS_H

#include "include/mpq.h"
#include "ack/inflight.h"
#include "ack/reread.h"
#include "ack/timer.h"

/* Ready items are delivered in order of their rank in consumer->ready, lowest first. An item's rank
 * is normally its seq. An item that has failed or been postponed at least twice is usually
 * "demoted" (see fairness.c): it gets a rank in one of three higher ranges, which start at the
 * values below. The first two ranges are for the items that earlier consumers left unacked: one
 * range for the items that have a due time, and one for those that have none. Each consumer chooses
 * which of these groups gets the first range.
 *
 * The first range is also used for items that had to wait while another item was retried alone.
 * They are moved there when their wait ends (see retry/isolation.c). */
#define MPQ_RANK_INHERITED (1ULL << 62) /* the first group of inherited retries */
#define MPQ_RANK_INHERITED_LAST (2ULL << 62) /* the second group of inherited retries */
#define MPQ_RANK_RETRY (3ULL << 62) /* the items that this consumer demoted */
/* While one item is retried alone, other items may have to wait (see retry/isolation.c). They get
 * ranks from this value up, which places them last. */
#define MPQ_RANK_DEFERRED (7ULL << 61)

/* Items that fail together are split up once they have had this many attempts, by random retry
 * delays (retry/nack.c) or by ending their batch early (I5 in fairness.c). */
#define MPQ_SEPARATE_ATTEMPTS 3u

/* Returns false if failed items must keep their place in the delivery order (I6 in fairness.c). */
bool mpq_fairness_may_reorder(const struct mpq_consumer *consumer);

/* Initializes consumer->fairness. Call this before the new consumer loads any item. */
void mpq_fairness_open(struct mpq_consumer *consumer);

/* Called when a drain() begins. Makes two decisions for that drain():
 * - Items that are demoted from now on are left for a later drain().
 * - The items that are already demoted go before the unread items if they have waited long enough,
 *   and otherwise after them (see I7 in fairness.c). */
void mpq_fairness_begin_pass(struct mpq_consumer *consumer);

/* Restarts the wait of the demoted items. Demoted items become "overdue", and go first, once enough
 * other items have overtaken them (see I7 in fairness.c). After this call, neither the next drain()
 * nor the next consumer treats them as overdue. */
void mpq_fairness_restart_wait(struct mpq_consumer *consumer);

/* Call this when the consumer closes. If the program appears to have stopped at an error, calls
 * mpq_fairness_restart_wait(), so that the next run still gets the healthy items before the failing
 * ones. An error is assumed if the last item that drain() delivered has failed, or is still in
 * flight and counts as an attempt. */
void mpq_fairness_close(struct mpq_consumer *consumer);

/* Called when an item is redelivered. `attempt` is the number of the attempt that is beginning.
 *
 * Items that failed twice under earlier consumers wait until the unread items below
 * control->retry_turn_seq have been delivered. If a third or later attempt is beginning, such an
 * item is probably getting its turn, so the limit has served its purpose. The function then clears
 * retry_turn_seq, and the next consumer chooses a new limit (see inherited_turn() in
 * fairness.c). */
static inline void mpq_fairness_note_redelivery(struct mpq_consumer *consumer, uint32_t attempt)
{
    if (attempt > 2)
        mpq_store(consumer->queue->control->retry_turn_seq, 0);
}

/* Called when this consumer finds a ready item that an earlier consumer did not ack. If the item
 * must be demoted (see fairness.c), returns a rank that places it behind the other ready items, and
 * arranges for unread items to be delivered before it. Otherwise returns 0. */
uint64_t mpq_fairness_inherit(struct mpq_consumer *consumer, const struct mpq_scan_result *item);

/* Called when an item becomes ready after a nack, or because its delay or lease has ended. If the
 * item must be demoted (see fairness.c), returns a rank that places it after all earlier retries.
 * Otherwise returns 0, which means that the item is delivered in its normal order. */
uint64_t mpq_fairness_retry(struct mpq_consumer *consumer, const struct mpq_entry *entry);

/* Demotes an item if it is ready and has failed or been postponed at least twice. fairness.c lists
 * the exceptions. */
void mpq_fairness_demote(struct mpq_consumer *consumer, struct mpq_entry *entry);

/* Returns true if a batch that already has items should end before the item `next`. Batches of
 * repeatedly failing items end at varying positions, so that one bad item cannot keep failing the
 * same batch (I5 in fairness.c). */
bool mpq_fairness_ends_batch(struct mpq_consumer *consumer, const struct mpq_scan_result *next);

/* Called when an item returns to the queue. `failed` is true if the delivery counted as an attempt,
 * and `delayed` is true if the item returns with a delay.
 *
 * Lets a limited number of further unread items be delivered before the demoted items, in two
 * cases:
 * - The item has now failed at least twice.
 * - The item has now been postponed (released with a delay) at least twice. This case applies only
 *   once per round. In a round, each ready item that is being retried is delivered once.
 *
 * Neither case applies if mpq_fairness_may_reorder() is false. */
void mpq_fairness_note_return(struct mpq_consumer *consumer, struct mpq_entry *entry, bool failed,
                              bool delayed);

/* Counts a release of `entry`, to detect an application that keeps reserving and releasing the same
 * items (a "release loop", see I4 in fairness.c). Returns the seq of the item that began the loop,
 * or 0 if there is no loop. During a loop, also moves `entry` behind the other ready items, unless
 * reordering is disabled (I6 in that file). */
uint64_t mpq_fairness_note_release(struct mpq_consumer *consumer, struct mpq_entry *entry);

/* Returns true if the next unread item should be delivered before a ready item whose rank (sort
 * key) is `rank`. The result depends on the kind of ready item:
 * - If it has its normal rank, the result is false.
 * - If it is demoted (see fairness.c), the result is true only if the unread item's seq is below
 *   others_end.
 * - If it was ranked last so that an item can be retried alone (MPQ_RANK_DEFERRED), the result is
 *   true. */
static inline bool mpq_scan_goes_first(const struct mpq_consumer *consumer, uint64_t rank)
{
    return rank >= (consumer->read_seq < consumer->fairness.others_end ? MPQ_RANK_INHERITED
                                                                       : MPQ_RANK_DEFERRED);
}

/* Ensures that peeking and then reserving select the same unread item. Call this function after the
 * scan has selected the item.
 *
 * An unread item precedes the demoted items (see fairness.c) only if its sequence number is below
 * others_end. While the scan skips delayed or resolved items, it can pass that limit and select an
 * item beyond it. A peek would return that item, but the next reserve would choose a demoted item.
 * This function therefore raises the limit to include the selected item. */
static inline void mpq_scan_keep_turn(struct mpq_consumer *consumer)
{
    if (consumer->fairness.others_end <= consumer->read_seq)
        consumer->fairness.others_end = consumer->read_seq + 1;
}

#endif
