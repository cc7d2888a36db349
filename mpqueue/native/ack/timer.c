/* timer.c - at most one moment for each entry of the consumer's table, the next one at hand.
 *
 * A hand-out has the end of its lease, an item that is put off the time when it is due. Both live
 * in the memory of the consumer, in a binary heap. Nobody watches it: whoever reserves, peeks or
 * skips looks at the moment that comes first, and a wait for items ends when it has come. A queue
 * that knows neither leases nor delays has none of this.
 *
 * I1 entry->timer is the place of its moment in the heap, from 1, or 0. I2 a moment is one word, so
 * that comparing words orders them: when, above which entry of the table. I3 it passes by the
 * monotonic clock, and never early. I4 other processes see what waits by no time in its frame. */
#include "ack/timer.h"

#include "shm/handle.h"
#include "ack/attempts.h"
#include "ack/inflight.h"

#define ENTRY_BITS 22 /* of a place in the table: ack_window is at most 2^22 */
#define UNIT_BITS 18 /* moments count 0.26 ms: 36 years fit */
#define ENTRY_MASK ((1ULL << ENTRY_BITS) - 1)
#define DUE_MAX ((1ULL << (64 - ENTRY_BITS)) - 1)

struct mpq_timers {
    uint64_t count;
    uint64_t heap[]; /* heap[1..count], and room for the whole table */
};

static uint64_t now_ns(const struct mpq_consumer *consumer)
{
    return consumer->queue->io->monotonic_ns(consumer->queue->io);
}

static uint64_t due_ns(uint64_t moment)
{
    const uint64_t due = moment >> ENTRY_BITS;
    return due == DUE_MAX ? UINT64_MAX : due << UNIT_BITS;
}

static uint64_t due_after(uint64_t now, uint64_t ns)
{
    const uint64_t unit = 1ULL << UNIT_BITS;
    if (ns > UINT64_MAX - now - unit)
        return DUE_MAX;
    return mpq_min64((now + ns + unit - 1) >> UNIT_BITS, DUE_MAX);
}

static struct mpq_entry *entry_of(struct mpq_consumer *consumer, uint64_t moment)
{
    return &consumer->entries[moment & ENTRY_MASK];
}

static void put_at(struct mpq_consumer *consumer, uint64_t place, uint64_t moment)
{
    consumer->timers->heap[place] = moment;
    entry_of(consumer, moment)->timer = (uint32_t)place;
}

/* Finds the place of a moment, beginning at a free one. */
static void settle_in(struct mpq_consumer *consumer, uint64_t place, uint64_t moment)
{
    const struct mpq_timers *timers = consumer->timers;
    while (place > 1 && timers->heap[place / 2] > moment) {
        put_at(consumer, place, timers->heap[place / 2]);
        place /= 2;
    }
    for (uint64_t child; (child = 2 * place) <= timers->count; place = child) {
        if (child < timers->count && timers->heap[child + 1] < timers->heap[child])
            child++;
        if (timers->heap[child] >= moment)
            break;
        put_at(consumer, place, timers->heap[child]);
    }
    put_at(consumer, place, moment);
}

bool mpq_timers_init(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    mpq_io *io = consumer->queue->io;
    /* Who has a moment lies within the window, and the table is no smaller: there is room for all.
     * Pages of it that were never used take no memory. */
    if (consumer->timers == NULL)
        consumer->timers =
            io->alloc(io, sizeof *consumer->timers + (consumer->entry_mask + 2) * sizeof(uint64_t));
    return consumer->timers != NULL;
}

/* I4 */
static bool is_hidden(const struct mpq_entry *entry)
{
    return entry->state == MPQ_ENTRY_DELAYED && entry->due != MPQ_DUE_PENDING;
}

void mpq_timer_set(struct mpq_consumer *consumer, struct mpq_entry *entry, uint64_t ns)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    if (is_hidden(entry))
        mpq_set_delayed_in_place(consumer->queue, entry->seq, true);
    const uint64_t table_place = (uint64_t)(entry - consumer->entries);
    const uint64_t place = entry->timer != 0 ? entry->timer : ++consumer->timers->count;
    settle_in(consumer, place, due_after(now_ns(consumer), ns) << ENTRY_BITS | table_place);
}

void mpq_timer_stop(struct mpq_consumer *consumer, struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_timers *timers = consumer->timers;
    const uint64_t place = entry->timer;
    const uint64_t last = timers->heap[timers->count--];
    if (is_hidden(entry))
        mpq_set_delayed_in_place(consumer->queue, entry->seq, false);
    entry->timer = 0;
    if (place <= timers->count)
        settle_in(consumer, place, last);
}

uint64_t mpq_timer_remaining(const struct mpq_consumer *consumer, const struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const uint64_t due = due_ns(consumer->timers->heap[entry->timer]), now = now_ns(consumer);
    return due > now ? due - now : 0;
}

uint64_t mpq_timers_next_timeout(const struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const struct mpq_timers *timers = consumer->timers;
    if (timers == NULL || timers->count == 0)
        return UINT64_MAX;
    const uint64_t due = due_ns(timers->heap[1]), now = now_ns(consumer);
    return due > now ? due - now : 0;
}

struct mpq_entry *mpq_timers_next_expired(struct mpq_consumer *consumer, uint64_t *now)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const struct mpq_timers *timers = consumer->timers;
    if (timers == NULL || timers->count == 0)
        return NULL;
    if (*now == 0)
        *now = now_ns(consumer);
    return due_ns(timers->heap[1]) <= *now ? entry_of(consumer, timers->heap[1]) : NULL;
}

void mpq_delay_end(struct mpq_consumer *consumer, struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    mpq_timer_stop(consumer, entry);
    mpq_count_delayed(consumer, entry, -1);
}

bool mpq_entry_is_in_flight(const struct mpq_consumer *consumer, const struct mpq_entry *entry,
                            uint64_t seq, uint64_t token)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    return entry->seq == seq && entry->state == MPQ_ENTRY_IN_FLIGHT &&
           entry->token == (uint32_t)token && !mpq_lease_is_expired(consumer, entry);
}
