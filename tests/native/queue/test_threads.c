/* test_threads.c - Run four producers and a consumer as threads with separate handles and shared
 * mappings, so that ThreadSanitizer can check the interprocess protocol. */
#include <pthread.h>
#include <stdatomic.h>

#include "base/util.h"

#include "fixture.h"
#include "shared_io.h"

#define PRODUCERS 4u
#define ITEMS 3000u /* per producer */
#define BATCH 8u

static struct mpq_io table;
static struct fixture fixture;
static struct mpq_open_args args;

struct record {
    uint32_t producer, n;
    uint8_t filler[200];
};

static uint32_t fill(struct record *record, uint32_t producer, uint32_t n)
{
    record->producer = producer;
    record->n = n;
    memset(record->filler, (int)((producer * 31 + n) & 0xFF), sizeof record->filler);
    return 8 + n % sizeof record->filler;
}

static void *produce(void *arg)
{
    uint32_t producer = (uint32_t)(uintptr_t)arg;
    struct mpq_queue *queue = open_queue(&args);
    struct record records[BATCH];
    struct mpq_item_in items[BATCH];
    struct mpq_error error;
    struct mpq_call call = FOREVER;
    for (uint32_t n = 0; n < ITEMS;) {
        if (n % 100 == 0) {
            uint64_t first = 0, ticket = 0;
            for (uint32_t i = 0; i < BATCH; i++)
                items[i] = (struct mpq_item_in){.body = &records[i],
                                                .length = fill(&records[i], producer, n + i)};
            mpq_status status = mpq_put_batch(queue, items, BATCH, &call, &first, &ticket, &error);
            if (status == MPQ_FLUSH)
                status = mpq_put_flush(queue, ticket, &call, &error);
            CHECK_STATUS(status, MPQ_OK, error);
            n += BATCH;
        } else {
            put_ok(queue, records, fill(records, producer, n));
            n++;
        }
    }
    close_queue(queue);
    return nullptr;
}

static void consume(void)
{
    struct mpq_queue *queue = open_queue(&args);
    struct mpq_consumer *consumer = open_consumer(queue);
    uint32_t next[PRODUCERS] = {};
    uint64_t last = 0;
    uint32_t total = 0;
    for (uint32_t want = PRODUCERS * ITEMS; total < want; total++) {
        struct mpq_item item = reserve_ok(consumer);
        CHECK(total == 0 || item.seq > last);
        last = item.seq;
        struct record seen, expected;
        CHECK(item.length >= 8 && item.length <= sizeof seen);
        memcpy(&seen, item.body, item.length);
        CHECK(seen.producer < PRODUCERS);
        CHECK_EQ(seen.n, next[seen.producer]);
        CHECK_EQ(item.length, fill(&expected, seen.producer, seen.n));
        CHECK(memcmp(&seen, &expected, item.length) == 0);
        next[seen.producer]++;
        ack_ok(consumer, &item);
        if (total % 1000 == 0) {
            struct mpq_stats stats;
            mpq_stats_get(queue, &stats);
            CHECK(stats.resolved_items <= stats.enqueued_items);
        }
    }
    CHECK_EQ(mpq_depth(queue), 0);
    close_consumer(consumer);
    close_queue(queue);
}

static void run(uint32_t durability, uint32_t keep_segments)
{
    fixture_make(&fixture);
    table = shared_io();
    args = fixture_args(&fixture, durability);
    args.options.keep_segments = keep_segments;
    args.given |= MPQ_GIVEN_KEEP_SEGMENTS;
    args.io = &table;
    struct mpq_queue *keeper = open_queue(&args); /* Create the queue before the threads start. */
    pthread_t threads[PRODUCERS];
    for (uintptr_t i = 0; i < PRODUCERS; i++)
        CHECK(pthread_create(&threads[i], nullptr, produce, (void *)i) == 0);
    consume();
    for (size_t i = 0; i < PRODUCERS; i++)
        pthread_join(threads[i], nullptr);
    close_queue(keeper);
    fixture_remove(&fixture);
}

static void threads_under_none(void)
{
    run(MPQ_DURABILITY_NONE, 0);
}

static void threads_under_interval(void)
{
    run(MPQ_DURABILITY_INTERVAL, 0);
}

static void threads_under_group(void)
{
    run(MPQ_DURABILITY_GROUP, 0);
}

static void threads_under_sync(void)
{
    run(MPQ_DURABILITY_SYNC, 0);
}

static void threads_over_reused_segments(void)
{
    run(MPQ_DURABILITY_NONE, 2);
    run(MPQ_DURABILITY_GROUP, 2);
}

/* ---- Held items */

#define WORKERS 3u
#define JOBS 1500u

static struct mpq_consumer *shared_consumer;
static _Atomic uint8_t acks[JOBS];
static _Atomic bool drained;

/* Keeps some items in flight until the ack window has passed them, and delays others. */
static void *work(void *unused)
{
    const struct mpq_call call = FOREVER;
    struct mpq_error error;
    struct mpq_item item, slow = {};
    for (;;) {
        const mpq_status status = mpq_reserve_try(shared_consumer, &item, &error);
        bool at_end = false;
        CHECK_STATUS(mpq_consumer_at_end(shared_consumer, &at_end, &error), MPQ_OK, error);
        if (slow.segment != nullptr &&
            (at_end || (status == MPQ_OK && item.seq > slow.seq + 100))) {
            ack_ok(shared_consumer, &slow);
            slow.segment = nullptr;
        }
        if (status == MPQ_SEALED)
            return unused;
        if (status != MPQ_OK) {
            CHECK(status == MPQ_EMPTY || status == MPQ_AGAIN);
            CHECK_STATUS(mpq_reserve_wait(shared_consumer, &call, &error), MPQ_OK, error);
            continue;
        }
        uint32_t id;
        memcpy(&id, item.body, sizeof id);
        if (id % 31 == 0 && item.attempts < 3) {
            mpq_segment_release(item.segment);
            CHECK_STATUS(mpq_nack_delayed(shared_consumer, item.seq, item.token, true,
                                          id % 100 * MPQ_MS, &error),
                         MPQ_OK, error);
            continue;
        }
        acks[id]++;
        if (id % 50 == 1 && slow.segment == nullptr)
            slow = item;
        else
            ack_ok(shared_consumer, &item);
    }
}

static void *watch(void *queue)
{
    while (!drained) {
        struct mpq_stats stats;
        mpq_stats_get(queue, &stats);
        CHECK(stats.delayed_items <= stats.depth && stats.lost_items == 0);
        usleep(200);
    }
    return nullptr;
}

static void hold(uint32_t keep_segments)
{
    const struct mpq_call call = FOREVER;
    struct mpq_error error;
    fixture_make(&fixture);
    table = shared_io();
    args = fixture_args(&fixture, MPQ_DURABILITY_INTERVAL);
    args.options.window_items = 64;
    args.options.max_segments = 10;
    args.options.keep_segments = keep_segments;
    args.io = &table;
    struct mpq_queue *queue = open_queue(&args), *producer = open_queue(&args);
    shared_consumer = open_consumer(queue);
    drained = false;
    pthread_t workers[WORKERS], watchers[2];
    for (size_t i = 0; i < WORKERS; i++)
        CHECK(pthread_create(&workers[i], nullptr, work, nullptr) == 0);
    for (size_t i = 0; i < 2; i++)
        CHECK(pthread_create(&watchers[i], nullptr, watch, i == 0 ? queue : producer) == 0);
    for (uint32_t id = 0; id < JOBS; id++) {
        const uint32_t body[250] = {id};
        const uint64_t due = mpq_wall_ns() + 200 * MPQ_MS;
        uint8_t ext[16] = {MPQ_EXT_NOT_BEFORE, 0, 8, 0};
        memcpy(ext + 4, &due, sizeof due);
        const bool delayed = id % 37 == 0;
        const struct mpq_item_in in = {body, sizeof body, ext, delayed ? 16 : 0, delayed, 0};
        uint64_t seq, ticket;
        const mpq_status status = mpq_put(producer, &in, &call, &seq, &ticket, &error);
        CHECK(status == MPQ_OK || status == MPQ_FLUSH);
    }
    CHECK_STATUS(mpq_seal(producer, false, &call, &error), MPQ_OK, error);
    for (size_t i = 0; i < WORKERS; i++)
        pthread_join(workers[i], nullptr);
    drained = true;
    for (size_t i = 0; i < 2; i++)
        pthread_join(watchers[i], nullptr);
    for (uint32_t id = 0; id < JOBS; id++)
        CHECK_EQ(atomic_exchange(&acks[id], 0), 1);
    CHECK_EQ(mpq_depth(queue), 0);
    close_consumer(shared_consumer);
    close_queue(producer);
    close_queue(queue);
    fixture_remove(&fixture);
}

static void threads_with_held_items(void)
{
    hold(0);
}

static void threads_with_held_items_over_reused_segments(void)
{
    hold(2);
}

/* usage: test_threads [fresh | reused]. The default is to run both groups.
 *
 * A flushing thread may read headers from a segment file that has just been reused. The checksum
 * detects this, but ThreadSanitizer reports a race, so "reused" needs an additional suppression. */
int main(int argc, char **argv)
{
    if (argc == 1 || strcmp(argv[1], "fresh") == 0) {
        RUN(threads_under_none);
        RUN(threads_under_interval);
        RUN(threads_under_group);
        RUN(threads_under_sync);
        RUN(threads_with_held_items);
    }
    if (argc == 1 || strcmp(argv[1], "fresh") != 0) {
        RUN(threads_over_reused_segments);
        RUN(threads_with_held_items_over_reused_segments);
    }
    return 0;
}
