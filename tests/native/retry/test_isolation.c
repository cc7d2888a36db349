/* test_isolation.c - Test which items become dead letters after the consumer crashes. */
#include "shm/control.h"
#include "ack/inflight.h"

#include "timed.h"

#define LIMIT (10 * SECOND)

/* Leaves `suspects` suspects, followed by two items that were never delivered. */
static void prepare(uint32_t suspects)
{
    start(4, 1);
    for (uint32_t id = 0; id < suspects + 2; id++)
        PUT(id, 8, 0);
    crash_with(0, suspects);
}

static void an_item_that_was_alone_is_not_retried(void)
{
    prepare(1);
    ack(take(1));
    ack(take(2));
    CHECK_EMPTY();
    CHECK_EQ(stats().dead_items, 1);
    end();
}

/* There are more suspects than the ack window covers, so some of them are held. */
static void only_the_suspect_that_crashes_again_becomes_a_dead_letter(void)
{
    const uint32_t suspects = 2 * WINDOW, guilty = 5;
    prepare(suspects);
    for (uint32_t id = 0; id < suspects; id++) {
        if (id == guilty) {
            crash_with(id, id + 1);
            continue;
        }
        const struct delivery delivery = take(id);
        CHECK_EQ(delivery.attempts, 2);
        CHECK_EMPTY();
        ack(delivery);
    }
    (void)take(suspects);
    (void)take(suspects + 1);
    CHECK_EMPTY();
    CHECK_EQ(stats().dead_items, 1);
    end();
}

static void a_suspect_withholds_other_items_for_a_limited_time(void)
{
    prepare(2);
    const struct delivery slow = take(0);
    monotonic += LIMIT - 1;
    CHECK_EMPTY();
    monotonic += 1;
    ack(take(2));
    ack(take(3));
    monotonic += LIMIT;
    CHECK_EMPTY(); /* The second suspect still waits for the first. */
    ack(slow);
    monotonic += SECOND;
    ack(take(1));
    CHECK_EQ(stats().depth + stats().dead_items, 0);
    end();
}

/* Leaves the suspects 1 and 2 between the items 0 and 3, which were never delivered. */
static void prepare_suspects_between_items(void)
{
    start(4, 1);
    PUT(0, 8, SECOND);
    for (uint32_t id = 1; id < 4; id++)
        PUT(id, 8, 0);
    crash_with(1, 3);
    monotonic += SECOND;
}

static void a_suspect_waits_a_limited_time_for_items_in_flight(void)
{
    prepare_suspects_between_items();
    (void)take(0);
    CHECK_EMPTY();
    monotonic += LIMIT - 1;
    CHECK_EMPTY();
    monotonic += 1;
    for (uint32_t id = 1; id < 4; id++) /* The same long job does not cause a second wait. */
        ack(take(id));
    end();
}

static void the_wait_ends_when_the_suspect_is_resolved(void)
{
    uint64_t discarded;
    prepare_suspects_between_items();
    const uint64_t first = take(0).seq;
    CHECK_EMPTY();
    CHECK_STATUS(mpq_discard_until(consumer, first + 3, &discarded, &error), MPQ_OK, error);
    ack(take(3));
    end();
}

/* Lets another process reserve suspect 0, wait for `limit`, reserve item `other` and die. */
static void crash_beside(uint32_t other, uint64_t limit)
{
    int status;
    detach();
    const pid_t child = fork();
    if (child == 0) {
        attach();
        (void)take(0);
        monotonic += limit - 1;
        CHECK_EMPTY();
        monotonic += 1;
        (void)take(other);
        raise(SIGKILL);
    }
    CHECK(waitpid(child, &status, 0) == child && WIFSIGNALED(status) &&
          WTERMSIG(status) == SIGKILL);
    attach();
}

static void a_slow_suspect_gets_more_time_until_it_fails_alone(void)
{
    start(4, 1);
    PUT(0, 8, 0);
    PUT(1, 8, 0);
    crash_with(0, 2);
    for (uint32_t other = 2; other < 7; other++) {
        PUT(other, 8, 0);
        crash_beside(other, LIMIT << (other - 2));
    }
    crash_with(0, 1);
    for (uint32_t id = 1; id < 7; id++)
        ack(take(id));
    CHECK_EMPTY();
    CHECK_EQ(stats().dead_items, 1);
    end();
}

static void fail_as_batch(struct delivery delivery)
{
    CHECK_EQ(mpq_abandon(consumer, delivery.seq, delivery.token, MPQ_CAUSE_UNKNOWN, &error),
             MPQ_OK);
}

static void a_suspect_that_fails_next_to_a_long_job_is_delayed(void)
{
    start(4, 1);
    for (uint32_t id = 0; id < 3; id++)
        PUT(id, 8, 0);
    const struct delivery job = take(0);
    fail_as_batch(take(1));
    CHECK_EMPTY();
    monotonic += LIMIT;
    const struct delivery suspect = take(1);
    CHECK_EMPTY();
    fail_as_batch(suspect);
    ack(take(2));
    ack(job);
    CHECK_EMPTY();
    CHECK_EQ(stats().dead_items, 0);
    monotonic += 2 * LIMIT + SECOND;
    fail_as_batch(take(1));
    CHECK_EMPTY();
    CHECK_EQ(stats().dead_items, 1);
    end();
}

static void a_long_job_pauses_delivery_only_once(void)
{
    start(4, 1);
    for (uint32_t id = 0; id < 2; id++)
        PUT(id, 8, 0);
    (void)take(0);
    fail_as_batch(take(1));
    CHECK_EMPTY();
    monotonic += LIMIT;
    for (uint32_t id = 2; id < 5; id++) {
        const struct delivery suspect = take(1);
        PUT(id, 8, 0);
        monotonic += SECOND;
        ack(take(id));
        fail_as_batch(suspect);
        CHECK_EMPTY();
        monotonic += (LIMIT << (id - 1)) + SECOND;
    }
    end();
}

static void the_oldest_delivery_is_the_long_job_when_tokens_wrap(void)
{
    start(4, 1);
    for (uint32_t id = 0; id < 3; id++)
        PUT(id, 8, 0);
    consumer->next_token = UINT32_MAX - 1;
    const struct delivery older = take(0), newer = take(1);
    CHECK(newer.token < older.token);
    fail_as_batch(take(2));
    CHECK_EMPTY();
    monotonic += LIMIT;
    (void)take(2);
    CHECK_EQ(consumer->isolation.long_job_seq, older.seq);
    CHECK_EQ(consumer->isolation.long_job_token, older.token);
    end();
}

static void an_item_from_the_same_crash_does_not_join_a_suspect(void)
{
    start(4, 2);
    for (uint32_t id = 0; id < 3; id++)
        PUT(id, 8, 0);
    crash_with(0, 1);
    crash_with(0, 2); /* Item 0 is now a suspect, and item 1 has an attempt left. */
    const struct delivery slow = take(0);
    monotonic += LIMIT;
    ack(take(2));
    CHECK_EMPTY();
    ack(slow);
    monotonic += SECOND;
    ack(take(1));
    end();
}

static void closing_the_consumer_does_not_show_which_item_failed(void)
{
    start(4, 1);
    PUT(0, 8, 0);
    PUT(1, 8, 0);
    (void)take(0);
    (void)take(1);
    restart_consumer();
    ack(take(0));
    (void)take(1);
    restart_consumer();
    CHECK_EMPTY();
    CHECK_EQ(stats().dead_items, 1);
    end();
}

static void set_lease_timeout(uint64_t ns)
{
    const struct mpq_options options = {.lease_timeout_ns = ns};
    struct mpq_call call = FOREVER;
    CHECK_STATUS(mpq_options_set(queue, MPQ_GIVEN_LEASE_TIMEOUT, &options, &call, &error), MPQ_OK,
                 error);
}

static void a_hung_suspect_blocks_other_suspects_for_a_limited_time(void)
{
    prepare(2);
    (void)take(0);
    monotonic += LIMIT;
    ack(take(2));
    ack(take(3));
    monotonic += 5 * LIMIT - SECOND;
    CHECK_EMPTY();
    CHECK(mpq_load(queue->control->isolated_until_ns) != 0);
    monotonic += SECOND;
    ack(take(1));
    end();
}

static void leases_that_expire_together_do_not_show_which_item_failed(void)
{
    start(4, 1);
    set_lease_timeout(SECOND);
    for (uint32_t id = 0; id < 3; id++) {
        PUT(id, 8, 0);
        (void)take(id);
    }
    monotonic += 2 * SECOND;
    ack(take(0));
    (void)take(1);
    monotonic += 2 * SECOND;
    ack(take(2));
    CHECK_EMPTY();
    CHECK_EQ(stats().dead_items, 1);
    end();
}

static void a_lease_that_expires_alone_needs_no_isolation(void)
{
    start(4, 1);
    set_lease_timeout(2 * SECOND);
    for (uint32_t id = 0; id < 2; id++) {
        PUT(id, 8, 0);
        (void)take(id);
        monotonic += SECOND + SECOND / 4;
    }
    CHECK_EMPTY();
    CHECK_EQ(stats().dead_items, 1);
    end();
}

static void items_whose_leases_keep_expiring_together_are_separated(void)
{
    start(4, 0);
    set_backoff(SECOND);
    set_lease_timeout(SECOND);
    PUT(0, 8, 0);
    PUT(1, 8, 0);
    for (uint32_t attempt = 1; attempt <= 3; attempt++) {
        (void)take(0);
        (void)take(1);
        monotonic += SECOND << attempt;
    }
    CHECK_EMPTY();
    CHECK_EQ(stats().delayed_items, 2);
    end();
}

/* Fails items 0 to 2 of five as one batch, sets the backoff, and acks item 0 after three seconds.
 */
static void finish_one_slow_suspect(uint64_t backoff)
{
    start(4, 1);
    for (uint32_t id = 0; id < 5; id++)
        PUT(id, 8, 0);
    struct delivery batch[3];
    for (uint32_t id = 0; id < 3; id++)
        batch[id] = take(id);
    for (uint32_t id = 0; id < 3; id++)
        fail_as_batch(batch[id]);
    set_backoff(backoff);
    const struct delivery slow = take(0);
    monotonic += 3 * SECOND;
    ack(slow);
}

static void a_backoff_of_zero_keeps_slow_suspects_in_order(void)
{
    finish_one_slow_suspect(0);
    for (uint32_t id = 1; id < 5; id++)
        ack(take(id));
    end();
}

static void slow_suspects_take_turns_with_other_items(void)
{
    finish_one_slow_suspect(SECOND);
    ack(take(3));
    monotonic += 3 * SECOND + DUE_UNIT;
    ack(take(1));
    ack(take(2));
    ack(take(4));
    end();
}

static void suspects_resume_as_soon_as_no_other_item_is_ready(void)
{
    prepare(4);
    set_backoff(SECOND);
    ack(take(0));
    monotonic += 3 * SECOND;
    ack(take(4));
    CHECK_EQ(stats().delayed_items, 0);
    ack(take(5));
    ack(take(1));
    PUT(6, 8, 0);
    ack(take(2));
    monotonic += 3 * SECOND;
    ack(take(6));
    ack(take(3));
    end();
}

static void all_suspects_share_one_period(void)
{
    struct delivery batch[20];
    prepare(20);
    for (uint32_t round = 0; round < 2; round++) {
        batch[0] = take(0);
        CHECK_EMPTY();
        monotonic += 6 * LIMIT << round;
        for (uint32_t id = 1; id < 20; id++)
            batch[id] = take(id);
        CHECK_EQ(mpq_unreserve(consumer, batch[5].seq, batch[5].token, &error), MPQ_OK);
        batch[5] = take(5);
        for (uint32_t id = 0; id < 20; id++)
            fail_as_batch(batch[id]);
    }
    CHECK_EQ(stats().dead_items, 0);
    end();
}

static mpq_status drain_one(struct mpq_range *range, uint32_t id)
{
    struct mpq_item item;
    const mpq_status status = mpq_reserve_into(consumer, range, nullptr, &item, &error);
    if (status == MPQ_OK) {
        CHECK(memcmp(item.body, &id, sizeof id) == 0);
        mpq_segment_release(item.segment);
        ack((struct delivery){.seq = item.seq, .token = item.token});
        range->first = range->next;
    }
    return status;
}

static void a_drain_includes_a_suspect_that_waits_for_a_slow_one(void)
{
    const struct mpq_call now = {.deadline_ns = 0};
    struct mpq_range range = {};
    uint64_t ns;
    prepare(2);
    CHECK_EQ(mpq_end_seq(consumer, &range.end, &error), MPQ_OK);
    const struct delivery slow = take(0);
    monotonic += LIMIT;
    CHECK_EQ(drain_one(&range, 2), MPQ_OK);
    CHECK_EQ(drain_one(&range, 3), MPQ_OK);
    CHECK(drain_one(&range, 1) == MPQ_EMPTY && range.isolating);
    CHECK_EQ(mpq_reserve_wait(consumer, &now, &error), MPQ_TIMEOUT);
    CHECK(mpq_next_delay(consumer, &ns, &error) == MPQ_OK && ns != 0 && ns != UINT64_MAX);
    ack(slow);
    CHECK_EQ(drain_one(&range, 1), MPQ_OK);
    CHECK(drain_one(&range, 1) == MPQ_EMPTY && !range.isolating);
    end();
}

static void repeated_failures_take_turns_with_suspects(void)
{
    start(4, 3);
    set_backoff(SECOND);
    for (uint32_t id = 0; id < 5; id++)
        PUT(id, 8, 0);
    for (uint32_t id = 0; id < 2; id++) {
        nack(take(id), 0);
        nack(take(id), (id + 1) * SECOND);
    }
    for (uint32_t attempt = 0; attempt < 3; attempt++) {
        uint64_t items, bytes;
        for (uint32_t id = 2; id < 5; id++)
            (void)take(id);
        CHECK_EQ(mpq_rewind(consumer, &items, &bytes, &(uint32_t){}, &error), MPQ_OK);
    }
    const struct delivery slow = take(2);
    monotonic += 3 * SECOND;
    ack(slow);
    ack(take(0));
    monotonic += 3 * SECOND;
    ack(take(3));
    ack(take(4));
    ack(take(1));
    end();
}

static void a_released_suspect_keeps_its_delay_and_its_last_attempt(void)
{
    prepare(2);
    const struct delivery first = take(0);
    CHECK_EQ(mpq_nack_delayed(consumer, first.seq, first.token, false, SECOND, &error), MPQ_OK);
    rebuild();
    for (uint32_t id = 1; id < 4; id++)
        ack(take(id));
    CHECK_EMPTY();
    monotonic += SECOND + DUE_UNIT;
    nack(take(0), 0);
    CHECK_EMPTY();
    CHECK_EQ(stats().dead_items, 1);
    end();
}

int main(void)
{
    RUN(an_item_that_was_alone_is_not_retried);
    RUN(only_the_suspect_that_crashes_again_becomes_a_dead_letter);
    RUN(a_suspect_withholds_other_items_for_a_limited_time);
    RUN(a_suspect_waits_a_limited_time_for_items_in_flight);
    RUN(the_wait_ends_when_the_suspect_is_resolved);
    RUN(a_slow_suspect_gets_more_time_until_it_fails_alone);
    RUN(a_suspect_that_fails_next_to_a_long_job_is_delayed);
    RUN(a_long_job_pauses_delivery_only_once);
    RUN(the_oldest_delivery_is_the_long_job_when_tokens_wrap);
    RUN(an_item_from_the_same_crash_does_not_join_a_suspect);
    RUN(closing_the_consumer_does_not_show_which_item_failed);
    RUN(a_hung_suspect_blocks_other_suspects_for_a_limited_time);
    RUN(leases_that_expire_together_do_not_show_which_item_failed);
    RUN(a_lease_that_expires_alone_needs_no_isolation);
    RUN(items_whose_leases_keep_expiring_together_are_separated);
    RUN(a_backoff_of_zero_keeps_slow_suspects_in_order);
    RUN(slow_suspects_take_turns_with_other_items);
    RUN(suspects_resume_as_soon_as_no_other_item_is_ready);
    RUN(all_suspects_share_one_period);
    RUN(a_drain_includes_a_suspect_that_waits_for_a_slow_one);
    RUN(repeated_failures_take_turns_with_suspects);
    RUN(a_released_suspect_keeps_its_delay_and_its_last_attempt);
    return 0;
}
