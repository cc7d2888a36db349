/* test_deliveries.c - Test that rewind finds every open delivery, and searches no more
 * items than necessary.
 *
 * usage: test_deliveries [SEED] */
#include "ack/inflight.h"

#include "timed.h"

#define ITEMS 300u

static uint64_t seed;
static struct delivery latest[ITEMS];

static bool is_open(struct delivery delivery)
{
    return delivery.seq != 0 && mpq_is_in_flight(consumer, delivery.seq, delivery.token);
}

static void put_items(void)
{
    start(64, 0);
    set_backoff(2 * SECOND);
    for (uint32_t id = 0; id < ITEMS; id++)
        PUT(id, 8, 0);
}

static void check_rewind(void)
{
    uint64_t items, bytes;
    uint32_t attempts;
    CHECK_STATUS(mpq_rewind(consumer, &items, &bytes, &attempts, &error), MPQ_OK, error);
    for (uint32_t id = 0; id < ITEMS; id++)
        CHECK(!is_open(latest[id]));
}

static void no_open_delivery_is_missed(void)
{
    struct delivery recent[4] = {};
    const struct mpq_call call = FOREVER;
    const struct mpq_options options = {.lease_timeout_ns = SECOND / 2};
    put_items();
    CHECK_STATUS(mpq_options_set(queue, MPQ_GIVEN_LEASE_TIMEOUT, &options, &call, &error), MPQ_OK,
                 error);
    for (unsigned round = 0; round < 4000; round++) {
        struct delivery *chosen = &recent[random_below(&seed, 4)];
        const uint64_t action = random_below(&seed, 32);
        if (action < 2 && is_open(*chosen)) {
            ack(*chosen);
        } else if (action == 2) {
            check_rewind();
        } else if (action < 14) {
            monotonic += SECOND;
        } else if (action < 16 && is_open(*chosen)) {
            nack(*chosen, random_below(&seed, 3) * SECOND);
        } else if (try_take(chosen) == MPQ_OK) {
            latest[chosen->id] = *chosen;
        }
    }
    CHECK(stats().expired_leases != 0);
    end();
}

static void waiting_retries_are_not_searched(void)
{
    put_items();
    for (uint32_t id = 0; id < ITEMS; id++)
        latest[id] = take(id);
    check_rewind();
    for (struct delivery delivery; try_take(&delivery) == MPQ_OK; ack(delivery))
        CHECK_EQ(consumer->open_end - consumer->open_first, 1);
    CHECK_EQ(stats().depth, 0);
    end();
}

int main(int argc, char **argv)
{
    seed = test_seed(argc, argv);
    RUN(no_open_delivery_is_missed);
    RUN(waiting_retries_are_not_searched);
    return 0;
}
