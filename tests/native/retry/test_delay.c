/* test_delay.c - Test delayed items and delayed retries with fake clocks. */
#include <errno.h>

#include "ack/inflight.h"

#include "timed.h"

static uint64_t next_delay(void)
{
    uint64_t ns;
    CHECK_STATUS(mpq_next_delay(consumer, &ns, &error), MPQ_OK, error);
    return ns;
}

/* A stored due time may be rounded up, but never down. */
#define CHECK_DELAY(seconds) CHECK(next_delay() - (seconds) * SECOND <= DUE_UNIT)

static void set_durability(uint32_t durability)
{
    const struct mpq_call call = FOREVER;
    const struct mpq_options options = {.durability = durability};
    CHECK_STATUS(mpq_options_set(queue, MPQ_GIVEN_DURABILITY, &options, &call, &error), MPQ_OK,
                 error);
}

static void a_delayed_item_is_skipped_until_due_and_then_delivered_in_order(void)
{
    start(4, 0);
    CHECK_EQ(next_delay(), UINT64_MAX);
    PUT(1, 8, 10 * SECOND);
    PUT(2, 8, 0);
    PUT(3, 8, 0);
    CHECK_EQ(stats().delayed_items, 1);
    ack(take(2));
    CHECK_EQ(next_delay(), 0);
    monotonic += 10 * SECOND;
    ack(take(1));
    CHECK_EQ(stats().delayed_items, 0);
    ack(take(3));
    CHECK_EQ(mpq_depth(queue), 0);
    end();
}

/* Delays item 1 by 100 seconds, either in the put or in a nack. */
static void delay_one_item(bool by_nack)
{
    start(4, 0);
    PUT(1, 8, by_nack ? 0 : 100 * SECOND);
    if (by_nack)
        nack(take(1), 100 * SECOND);
}

static void a_due_time_survives_a_restart_and_a_rebuild(void)
{
    for (int by_nack = 0; by_nack < 2; by_nack++) {
        delay_one_item(by_nack);
        CHECK_EMPTY();
        close_consumer(consumer);
        CHECK_EQ(stats().delayed_items, 1);
        consumer = open_consumer(queue);
        monotonic += 60 * SECOND;
        restart_consumer();
        CHECK_DELAY(40);
        rebuild();
        CHECK_DELAY(40);
        monotonic += 40 * SECOND - 1;
        CHECK_EMPTY();
        monotonic += DUE_UNIT + 1;
        CHECK_EQ(take(1).attempts, 1 + by_nack);
        end();
    }
}

static void clock_changes_do_not_extend_a_delay(void)
{
    for (int by_nack = 0; by_nack < 2; by_nack++) {
        delay_one_item(by_nack);
        close_consumer(consumer);
        wall_offset -= 3600 * SECOND; /* A consumer must wait no longer than the original delay. */
        consumer = open_consumer(queue);
        CHECK_DELAY(100);
        close_consumer(consumer);
        wall_offset += 3600 * SECOND;
        monotonic += 50 * SECOND;
        wall_offset -= 40 * SECOND; /* Start with a clock that is behind, then correct it. */
        consumer = open_consumer(queue);
        CHECK_DELAY(90);
        wall_offset += 40 * SECOND;
        CHECK_DELAY(50);
        wall_offset -= 3600 * SECOND; /* Change the clock while the consumer is open. */
        CHECK_DELAY(50);
        wall_offset += 3600 * SECOND;
        CHECK_DELAY(50);
        wall_offset += 49 * SECOND;
        CHECK_DELAY(1);
        CHECK_EQ(stats().delayed_items, 1);
        wall_offset += 2 * SECOND;
        ack(take(1));
        end();
    }
}

static void a_retry_delay_does_not_depend_on_the_time_of_the_put(void)
{
    /* Each row has the clock steps before and after the nack, in seconds. */
    static const int64_t steps[][2] = {{3600, -3600}, {7200, -3600}, {-3600, 0}, {-60, 0}};
    for (int i = 0; i < 4; i++) {
        start(4, 0);
        PUT(1, 8, 0);
        wall_offset += (uint64_t)steps[i][0] * SECOND;
        nack(take(1), 100 * SECOND);
        close_consumer(consumer);
        wall_offset += (uint64_t)steps[i][1] * SECOND;
        consumer = open_consumer(queue);
        CHECK_DELAY(100);
        wall_offset += SECOND; /* The consumer reads the due time again after this step. */
        CHECK(next_delay() >= 99 * SECOND);
        end();
    }
}

static void a_retry_keeps_its_seq_and_counts_attempts(void)
{
    start(4, 0);
    PUT(1, 8, 0);
    for (uint32_t attempts = 1; attempts <= 4; attempts++) {
        const struct delivery delivery = take(1);
        CHECK_EQ(delivery.seq, 1);
        CHECK_EQ(delivery.attempts, attempts);
        nack(delivery, 5 * SECOND);
        CHECK_STATUS(mpq_ack(consumer, 1, delivery.token, &error), MPQ_STALE, error);
        if (attempts == 2)
            restart_consumer();
        if (attempts == 3)
            rebuild();
        CHECK_EMPTY();
        CHECK_EQ(stats().delayed_items, 1);
        monotonic += 6 * SECOND;
    }
    CHECK_EQ(stats().enqueued_items, 1);
    end();
}

static uint64_t ticking_clock(mpq_io *io)
{
    (void)io;
    return ++monotonic;
}

static void a_wait_does_not_time_out_when_a_delay_ends(void)
{
    const struct mpq_call call = FOREVER;
    start(4, 0);
    for (uint32_t ticks = 1; ticks < 20; ticks++) { /* The delay ends at each clock read in turn. */
        PUT(ticks, 8, SECOND);
        CHECK_EMPTY();
        monotonic += SECOND - ticks;
        table.monotonic_ns = ticking_clock;
        CHECK_STATUS(mpq_reserve_wait(consumer, &call, &error), MPQ_OK, error);
        table.monotonic_ns = fake_monotonic;
        monotonic += SECOND;
        ack(take(ticks));
    }
    end();
}

static int failing_msync(mpq_io *io, void *address, size_t bytes)
{
    (void)io, (void)address, (void)bytes;
    errno = EIO;
    return -1;
}

static void an_item_is_delayed_even_if_its_mark_cannot_be_synced(void)
{
    const struct mpq_call call = FOREVER;
    start(4, 0);
    PUT(1, 8, 0);
    checkpoint();
    set_durability(MPQ_DURABILITY_SYNC);
    const struct delivery delivery = take(1);
    table.msync = failing_msync;
    nack(delivery, SECOND);
    CHECK_EQ(stats().poison_errno, EIO);
    CHECK_EMPTY();
    monotonic += SECOND;
    CHECK_EQ(take(1).attempts, 2);
    CHECK_STATUS(mpq_consumer_sync(consumer, &error), MPQ_POISONED, error);
    (void)mpq_consumer_close(consumer, &error);
    mpq_consumer_free(consumer);
    (void)mpq_close(queue, &call, &error);
    mpq_free(queue);
    fixture_remove(&fixture);
}

static pthread_t closer;

static void *close_in_thread(void *unused)
{
    struct mpq_error own;
    CHECK_STATUS(mpq_consumer_close(consumer, &own), MPQ_OK, own);
    return unused;
}

static int close_during_msync(mpq_io *io, void *address, size_t bytes)
{
    table.msync = skip_msync;
    CHECK_EQ(pthread_create(&closer, nullptr, close_in_thread, nullptr), 0);
    while (atomic_load(&consumer->closing) == 0)
        sched_yield();
    for (int i = 0; i < 100 && atomic_load(&consumer->close_finished) == 0; i++)
        io->pause(io, MPQ_MS); /* Give an incorrect close time to finish early. */
    return skip_msync(io, address, bytes);
}

static void close_waits_for_a_requeue_in_progress(void)
{
    start(4, 0);
    PUT(1, 8, 0);
    checkpoint();
    set_durability(MPQ_DURABILITY_GROUP);
    const struct delivery delivery = take(1);
    table.msync = close_during_msync;
    CHECK_STATUS(mpq_requeue(consumer, delivery.seq, delivery.token, &error), MPQ_OK, error);
    CHECK_EQ(pthread_join(closer, nullptr), 0);
    restart_consumer();
    CHECK_EQ(mpq_depth(queue), 1);
    CHECK_EQ(take(1).seq, 2);
    end();
}

static void an_item_that_is_already_due_keeps_its_place_in_a_batch(void)
{
    start(4, 0);
    PUT(0, 8, 100 * SECOND);
    CHECK_EMPTY();
    for (uint32_t id = 1; id <= 3; id++)
        PUT(id, 8, id == 2 ? SECOND : 0);
    monotonic += 2 * SECOND;
    struct mpq_item items[3];
    uint32_t taken;
    CHECK_STATUS(mpq_reserve_many_try(consumer, items, 3, 0, &taken, &error), MPQ_OK, error);
    CHECK_EQ(taken, 3);
    for (uint32_t id = 1; id <= 3; id++) {
        CHECK(memcmp(items[id - 1].body, &id, sizeof id) == 0);
        mpq_segment_release(items[id - 1].segment);
    }
    end();
}

static void the_count_stays_exact_while_many_delays_end_out_of_order(void)
{
    start(64, 0);
    set_durability(MPQ_DURABILITY_NONE);
    const uint32_t total = 601; /* This is prime, so the delays are a permutation of 1 to 601. */
    for (uint32_t id = 1; id <= total; id++)
        PUT(id, 8, (id * 37 % total + 1) * SECOND);
    monotonic += SECOND / 2;
    for (uint32_t due = 0; due <= total; due++, monotonic += SECOND) {
        CHECK_EQ(stats().delayed_items, total - due);
        if (due == 300) { /* From now on, the consumer counts the items that it has scanned. */
            for (uint32_t id = 1; id <= 400; id++)
                if (id * 37 % total < due)
                    ack(take(id));
        }
    }
    end();
}

static void cached_statistics_follow_the_clock_and_the_scan(void)
{
    start(4, 0);
    PUT(1, 8, 100 * SECOND);
    PUT(2, 8, 10 * SECOND);
    CHECK_EQ(stats().oldest_age_ns, 0);
    monotonic += 15 * SECOND;
    CHECK_EQ(stats().oldest_age_ns, 5 * SECOND);
    PUT(3, 8, 0);
    ack(take(2)); /* The consumer now counts item 1, so the index must drop it. */
    CHECK_EQ(stats().delayed_items, 1);
    end();
}

int main(void)
{
    RUN(cached_statistics_follow_the_clock_and_the_scan);
    RUN(the_count_stays_exact_while_many_delays_end_out_of_order);
    RUN(a_delayed_item_is_skipped_until_due_and_then_delivered_in_order);
    RUN(a_due_time_survives_a_restart_and_a_rebuild);
    RUN(clock_changes_do_not_extend_a_delay);
    RUN(a_retry_delay_does_not_depend_on_the_time_of_the_put);
    RUN(a_retry_keeps_its_seq_and_counts_attempts);
    RUN(a_wait_does_not_time_out_when_a_delay_ends);
    RUN(an_item_is_delayed_even_if_its_mark_cannot_be_synced);
    RUN(close_waits_for_a_requeue_in_progress);
    RUN(an_item_that_is_already_due_keeps_its_place_in_a_batch);
    return 0;
}
