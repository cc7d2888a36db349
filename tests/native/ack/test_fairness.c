/* test_fairness.c - Test that items that fail repeatedly do not starve the other items. */
#include "timed.h"

#define OTHERS 1000u /* the number of items that go first after a repeated failure */

/* Fails the next item, which must be `id`, and waits until it is due again. */
static void fail(uint32_t id)
{
    nack(take(id), SECOND);
    monotonic += SECOND;
}

static uint32_t peek(uint32_t index)
{
    struct mpq_item items[4];
    uint32_t found, id;
    CHECK_STATUS(mpq_peek_many(consumer, items, index + 1, &found, &error), MPQ_OK, error);
    CHECK_EQ(found, index + 1);
    memcpy(&id, items[index].body, sizeof id);
    for (uint32_t i = 0; i < found; i++)
        mpq_segment_release(items[i].segment);
    return id;
}

/* Reserves and nacks the next item of a pass. Returns its id, or UINT32_MAX at the end. */
static uint32_t next_of(struct mpq_range *range)
{
    struct mpq_item item;
    uint32_t id;
    if (mpq_reserve_into(consumer, range, nullptr, &item, &error) != MPQ_OK)
        return UINT32_MAX;
    memcpy(&id, item.body, sizeof id);
    mpq_segment_release(item.segment);
    range->first = range->next;
    nack((struct delivery){.seq = item.seq, .token = item.token}, 0);
    return id;
}

static void put_items(uint32_t count)
{
    start(64, 0);
    for (uint32_t id = 0; id < count; id++)
        PUT(id, 8, 0);
}

static void a_limited_number_of_items_go_before_a_repeated_failure(void)
{
    put_items(OTHERS + 2);
    fail(0);
    fail(0);
    CHECK_EQ(peek(0), 1);
    for (uint32_t id = 1; id <= OTHERS; id++)
        ack(take(id));
    CHECK_EQ(peek(0), 0);
    ack(take(0));
    ack(take(OTHERS + 1));
    end();
}

static void repeated_failures_take_turns(void)
{
    put_items(3);
    for (uint32_t id = 0; id < 3; id++) {
        fail(id);
        fail(id);
    }
    for (uint32_t turn = 0; turn < 9; turn++)
        fail(turn % 3);
    PUT(3, 8, 0);
    ack(take(0)); /* The new item was not waiting when the last failure occurred. */
    end();
}

static void an_item_that_keeps_crashing_the_consumer_goes_last(void)
{
    put_items(2 * OTHERS);
    crash_with(0, 2);
    crash_with(0, 2);
    for (uint32_t id = 2; id < 2 * OTHERS; id++)
        ack(take(id));
    crash_with(0, 1);
    CHECK_EQ(peek(0), 1); /* Item 1 has had fewer attempts. */
    CHECK_EQ(peek(1), 0);
    ack(take(1));
    CHECK_EQ(take(0).attempts, 4);
    end();
}

static void a_pass_delivers_every_ready_item_once(void)
{
    put_items(4);
    crash_with(0, 1);
    crash_with(0, 1);
    fail(1);
    fail(1);
    struct mpq_range range = {};
    CHECK_STATUS(mpq_end_seq(consumer, &range.end, &error), MPQ_OK, error);
    for (uint32_t id = 2; id < 6; id++)
        CHECK_EQ(next_of(&range), id % 4);
    CHECK_EQ(next_of(&range), UINT32_MAX);
    end();
}

static void a_pass_delivers_an_item_that_crashed_the_consumer_only_once(void)
{
    put_items(1);
    crash_with(0, 1);
    crash_with(0, 1);
    struct mpq_range range = {.end = 2};
    CHECK_EQ(next_of(&range), 0);
    CHECK_EQ(next_of(&range), UINT32_MAX);
    end();
}

static void retries_keep_their_turns_across_restarts(void)
{
    put_items(4);
    for (uint32_t id = 0; id < 3; id++) {
        fail(id);
        fail(id);
    }
    for (uint32_t turn = 0; turn < 7; turn++) {
        monotonic += SECOND; /* A stored due time is rounded up. */
        restart_consumer();
        if (turn == 0)
            ack(take(3));
        fail(turn % 3);
    }
    end();
}

static void postpone(uint32_t id)
{
    const struct delivery delivery = take(id);
    CHECK_STATUS(mpq_nack_delayed(consumer, delivery.seq, delivery.token, false, SECOND, &error),
                 MPQ_OK, error);
}

static void new_items_that_are_postponed_do_not_starve_an_earlier_one(void)
{
    put_items(2 * OTHERS);
    postpone(0);
    monotonic += SECOND;
    postpone(0);
    monotonic += SECOND;
    for (uint32_t id = 1; id <= OTHERS; id++)
        postpone(id);
    ack(take(0));
    end();
}

static void an_item_that_keeps_crashing_does_not_join_other_items(void)
{
    put_items(1);
    for (int i = 0; i < 3; i++)
        crash_with(0, 1);
    PUT(1, 8, 0);
    restart_consumer();
    const struct delivery healthy = take(1);
    CHECK_EMPTY();
    ack(healthy);
    restart_consumer();
    CHECK_EMPTY();
    monotonic += 4 * SECOND + DUE_UNIT;
    CHECK_EQ(take(0).attempts, 4);
    end();
}

static void items_that_keep_failing_together_get_different_delays(void)
{
    enum { BATCH = 20 };
    struct delivery batch[BATCH];
    put_items(BATCH);
    for (int attempt = 0; attempt < 3; attempt++) {
        monotonic += 10 * SECOND;
        for (uint32_t id = 0; id < BATCH; id++)
            batch[id] = take(id);
        for (uint32_t id = 0; id < BATCH; id++)
            CHECK_STATUS(mpq_abandon(consumer, batch[id].seq, batch[id].token, MPQ_CAUSE_UNKNOWN,
                                     &error),
                         MPQ_OK, error);
    }
    uint64_t ns;
    CHECK_STATUS(mpq_next_delay(consumer, &ns, &error), MPQ_OK, error);
    CHECK(ns >= 2 * SECOND);
    monotonic += ns;
    CHECK_STATUS(try_take(&batch[0]), MPQ_OK, error);
    CHECK_EMPTY();
    end();
}

static void a_peek_looks_past_an_item_without_attempts_left(void)
{
    start(64, 1);
    PUT(0, 8, 0);
    PUT(1, 8, 0);
    fail(0);
    CHECK_EQ(peek(0), 1);
    end();
}

static void a_queue_without_backoff_keeps_strict_order(void)
{
    put_items(2);
    set_backoff(0);
    for (int i = 0; i < 3; i++)
        crash_with(0, 1);
    for (int i = 0; i < 3; i++)
        fail(0);
    end();
}

/* There are more items than the ack window covers, so some of them are held. */
static void an_ordered_consumer_keeps_strict_order(void)
{
    put_items(3 * WINDOW);
    crash_with(0, 2 * WINDOW);
    crash_with(0, 2 * WINDOW);
    CHECK_STATUS(mpq_keep_order(consumer, &error), MPQ_OK, error);
    for (uint32_t id = 0; id < 3 * WINDOW; id++)
        ack(take(id));
    end();
}

int main(void)
{
    RUN(a_limited_number_of_items_go_before_a_repeated_failure);
    RUN(repeated_failures_take_turns);
    RUN(an_item_that_keeps_crashing_the_consumer_goes_last);
    RUN(a_pass_delivers_every_ready_item_once);
    RUN(a_pass_delivers_an_item_that_crashed_the_consumer_only_once);
    RUN(retries_keep_their_turns_across_restarts);
    RUN(new_items_that_are_postponed_do_not_starve_an_earlier_one);
    RUN(an_item_that_keeps_crashing_does_not_join_other_items);
    RUN(items_that_keep_failing_together_get_different_delays);
    RUN(a_peek_looks_past_an_item_without_attempts_left);
    RUN(a_queue_without_backoff_keeps_strict_order);
    RUN(an_ordered_consumer_keeps_strict_order);
    return 0;
}
