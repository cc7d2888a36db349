/* test_held.c - Check random operations on slow, delayed and failing items against a model.
 *
 * usage: test_held [SEED] */
#include "timed.h"

#define ITEMS 1200u

static uint64_t seed;
static uint32_t put_count, done_count;

static struct item {
    enum { NOT_PUT, QUEUED, IN_FLIGHT, DONE } state;
    struct delivery delivery; /* the most recent one */
    uint64_t due; /* on the monotonic clock, or 0 if the item was never delayed or requeued */
    bool attempt_forgotten; /* A rebuild may have reset a count of one attempt. */
} model[ITEMS];

static uint64_t below(uint64_t limit)
{
    return random_below(&seed, limit);
}

/* Returns true if the item is due even after rounding. */
static bool is_ready(const struct item *item)
{
    return item->state == QUEUED && (item->due == 0 || item->due + DUE_UNIT <= monotonic);
}

static void check_counts(void)
{
    uint64_t in_flight = 0, ready = 0, delayed = 0;
    for (const struct item *item = model; item < model + put_count; item++) {
        in_flight += item->state == IN_FLIGHT;
        ready += is_ready(item);
        delayed += item->state == QUEUED && item->due > monotonic;
    }
    uint64_t ns; /* The consumer's own thread does not notice that the fake clock has advanced. */
    (void)!mpq_next_delay(consumer, &ns, &error);
    const struct mpq_stats now = stats();
    CHECK_EQ(now.depth, put_count - done_count);
    CHECK_EQ(now.reserved_items, in_flight);
    CHECK(now.ready_items >= ready && now.delayed_items >= delayed);
    CHECK_EQ(now.lost_items + now.gap_items, 0);
}

static void put_one(void)
{
    const uint64_t delay = below(6) == 0 ? below(200) * SECOND : 0;
    if (put_count == ITEMS)
        return;
    const mpq_status status = try_put(put_count, 8 + (uint32_t)below(3000), delay);
    if (status == MPQ_FULL) {
        checkpoint();
        return;
    }
    CHECK_STATUS(status, MPQ_OK, error);
    model[put_count++] = (struct item){.state = QUEUED, .due = delay != 0 ? monotonic + delay : 0};
}

static void finish(struct item *item)
{
    const uint64_t choice = below(10);
    if (choice > 2) {
        ack(item->delivery);
        item->state = DONE;
        done_count++;
    } else if (choice == 2) {
        const mpq_status status =
            mpq_requeue(consumer, item->delivery.seq, item->delivery.token, &error);
        if (status == MPQ_FULL)
            return;
        CHECK_STATUS(status, MPQ_OK, error);
        item->state = QUEUED;
        item->due = monotonic;
    } else {
        const uint64_t delay = choice * below(100) * SECOND;
        nack(item->delivery, delay);
        item->state = QUEUED;
        item->due = delay != 0 ? monotonic + delay : item->due;
    }
}

static void take_one(void)
{
    struct delivery got = {.id = ITEMS};
    const mpq_status status = try_take(&got);
    /* No ready item is passed over, unless it may have moved to the tail or has failed twice. */
    for (uint32_t id = 0; id < got.id; id++)
        CHECK(!is_ready(&model[id]) ||
              (status == MPQ_OK && (model[id].due != 0 || model[id].delivery.attempts >= 2)));
    if (status != MPQ_OK) {
        CHECK_STATUS(status, MPQ_EMPTY, error);
        monotonic += put_count == ITEMS ? SECOND : 0;
        return;
    }
    struct item *item = &model[got.id];
    CHECK(item->state == QUEUED && item->due <= monotonic);
    if (!item->attempt_forgotten || got.attempts != 1)
        CHECK_EQ(got.attempts, item->delivery.attempts + 1);
    CHECK(item->delivery.attempts == 0 || got.origin_seq == item->delivery.origin_seq);
    *item = (struct item){.state = IN_FLIGHT, .delivery = got, .due = item->due};
    if (below(20) != 0)
        finish(item);
}

static void restart(bool with_rebuild)
{
    if (with_rebuild)
        rebuild();
    else
        restart_consumer();
    for (struct item *item = model; item < model + put_count; item++) {
        item->state = item->state == IN_FLIGHT ? QUEUED : item->state;
        item->attempt_forgotten |= with_rebuild && item->delivery.attempts == 1;
    }
    check_counts();
}

static void run(uint32_t max_segments)
{
    start(max_segments, 0);
    memset(model, 0, sizeof model);
    put_count = done_count = 0;
    for (uint32_t round = 0; done_count < ITEMS; round++) {
        CHECK(round < 100 * ITEMS);
        const uint64_t choice = below(1000);
        if (choice < 300)
            put_one();
        else if (choice < 900)
            take_one();
        else if (choice < 960)
            monotonic += below(2 * SECOND);
        else if (choice < 990)
            check_counts();
        else if (choice < 993)
            restart(below(2) == 0);
        else
            for (struct item *item = model; item < model + put_count; item++)
                if (item->state == IN_FLIGHT && below(2) == 0)
                    finish(item);
    }
    check_counts();
    checkpoint();
    CHECK_EQ(stats().backlog_bytes, 0);
    CHECK(stats().segments <= 3);
    end();
}

static void ready_items_are_delivered_and_counts_are_exact(void)
{
    run(4 + (uint32_t)below(4));
    run(8 + (uint32_t)below(24));
}

int main(int argc, char **argv)
{
    seed = test_seed(argc, argv);
    RUN(ready_items_are_delivered_and_counts_are_exact);
    return 0;
}
