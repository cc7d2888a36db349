/* test_lease.c - Test leases against a model, using a fake clock.
 *
 * usage: test_lease [SEED]. Pass the printed seed to replay a run. */
#include "shm/handle.h"
#include "ack/inflight.h"

#include "fixture.h"

#define ITEMS 400u
#define ROUNDS 30000u
#define SECOND 1000000000ULL
#define UNIT (1ULL << 18) /* Lease deadlines are rounded up to a multiple of this many ns. */

static struct fixture fixture;
static struct mpq_io table;
static uint64_t now = 5 * SECOND, seed;
static thread_local uint64_t tick; /* how far each reading of the clock advances it */

static uint64_t fake_clock(mpq_io *io)
{
    (void)io;
    return tick != 0 ? now += tick : now;
}

static struct mpq_queue *start(uint64_t lease_ns)
{
    fixture_make(&fixture);
    table = mpq_io_system;
    table.monotonic_ns = fake_clock;
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    args.options.lease_timeout_ns = lease_ns;
    args.options.window_items = 64;
    args.io = &table;
    return open_queue(&args);
}

static void end(struct mpq_queue *queue)
{
    close_queue(queue);
    fixture_remove(&fixture);
}

static struct {
    enum { READY, IN_FLIGHT, DONE } state;
    struct mpq_item item;
    uint64_t due, ready_by, attempts, lost;
    bool valid; /* The latest delivery can be settled, even if its lease has expired. */
} model[ITEMS + 1];

static void expire_leases(uint64_t *expired)
{
    for (uint32_t seq = 1; seq <= ITEMS; seq++)
        if (model[seq].state == IN_FLIGHT && model[seq].due <= now) {
            model[seq].state = READY;
            model[seq].ready_by = now + 256 * SECOND;
            ++*expired;
        }
}

/* Expires the overdue leases in the model and in the queue, whose background thread may or may not
 * have done so already. */
static void expire_everywhere(struct mpq_consumer *consumer, uint64_t *expired)
{
    struct mpq_error error;
    uint32_t found;
    expire_leases(expired);
    CHECK_STATUS(mpq_peek_many(consumer, nullptr, 0, &found, &error), MPQ_OK, error);
}

static void test_leases_expire_exactly_when_due(void)
{
    struct mpq_queue *queue = start(10 * SECOND);
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_error error;
    struct mpq_item item;
    uint64_t expired = 0, late = 0;
    for (uint32_t seq = 1; seq <= ITEMS; seq++) {
        CHECK_EQ(put_ok(queue, &seq, sizeof seq), seq);
        model[seq].state = READY;
    }
    uint32_t done = 0;
    for (uint32_t round = 0; round < ROUNDS && done < ITEMS; round++) {
        now += random_below(&seed, 20) == 0 ? random_below(&seed, 5) * SECOND
                                            : random_below(&seed, 100) * UNIT;
        now &= ~(UNIT - 1); /* Align the clock so that rounding does not affect the model. */
        const uint32_t seq = 1 + (uint32_t)random_below(&seed, ITEMS);
        const bool held = model[seq].valid;
        const mpq_status want = held ? MPQ_OK : MPQ_STALE;
        late += held && model[seq].due <= now;
        switch (model[seq].attempts == 0 ? 0 : random_below(&seed, 8)) {
        default: { /* reserve */
            uint32_t first = 1;
            expire_leases(&expired);
            while (first <= ITEMS && model[first].state != READY)
                first++;
            mpq_status status = mpq_reserve_try(consumer, &item, &error);
            /* From the second attempt on, an expiry delays an item by up to the longest backoff. */
            bool must_deliver = false;
            for (uint32_t i = first; i <= ITEMS; i++)
                must_deliver |=
                    model[i].state == READY && (model[i].attempts < 2 || model[i].ready_by <= now);
            if (first > ITEMS || (!must_deliver && status == MPQ_EMPTY)) {
                CHECK_STATUS(status, MPQ_EMPTY, error);
                break;
            }
            CHECK_STATUS(status, MPQ_OK, error);
            for (; first != item.seq; first++) /* Only demoted items may be passed over. */
                CHECK(first < ITEMS && (model[first].state != READY || model[first].attempts >= 2));
            CHECK(model[first].state == READY);
            CHECK_EQ(item.attempts, ++model[first].attempts);
            mpq_segment_release(item.segment);
            model[first].item = item;
            model[first].lost += model[first].valid;
            model[first].valid = true;
            model[first].state = IN_FLIGHT;
            model[first].due = (now + (10 * SECOND << model[first].lost) + UNIT - 1) & ~(UNIT - 1);
            break;
        }
        case 1:
            if (model[seq].state == DONE || random_below(&seed, 3) != 0)
                break;
            item = model[seq].item;
            expire_everywhere(consumer, &expired);
            CHECK_STATUS(mpq_ack(consumer, seq, item.token, &error),
                         model[seq].valid ? MPQ_OK : MPQ_STALE, error);
            if (model[seq].valid) {
                model[seq].state = DONE;
                model[seq].valid = false;
                done++;
            }
            break;
        case 2:
            expire_everywhere(consumer, &expired);
            model[seq].valid = false;
            item = model[seq].item;
            CHECK_STATUS(mpq_nack(consumer, seq, item.token, &error), want, error);
            if (held)
                model[seq].state = READY;
            break;
        case 3:
        case 4: {
            expire_everywhere(consumer, &expired);
            const uint64_t more = random_below(&seed, 20) * UNIT * 1000;
            model[seq].valid = held && more != 0;
            item = model[seq].item;
            CHECK_EQ(mpq_is_in_flight(consumer, seq, item.token), held);
            CHECK_STATUS(mpq_lease_extend(consumer, seq, item.token, more, &error), want, error);
            if (held) {
                model[seq].state = IN_FLIGHT;
                model[seq].due = now + more;
            }
            break;
        }
        case 5:
            if (random_below(&seed, 50) == 0) {
                uint64_t items, bytes, in_flight = 0;
                expire_everywhere(consumer, &expired);
                for (uint32_t i = 1; i <= ITEMS; i++) {
                    model[i].lost += model[i].valid && model[i].state == READY;
                    model[i].valid = false;
                    if (model[i].state == IN_FLIGHT) {
                        in_flight++;
                        model[i].state = READY;
                    }
                }
                CHECK_STATUS(mpq_rewind(consumer, &items, &bytes, &(uint32_t){}, &error), MPQ_OK,
                             error);
                CHECK_EQ(items, in_flight);
            }
        }
    }
    expire_everywhere(consumer, &expired);
    struct mpq_stats stats;
    mpq_stats_get(queue, &stats);
    CHECK(expired > 1000 && late > 20 && done > 50);
    CHECK_EQ(stats.expired_leases, expired);
    close_consumer(consumer);
    end(queue);
}

static void test_peek_expires_overdue_leases(void)
{
    struct mpq_queue *queue = start(SECOND);
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_error error;
    struct mpq_item item, next;
    uint64_t dropped;
    put_ok(queue, "a", 1);
    item = reserve_ok(consumer);
    CHECK_STATUS(mpq_consumer_peek(consumer, &next, &error), MPQ_EMPTY, error);
    now += 2 * SECOND;
    CHECK_STATUS(mpq_consumer_peek(consumer, &next, &error), MPQ_OK, error);
    CHECK_EQ(next.seq, item.seq);
    mpq_segment_release(next.segment);
    CHECK_STATUS(mpq_discard_until(consumer, item.seq + 1, &dropped, &error), MPQ_OK, error);
    CHECK_EQ(dropped, 1);
    CHECK_STATUS(mpq_ack(consumer, item.seq, item.token, &error), MPQ_STALE, error);
    CHECK_STATUS(mpq_lease_extend(consumer, item.seq, item.token, 1, &error), MPQ_STALE, error);
    mpq_segment_release(item.segment);
    close_consumer(consumer);
    end(queue);
}

static void test_leases_follow_the_option_and_count_across_consumers(void)
{
    struct mpq_queue *queue = start(0);
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_error error;
    struct mpq_options options = {.lease_timeout_ns = SECOND};
    struct mpq_call call = FOREVER;
    put_ok(queue, "a", 1);
    put_ok(queue, "b", 1);
    struct mpq_item without = reserve_ok(consumer);
    CHECK_STATUS(mpq_options_set(queue, MPQ_GIVEN_LEASE_TIMEOUT, &options, &call, &error), MPQ_OK,
                 error);
    struct mpq_item with = reserve_ok(consumer);
    now += 3600 * SECOND;
    struct mpq_item again = reserve_ok(consumer);
    CHECK_EQ(again.seq, with.seq);
    CHECK_EQ(again.attempts, 2);
    CHECK_STATUS(mpq_lease_extend(consumer, without.seq, without.token, 1, &error), MPQ_OK, error);
    ack_ok(consumer, &without); /* it never had a lease */
    options.lease_timeout_ns = 0;
    CHECK_STATUS(mpq_options_set(queue, MPQ_GIVEN_LEASE_TIMEOUT, &options, &call, &error), MPQ_OK,
                 error);
    now += 2 * SECOND + UNIT;
    struct mpq_item last = reserve_ok(consumer); /* The existing lease still expires. */
    CHECK_EQ(last.attempts, 3);
    now += 1000000 * SECOND;
    close_consumer(consumer);
    struct mpq_stats stats;
    mpq_stats_get(queue, &stats);
    CHECK_EQ(stats.expired_leases, 2);
    CHECK_EQ(stats.nacked_items, 0);
    mpq_segment_release(with.segment);
    mpq_segment_release(again.segment);
    mpq_segment_release(last.segment);
    end(queue);
}

static void test_a_slow_batch_does_not_contain_an_item_twice(void)
{
    struct mpq_queue *queue = start(SECOND);
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_error error;
    struct mpq_item items[4];
    uint32_t taken;
    put_ok(queue, "a", 1);
    put_ok(queue, "b", 1);
    tick = 2 * SECOND;
    CHECK_STATUS(mpq_reserve_many_try(consumer, items, 4, 0, &taken, &error), MPQ_OK, error);
    tick = 0;
    CHECK_EQ(taken, 2);
    for (uint32_t i = 0; i < taken; i++) {
        CHECK_EQ(items[i].seq, i + 1);
        mpq_segment_release(items[i].segment);
    }
    close_consumer(consumer);
    end(queue);
}

static uint64_t count_expired(struct mpq_queue *queue, struct mpq_consumer *consumer)
{
    struct mpq_error error;
    struct mpq_stats stats;
    uint32_t found;
    CHECK_STATUS(mpq_peek_many(consumer, nullptr, 0, &found, &error), MPQ_OK, error);
    mpq_stats_get(queue, &stats);
    return stats.expired_leases;
}

static void test_expiry_doubles_the_next_lease(void)
{
    struct mpq_queue *queue = start(SECOND);
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_error error;
    put_ok(queue, "a", 1);
    struct mpq_item first = reserve_ok(consumer);
    now += SECOND;
    struct mpq_item second = reserve_ok(consumer);
    now += 2 * SECOND - 1;
    CHECK_EQ(count_expired(queue, consumer), 1);
    now += 1;
    CHECK_EQ(count_expired(queue, consumer), 2);
    CHECK_STATUS(mpq_ack(consumer, first.seq, first.token, &error), MPQ_STALE, error);
    mpq_segment_release(first.segment);
    mpq_segment_release(second.segment);
    close_consumer(consumer);
    end(queue);
}

static void test_tokens_skip_zero_when_they_wrap(void)
{
    struct mpq_queue *queue = start(0);
    struct mpq_consumer *consumer = open_consumer(queue);
    consumer->next_token = UINT32_MAX - 4;
    for (int i = 0; i < 8; i++)
        put_ok(queue, "a", 1);
    for (int i = 0; i < 8; i++) {
        const struct mpq_item item = reserve_ok(consumer);
        CHECK(item.token != 0); /* A token of 0 means that the delivery has ended. */
        ack_ok(consumer, &item);
    }
    close_consumer(consumer);
    end(queue);
}

int main(int argc, char **argv)
{
    seed = test_seed(argc, argv);
    RUN(test_leases_expire_exactly_when_due);
    RUN(test_peek_expires_overdue_leases);
    RUN(test_leases_follow_the_option_and_count_across_consumers);
    RUN(test_a_slow_batch_does_not_contain_an_item_twice);
    RUN(test_expiry_doubles_the_next_lease);
    RUN(test_tokens_skip_zero_when_they_wrap);
    return 0;
}
