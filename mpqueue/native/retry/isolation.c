/* isolation.c - Retry an item alone before dead-lettering it for a shared failure.
 *
 * If the consumer dies with several items in flight, any one of them may be the cause. The same is
 * true if a batch fails or several leases expire together. A suspect is an item that has reached
 * max_attempts, but whose last attempt is unattributed because other items were in flight (see
 * ack/attempts.c). A suspect is delivered again with no other item in flight, and becomes a dead
 * letter only if it fails while it is still alone.
 *
 * A "deferred" item is one that waits for a suspect to finish (I3), or a suspect that waits for its
 * turn (I4). It stays ready, but is ranked behind all other items.
 *
 * I1. A suspect in flight blocks the delivery of other items only for a limited time. Otherwise the
 *     queue would stall if the suspect is slow, or if the application needs a second item before it
 *     settles the first. After mpq_keep_order() there is no limit, because no item may overtake
 *     another.
 * I2. The time limit of I1 doubles with each attempt beyond max_attempts, up to a maximum. For
 *     example, a suspect that crashes the consumer after 30 seconds is alone for 10 seconds, then
 *     for 20, then for 40. The third crash happens while it is still alone, and so identifies it as
 *     the cause.
 * I3. Other items that were in flight during a crash keep waiting even after the time limit of I2
 *     has passed. They wait until the suspect is settled or isolation ends (I6). If one of them ran
 *     alongside the suspect and the consumer crashed again, the cause would still be unknown.
 * I4. Suspects and other items take turns at being delivered, so that the time for which other
 *     items wait does not grow with the number of suspects. The turn of the suspects begins early
 *     if no other item is ready. Other items get no turn if the `backoff` option requires strict
 *     order.
 * I5. Before a suspect is delivered, delivery pauses for up to ISOLATION_NS so that the items in
 *     flight can finish. If some do not, the oldest is recorded as a "long job". As long as that
 *     job stays in flight, there is no further pause: suspects are delivered alongside it, and
 *     block other items only briefly.
 * I6. Isolation as a whole has a time limit too, which is EXCLUSION_FACTOR times the limit of I2
 *     (one minute at first). The remaining suspects are then delivered like other items, until the
 *     next shared failure. Without this limit, an application that collects 100 items before it
 *     acks any would wait 10 seconds for each of 100 suspects. A worker pool settles each item
 *     separately and does not have this problem, so for a pool this time limit restarts with each
 *     suspect. */
#include "retry/isolation.h"

#include "shm/control.h"
#include "ack/attempts.h"
#include "ack/fairness.h"
#include "ack/timer.h"

#define ISOLATION_NS (10000 * MPQ_MS)
/* The time limit of I2 doubles at most this many times, to about 43 minutes. */
#define DOUBLINGS_MAX 8u
#define EXCLUSION_FACTOR 6u
#define BRIEF_PAUSE_NS (250 * MPQ_MS)
/* After delivering suspects for this long, the consumer gives other items a turn (I4). */
#define TURN_NS (2000 * MPQ_MS)

static bool has_state(struct mpq_consumer *consumer, uint64_t seq, unsigned state)
{
    const struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    return seq != 0 && entry->seq == seq && entry->state == state;
}

static bool suspect_in_flight(struct mpq_consumer *consumer)
{
    return has_state(consumer, consumer->isolation.seq, MPQ_ENTRY_IN_FLIGHT);
}

static bool suspect_excludes(struct mpq_consumer *consumer)
{
    return suspect_in_flight(consumer) && mpq_now(consumer) < consumer->isolation.exclusion_end_ns;
}

bool mpq_isolation_blocks(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const struct mpq_isolation *isolation = &consumer->isolation;
    return MPQ_UNLIKELY(isolation->until_ns != 0) && consumer->in_flight != 0 &&
           (has_state(consumer, isolation->waiting_seq, MPQ_ENTRY_READY) ||
            suspect_in_flight(consumer)) &&
           mpq_now(consumer) < isolation->until_ns;
}

void mpq_isolation_set_blocking(struct mpq_consumer *consumer, bool blocking)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_isolation *isolation = &consumer->isolation;
    uint64_t until = blocking ? isolation->until_ns : 0;
    if (!blocking && isolation->deferred && suspect_excludes(consumer))
        until = isolation->exclusion_end_ns;
    if (until != mpq_load(consumer->queue->control->isolated_until_ns))
        mpq_store(consumer->queue->control->isolated_until_ns, until);
    isolation->blocking = blocking;
}

bool mpq_isolation_excludes(struct mpq_consumer *consumer, const struct mpq_scan_result *item)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    return MPQ_UNLIKELY(item->attempts != 0) && !item->attributed && suspect_excludes(consumer);
}

static uint64_t time_limit(const struct mpq_consumer *consumer, const struct mpq_entry *entry)
{
    /* Avoid an underflow if another process has raised max_attempts since the caller checked it. */
    const uint64_t extra =
        entry->attempts - mpq_min64(entry->attempts, mpq_attempts_limit(consumer));
    return ISOLATION_NS << mpq_min64(extra, DOUBLINGS_MAX);
}

static uint64_t deadline(struct mpq_consumer *consumer, uint64_t ns)
{
    return consumer->ordered ? UINT64_MAX : mpq_deadline_after(consumer, ns);
}

static mpq_status delay_item(struct mpq_consumer *consumer, struct mpq_entry *entry, uint64_t ns,
                             struct mpq_error *error)
{
    if (!mpq_heap_reserve(consumer->queue->io, &consumer->delays))
        return mpq_fail_memory(consumer, error);
    mpq_tree_remove(&consumer->ready, entry);
    mpq_delay_begin(consumer, entry, mpq_deadline_after(consumer, ns));
    return MPQ_AGAIN;
}

static mpq_status defer(struct mpq_consumer *consumer, struct mpq_entry *entry)
{
    consumer->isolation.deferred = true;
    mpq_tree_set(&consumer->ready, entry, MPQ_RANK_DEFERRED | entry->seq);
    return MPQ_AGAIN;
}

bool mpq_isolation_withholds(struct mpq_consumer *consumer, const struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    return mpq_tree_rank(&consumer->ready, entry) >= MPQ_RANK_DEFERRED &&
           suspect_excludes(consumer);
}

void mpq_isolation_end_deferral(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_isolation *isolation = &consumer->isolation;
    if (!isolation->deferred || suspect_excludes(consumer) ||
        mpq_now(consumer) < isolation->next_turn_ns)
        return;
    isolation->deferred = false;
    struct mpq_entry *entry;
    while ((entry = mpq_tree_search(&consumer->ready, MPQ_RANK_DEFERRED)) != nullptr)
        mpq_tree_set(&consumer->ready, entry, MPQ_RANK_INHERITED | entry->seq);
}

/* Suspects and other items take turns at being delivered (I4). Returns true if it is the other
 * items' turn, so that the suspect `entry` must wait.
 *
 * This function also switches turns. If the suspects' turn began at least TURN_NS ago, it ends now,
 * and the other items get a turn of equal length. For example, if the suspects had 3 seconds, other
 * items get the next 3 seconds. The second turn is shortened if the two together would exceed twice
 * ISOLATION_NS. */
static bool others_go_first(struct mpq_consumer *consumer, const struct mpq_entry *entry)
{
    struct mpq_isolation *isolation = &consumer->isolation;
    const uint64_t now = mpq_now(consumer), began = isolation->turn_began_ns;
    if (began != 0 && now - began >= TURN_NS) {
        isolation->next_turn_ns = began + 2 * mpq_min64(now - began, ISOLATION_NS);
        isolation->turn_began_ns = 0;
    } else if (mpq_tree_rank(&consumer->ready, entry) >= MPQ_RANK_DEFERRED) {
        /* This suspect was ranked behind all other items, yet it is next in line. The other items
         * therefore have nothing left to deliver, so end their turn. */
        isolation->next_turn_ns = 0;
    }
    return mpq_fairness_may_reorder(consumer) && now < isolation->next_turn_ns;
}

static bool long_job_in_flight(struct mpq_consumer *consumer)
{
    const uint64_t seq = consumer->isolation.long_job_seq;
    const struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    return entry->state == MPQ_ENTRY_IN_FLIGHT &&
           mpq_token_is_valid(entry, seq, consumer->isolation.long_job_token);
}

/* Records the oldest delivery in flight as the "long job", which is a delivery that did not finish
 * while a suspect was waiting for it. Later suspects do not wait for that delivery again (I5). At
 * least one item must be in flight. */
static void note_long_job(struct mpq_consumer *consumer)
{
    struct mpq_isolation *isolation = &consumer->isolation;
    /* A delivery's age is next_token minus its token. Compare ages instead of tokens, because
     * tokens wrap around. */
    uint32_t age = 0;
    for (struct mpq_entry *entry = mpq_entry_next(consumer, 0, true); entry != nullptr;
         entry = mpq_entry_next(consumer, entry->seq + 1, true))
        if (entry->state == MPQ_ENTRY_IN_FLIGHT && consumer->next_token - entry->token >= age) {
            age = consumer->next_token - entry->token;
            isolation->long_job_seq = entry->seq;
            isolation->long_job_token = entry->token;
        }
}

mpq_status mpq_isolate(struct mpq_consumer *consumer, struct mpq_entry *entry,
                       struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_isolation *isolation = &consumer->isolation;
    if (suspect_excludes(consumer))
        return defer(consumer, entry);
    if (isolation->period_began_ns == 0 || consumer->supervised)
        isolation->period_began_ns = mpq_now(consumer);
    const uint64_t period = EXCLUSION_FACTOR * time_limit(consumer, entry);
    const uint64_t period_end =
        consumer->ordered ? UINT64_MAX : isolation->period_began_ns + period;
    /* The isolation period has ended, so deliver this suspect like any other item (I6). */
    if (mpq_now(consumer) >= period_end) {
        isolation->seq = isolation->wait_end_ns = 0;
        return MPQ_OK;
    }
    if (others_go_first(consumer, entry))
        return defer(consumer, entry);
    if (consumer->in_flight == 0) {
        isolation->wait_end_ns = 0;
    } else if (!long_job_in_flight(consumer)) {
        /* Before delivering a suspect, wait for the items in flight to finish. All suspects share
         * one deadline. Otherwise one slow job would pause delivery again for each of them. */
        if (isolation->wait_end_ns == 0)
            isolation->wait_end_ns = deadline(consumer, ISOLATION_NS);
        if (mpq_now(consumer) < isolation->wait_end_ns) {
            isolation->waiting_seq = entry->seq;
            isolation->until_ns = isolation->wait_end_ns;
            return MPQ_EMPTY;
        }
        note_long_job(consumer);
    }
    const bool alone = consumer->in_flight == 0;
    /* This suspect has just failed again while other items were in flight (I5). It cannot be
     * dead-lettered, because one of those items may have caused the failure. Delay the suspect, or
     * it would be retried in a tight loop until the other items finish. */
    if (!alone && entry->seq == isolation->seq && entry->attempts > isolation->attempts) {
        isolation->seq = isolation->wait_end_ns = 0;
        return delay_item(consumer, entry, time_limit(consumer, entry), error);
    }
    if (isolation->turn_began_ns == 0)
        isolation->turn_began_ns = mpq_now(consumer);
    isolation->seq = entry->seq;
    isolation->attempts = entry->attempts;
    /* If other items are still in flight, this item cannot be retried alone, so block further
     * deliveries only briefly. The brief pause is enough to keep the current reserve_many() from
     * adding more items to its batch. */
    isolation->until_ns = deadline(consumer, alone ? time_limit(consumer, entry) : BRIEF_PAUSE_NS);
    isolation->exclusion_end_ns = period_end;
    return MPQ_OK;
}

uint64_t mpq_take_suspect(struct mpq_consumer *consumer)
{
    const bool locked = mpq_consumer_lock_if_local(consumer);
    struct mpq_isolation *isolation = &consumer->isolation;
    const uint64_t seq =
        isolation->reported || consumer->supervised || consumer->ordered ? 0 : isolation->seq;
    isolation->reported |= seq != 0;
    mpq_consumer_unlock_if_local(consumer, locked);
    return seq;
}
