/* check.c - Check a queue after a power cut. One "session" opens, drains, puts and reopens.
 *
 * - Every durable item is delivered unless an ack was attempted.
 * - A durable ack is never undone.
 * - No item is altered, duplicated or reordered, or comes from a rejected or later put.
 * - Batches are atomic, nothing is counted as lost, and sequence numbers are not reused.
 * - Under `interval`, at most interval_items completed puts are missing.
 * - The second open needs no recovery.
 *
 * A requeue, compaction, a dead letter or a redrive copies an item. The copy counts as the item and
 * must have its id. A crash may leave both the original and the copy, but never neither.
 */
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "base/io.h"

#include "../crash/order.h"
#include "check.h"

#define SECOND 1000000000ull
#define HUNG_AFTER 60u /* seconds */

enum { ORIGINAL = 1, COPY = 2 }; /* bits that record how an item was found */

static const struct mpq_call no_timeout = {UINT64_MAX, nullptr, nullptr};

[[noreturn]] static void fail(struct check *check, const char *format, ...)
{
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(check->verdict->text, sizeof check->verdict->text, format, arguments);
    va_end(arguments);
    check->verdict->failed = true;
    _exit(1);
}

static uint32_t position(const struct check *check)
{
    return atomic_load(&check->store->position);
}

static void note(struct check *check, uint32_t at, enum action action, uint32_t id, uint64_t seq)
{
    session_note(check->session, at, action, id, seq);
}

/* The check runs at a time when all of the recording's delays have ended. */
static uint64_t later_wall_ns(mpq_io *io)
{
    return mpq_io_system.wall_ns(io) + 2 * LONG_DELAY_NS;
}

static struct mpq_queue *attach(struct check *check)
{
    static struct mpq_io io;
    io = mpq_io_system;
    io.wall_ns = later_wall_ns;
    struct mpq_open_args args = {.path = check->path, .create = false, .io = &io};
    struct mpq_error error;
    struct mpq_queue *queue = nullptr;
    mpq_options_default(&args.options);
    const mpq_status status = mpq_open(&args, &no_timeout, &queue, &error);
    if (status == MPQ_NOT_A_QUEUE && !check->state->exists) {
        check->verdict->absent = true;
        _exit(0);
    }
    if (status != MPQ_OK)
        fail(check, "open: %s (%s)", error.message, mpq_status_name(status));
    mpq_semaphore_open(queue, nullptr);
    return queue;
}

static void leave(struct check *check, struct mpq_queue *queue)
{
    struct mpq_error error;
    if (mpq_close(queue, &no_timeout, &error) != MPQ_OK)
        fail(check, "close: %s", error.message);
    mpq_free(queue);
}

static void check_no_recovery(struct check *check, struct mpq_queue *queue)
{
    struct mpq_stats stats;
    mpq_stats_get(queue, &stats);
    if (stats.recoveries != check->verdict->recoveries)
        fail(check, "the second open recovered again (%llu, then %llu)",
             (unsigned long long)check->verdict->recoveries, (unsigned long long)stats.recoveries);
}

/* ---- Delivery */

static bool next(struct check *check, struct mpq_queue *queue, struct mpq_consumer *consumer,
                 struct mpq_item *item)
{
    const struct mpq_call soon = {mpq_monotonic_ns() + 30 * SECOND, nullptr, nullptr};
    struct mpq_error error;
    for (;;) {
        mpq_status status = mpq_reserve_try(consumer, item, &error);
        if (status == MPQ_OK)
            return true;
        if (status == MPQ_EMPTY && mpq_depth(queue) == 0)
            return false;
        if (status == MPQ_EMPTY || status == MPQ_AGAIN)
            status = mpq_reserve_wait(consumer, &soon, &error);
        if (status == MPQ_TIMEOUT)
            fail(check, "%llu remaining items never become ready",
                 (unsigned long long)mpq_depth(queue));
        if (status != MPQ_OK)
            fail(check, "reserve: %s (%s)", error.message, mpq_status_name(status));
    }
}

static uint32_t receive(struct check *check, const struct mpq_item *item, uint8_t *seen, bool dead)
{
    const struct state *state = check->state;
    const unsigned long long seq = item->seq;
    uint32_t id = NEVER;
    if (!payload_matches(check->ledger->seed, item->body, item->length, &id))
        fail(check, "delivered an altered item: seq %llu, id in body %u", seq, id);
    if (state->put[id] == NONE)
        fail(check, "item %u, seq %llu, exists although its put was rejected or came after the cut",
             id, seq);
    const bool copying = (check->ledger->features & COPYING) != 0;
    const bool copy = copying && (dead || item->origin_seq != seq);
    const uint64_t put_as = check->ledger->items[id].seq;
    if (put_as != 0 && item->origin_seq != put_as)
        fail(check, "item %u, seq %llu, has the id of another item", id, seq);
    if (!copy && (seen[id] & ORIGINAL) != 0)
        fail(check, "item %u delivered twice, now as seq %llu", id, seq);
    seen[id] |= copy ? COPY : ORIGINAL;
    if (state->ack[id] == DURABLE && (!copying || (!dead && seq == state->ack_seq[id])))
        fail(check, "the durable ack of item %u, seq %llu, was undone", id, seq);
    note(check, position(check), DELIVERED, id, item->seq);
    check->verdict->unpromised += state->put[id] != DURABLE;
    return id;
}

static void sync_acks(struct check *check, struct mpq_consumer *consumer, const uint64_t *acked)
{
    struct mpq_error error;
    if (mpq_consumer_sync(consumer, &error) != MPQ_OK)
        fail(check, "consumer_sync: %s", error.message);
    const uint32_t after = position(check);
    for (uint32_t id = 0; id < ITEMS; id++)
        if (acked[id])
            note(check, after, ACK_DURABLE, id, acked[id]);
}

static void compare(struct check *check, const uint8_t *seen)
{
    const struct ledger *ledger = check->ledger;
    const struct state *state = check->state;
    struct verdict *verdict = check->verdict;
    for (uint32_t id = 0; id < ITEMS; id++) {
        if (state->put[id] == DURABLE && state->ack[id] == NONE && !seen[id])
            fail(check, "item %u, seq %llu, is lost", id,
                 (unsigned long long)ledger->items[id].seq);
        verdict->withdrawn += state->returned[id] && state->ack[id] == NONE && !seen[id];
        const uint32_t first = ledger->items[id].first, count = ledger->items[id].count;
        uint32_t there = 0, originals = 0, acked = 0;
        if (id != first || count < 2)
            continue;
        for (uint32_t i = first; i < first + count; i++) {
            there += seen[i] != 0;
            originals += (seen[i] & ORIGINAL) != 0;
            acked += state->ack[i] != NONE;
        }
        /* A dead letter is flushed even if the batch that it came from is not. */
        if (acked == 0 && originals != 0 && there != count)
            fail(check, "only %u of the %u items of the batch at item %u survived", there, count,
                 first);
    }
    if (ledger->durability == MPQ_DURABILITY_INTERVAL && state->untouched &&
        verdict->withdrawn > ledger->options.interval_items)
        fail(check, "%u completed puts are missing, but interval_items is %u", verdict->withdrawn,
             (uint32_t)ledger->options.interval_items);
}

static void drain(struct check *check, struct mpq_queue *queue, struct mpq_consumer *consumer,
                  uint8_t *seen, bool dead)
{
    uint64_t acked[ITEMS] = {};
    struct mpq_error error;
    struct mpq_item item;
    uint64_t last = 0;
    while (next(check, queue, consumer, &item)) {
        const uint32_t id = receive(check, &item, seen, dead);
        if (!check->ledger->items[id].postponed && !is_in_order(&item, &last))
            fail(check, "seq %llu delivered after %llu", (unsigned long long)item.seq,
                 (unsigned long long)last);
        check->verdict->delivered++;
        mpq_segment_release(item.segment);
        note(check, position(check), ACK_ATTEMPTED, id, item.seq);
        if (mpq_ack(consumer, item.seq, item.token, &error) != MPQ_OK)
            fail(check, "ack: %s", error.message);
        acked[id] = dead ? 0 : item.seq;
        if (mix(&check->random) % 64 == 0) {
            sync_acks(check, consumer, acked);
            memset(acked, 0, sizeof acked);
        }
    }
    sync_acks(check, consumer, acked);
    struct mpq_stats stats;
    mpq_stats_get(queue, &stats);
    if (stats.lost_items != 0 || stats.loss_events != 0)
        fail(check, "%llu items count as lost, in %llu events",
             (unsigned long long)stats.lost_items, (unsigned long long)stats.loss_events);
}

/* Returns NULL if the dead-letter queue was never created. */
static struct mpq_queue *open_dead_letters(struct check *check)
{
    char path[512];
    struct mpq_open_args args = {.path = path};
    struct mpq_queue *queue;
    struct mpq_error error;
    snprintf(path, sizeof path, "%s/dead", check->path);
    mpq_options_default(&args.options);
    const mpq_status status = mpq_open(&args, &no_timeout, &queue, &error);
    if (status == MPQ_NOT_A_QUEUE)
        return nullptr;
    if (status != MPQ_OK)
        fail(check, "open of the dead letters: %s", error.message);
    mpq_semaphore_open(queue, nullptr);
    return queue;
}

static void drain_dead_letters(struct check *check, uint8_t *seen)
{
    struct mpq_queue *queue = open_dead_letters(check);
    struct mpq_consumer *consumer;
    struct mpq_error error;
    if (queue == nullptr)
        return;
    if (mpq_consumer_open(queue, &no_timeout, &consumer, &error) != MPQ_OK)
        fail(check, "consumer of the dead letters: %s", error.message);
    drain(check, queue, consumer, seen, true);
    if (mpq_consumer_close(consumer, &error) != MPQ_OK)
        fail(check, "close of the dead letters: %s", error.message);
    mpq_consumer_free(consumer);
    leave(check, queue);
}

/* The key of every item that survived in its original place must still be deduplicated. */
static void repeat_keys(struct check *check, struct mpq_queue *queue, const uint8_t *seen)
{
    for (uint32_t id = 0; id < ITEMS; id++) {
        struct mpq_item_in in = {.body = &id, .length = sizeof id};
        struct mpq_dedup_batch keyed;
        struct mpq_error error;
        uint8_t ext[8] = {};
        uint64_t ticket;
        if ((seen[id] & ORIGINAL) == 0 || check->ledger->items[id].count == 0)
            continue;
        if (check->ledger->items[id].dead_lettered || (check->ledger->features & MAX_ATTEMPTS) != 0)
            continue; /* The key may have been released. */
        payload_extend(&in, ext, MPQ_EXT_KEY, &id, sizeof id);
        mpq_status status = mpq_dedup_batch_init(queue, &keyed, &in, 1, &error);
        if (status == MPQ_OK)
            status = mpq_put_dedup(queue, &keyed, &no_timeout, &ticket, &error);
        if (status != MPQ_OK && status != MPQ_FLUSH)
            fail(check, "a repeated put: %s", error.message);
        if (!keyed.keys[0].duplicate)
            fail(check, "the key of item %u was forgotten", id);
        mpq_dedup_batch_free(queue, &keyed);
    }
}

/* Puts one more item, checks that its sequence number is new, and returns its id. */
static uint32_t put(struct check *check, struct mpq_queue *queue, struct mpq_consumer *consumer)
{
    static uint8_t body[128 * 1024];
    /* The workload never uses this id. */
    const uint32_t id = check->level * ITEMS_EACH + ITEMS_EACH - 1;
    const struct mpq_item_in in = {.body = body, .length = payload_length(check->ledger->seed, id)};
    const struct mpq_call soon = {mpq_monotonic_ns() + 30 * SECOND, nullptr, nullptr};
    const struct mpq_call now = {0, nullptr, nullptr};
    struct mpq_error error;
    uint64_t seq, ticket;
    payload_fill(check->ledger->seed, id, body);
    note(check, position(check), PUT_ATTEMPTED, id, 0);
    mpq_status status = mpq_put(queue, &in, &now, &seq, &ticket, &error);
    if (status == MPQ_FULL && mpq_checkpoint(consumer, &no_timeout, &error) == MPQ_OK)
        status = mpq_put(queue, &in, &soon, &seq, &ticket, &error);
    if (status == MPQ_FLUSH)
        status = mpq_put_flush(queue, ticket, &no_timeout, &error);
    if (status != MPQ_OK)
        fail(check, "a put after the cut: %s (%s)", error.message, mpq_status_name(status));
    if (check->ledger->durability >= MPQ_DURABILITY_GROUP)
        note(check, position(check), PUT_DURABLE, id, seq);
    if (seq <= check->state->seq_max)
        fail(check, "seq %llu was reused; numbers up to %llu had already been returned",
             (unsigned long long)seq, (unsigned long long)check->state->seq_max);
    return id;
}

/* ---- Sessions */

/* The recording's leases are so short that they would expire during the check. */
static void disable_leases(struct check *check, struct mpq_queue *queue)
{
    const struct mpq_options options = {.lease_timeout_ns = 0};
    struct mpq_error error;
    if (mpq_options_set(queue, MPQ_GIVEN_LEASE_TIMEOUT, &options, &no_timeout, &error) != MPQ_OK)
        fail(check, "set_options: %s", error.message);
}

static struct mpq_queue *first_open(struct check *check)
{
    char ballast[512];
    snprintf(ballast, sizeof ballast, BALLAST, check->path);
    unlink(ballast); /* recovery needs free space */
    alarm(HUNG_AFTER);
    struct mpq_queue *queue = attach(check);
    struct mpq_stats stats;
    note(check, position(check), OPENED, 0, 0);
    mpq_stats_get(queue, &stats);
    check->verdict->recoveries = stats.recoveries;
    return queue;
}

void check_open(struct check *check)
{
    leave(check, first_open(check));
    struct mpq_queue *dead = open_dead_letters(check);
    if (dead != nullptr)
        leave(check, dead);
    _exit(0);
}

void check_drain(struct check *check, bool was_open)
{
    struct mpq_consumer *consumer;
    struct mpq_error error;
    uint8_t seen[ITEMS] = {};
    struct mpq_item item;
    struct mpq_queue *queue;
    if (was_open) {
        alarm(HUNG_AFTER);
        queue = attach(check);
        check_no_recovery(check, queue);
    } else {
        queue = first_open(check);
    }
    if (mpq_consumer_open(queue, &no_timeout, &consumer, &error) != MPQ_OK)
        fail(check, "consumer: %s", error.message);
    if ((check->ledger->features & LEASES) != 0)
        disable_leases(check, queue);
    drain(check, queue, consumer, seen, false);
    drain_dead_letters(check, seen);
    compare(check, seen);
    if ((check->ledger->features & DEDUPLICATION) != 0)
        repeat_keys(check, queue, seen);
    const uint32_t id = put(check, queue, consumer);
    if (mpq_consumer_close(consumer, &error) != MPQ_OK)
        fail(check, "consumer close: %s", error.message);
    mpq_consumer_free(consumer);
    leave(check, queue);

    queue = attach(check);
    check_no_recovery(check, queue);
    if (mpq_depth(queue) != 1)
        fail(check, "one item was put after the drain, depth is %llu",
             (unsigned long long)mpq_depth(queue));
    if (mpq_consumer_open(queue, &no_timeout, &consumer, &error) != MPQ_OK)
        fail(check, "consumer: %s", error.message);
    uint32_t found = NEVER;
    if (!next(check, queue, consumer, &item) ||
        !payload_matches(check->ledger->seed, item.body, item.length, &found) || found != id)
        fail(check, "delivered item %u instead of item %u, which was put after the drain", found,
             id);
    _exit(0); /* Exit with the item in flight, so that it stays in the queue. */
}
