/* timer.c - A min-heap of deadlines, with at most one for each entry.
 *
 * A deadline is the lease expiry of an in-flight item or the due time of a delayed item. There is
 * no timer thread. Reserve, peek and skip check the earliest deadline, and a wait for items ends at
 * that time. The heap is allocated only if leases or delays are used.
 *
 * I1. entry->timer is the 1-based heap index of the entry's deadline, or 0 if it has none.
 * I2. A deadline is one word, with the time in the high bits and the entry index in the low bits,
 *     so deadlines compare as integers.
 * I3. Deadlines use the monotonic clock and never expire early.
 * I4. If an item's delay is not stored in its frame, the item is flagged in the control file, so
 *     that other processes can tell that it is delayed. */
#include "ack/timer.h"

#include "shm/handle.h"
#include "ack/attempts.h"
#include "ack/inflight.h"

#define ENTRY_BITS 22 /* width of an entry index; ack_window is at most 2^22 */
#define UNIT_BITS 18 /* The time unit is 0.26 ms, which gives a range of 36 years. */
#define ENTRY_MASK ((1ULL << ENTRY_BITS) - 1)
#define DUE_MAX ((1ULL << (64 - ENTRY_BITS)) - 1)

struct mpq_timers {
    uint64_t count;
    uint64_t heap[]; /* heap[1..count] is in use. */
};

static uint64_t now_ns(const struct mpq_consumer *consumer)
{
    return consumer->queue->io->monotonic_ns(consumer->queue->io);
}

static uint64_t due_ns(uint64_t deadline)
{
    const uint64_t due = deadline >> ENTRY_BITS;
    return due == DUE_MAX ? UINT64_MAX : due << UNIT_BITS;
}

static uint64_t due_after(uint64_t now, uint64_t ns)
{
    const uint64_t unit = 1ULL << UNIT_BITS;
    if (ns > UINT64_MAX - now - unit)
        return DUE_MAX;
    return mpq_min64((now + ns + unit - 1) >> UNIT_BITS, DUE_MAX);
}

static struct mpq_entry *entry_of(struct mpq_consumer *consumer, uint64_t deadline)
{
    return &consumer->entries[deadline & ENTRY_MASK];
}

static void heap_store(struct mpq_consumer *consumer, uint64_t index, uint64_t deadline)
{
    consumer->timers->heap[index] = deadline;
    entry_of(consumer, deadline)->timer = (uint32_t)index;
}

/* Inserts a deadline, starting at the vacant `index` and sifting up or down. */
static void sift(struct mpq_consumer *consumer, uint64_t index, uint64_t deadline)
{
    const struct mpq_timers *timers = consumer->timers;
    while (index > 1 && timers->heap[index / 2] > deadline) {
        heap_store(consumer, index, timers->heap[index / 2]);
        index /= 2;
    }
    for (uint64_t child; (child = 2 * index) <= timers->count; index = child) {
        if (child < timers->count && timers->heap[child + 1] < timers->heap[child])
            child++;
        if (timers->heap[child] >= deadline)
            break;
        heap_store(consumer, index, timers->heap[child]);
    }
    heap_store(consumer, index, deadline);
}

bool mpq_timers_init(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    mpq_io *io = consumer->queue->io;
    /* The heap has a slot for every entry, so it never grows. Untouched pages use no memory. */
    if (consumer->timers == NULL)
        consumer->timers =
            io->alloc(io, sizeof *consumer->timers + (consumer->entry_mask + 2) * sizeof(uint64_t));
    return consumer->timers != NULL;
}

/* Returns true if the item has a delay that is not stored in its frame. */
static bool is_delayed_in_place(const struct mpq_entry *entry)
{
    return entry->state == MPQ_ENTRY_DELAYED && entry->due != MPQ_DUE_PENDING;
}

void mpq_timer_set(struct mpq_consumer *consumer, struct mpq_entry *entry, uint64_t ns)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    if (is_delayed_in_place(entry))
        mpq_set_delayed_in_place(consumer->queue, entry->seq, true);
    const uint64_t entry_index = (uint64_t)(entry - consumer->entries);
    const uint64_t index = entry->timer != 0 ? entry->timer : ++consumer->timers->count;
    sift(consumer, index, due_after(now_ns(consumer), ns) << ENTRY_BITS | entry_index);
}

void mpq_timer_align(struct mpq_consumer *consumer, struct mpq_entry *entry,
                     const struct mpq_entry *other)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const uint64_t *heap = consumer->timers->heap;
    sift(consumer, entry->timer,
         (heap[other->timer] & ~ENTRY_MASK) | (heap[entry->timer] & ENTRY_MASK));
}

void mpq_timer_stop(struct mpq_consumer *consumer, struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_timers *timers = consumer->timers;
    const uint64_t index = entry->timer;
    const uint64_t last = timers->heap[timers->count--];
    if (is_delayed_in_place(entry))
        mpq_set_delayed_in_place(consumer->queue, entry->seq, false);
    entry->timer = 0;
    if (index <= timers->count)
        sift(consumer, index, last);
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
