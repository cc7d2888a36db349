/* test_isolation.c - Test which items become dead letters after the consumer crashes. */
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
    CHECK_EMPTY(); /* Two suspects are never in flight together. */
    ack(slow);
    monotonic += SECOND;
    ack(take(1));
    CHECK_EQ(stats().depth + stats().dead_items, 0);
    end();
}

static void a_suspect_waits_a_limited_time_for_items_in_flight(void)
{
    start(4, 1);
    PUT(0, 8, SECOND);
    for (uint32_t id = 1; id < 4; id++)
        PUT(id, 8, 0);
    crash_with(1, 3);
    monotonic += SECOND;
    (void)take(0);
    CHECK_EMPTY();
    monotonic += LIMIT - 1;
    CHECK_EMPTY();
    monotonic += 1;
    for (uint32_t id = 1; id < 4; id++) /* The same long job does not cause a second wait. */
        ack(take(id));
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

static void an_item_from_the_same_crash_never_joins_a_suspect(void)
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

int main(void)
{
    RUN(an_item_that_was_alone_is_not_retried);
    RUN(only_the_suspect_that_crashes_again_becomes_a_dead_letter);
    RUN(a_suspect_withholds_other_items_for_a_limited_time);
    RUN(a_suspect_waits_a_limited_time_for_items_in_flight);
    RUN(a_slow_suspect_gets_more_time_until_it_fails_alone);
    RUN(a_suspect_that_fails_next_to_a_long_job_is_delayed);
    RUN(an_item_from_the_same_crash_never_joins_a_suspect);
    RUN(closing_the_consumer_does_not_show_which_item_failed);
    return 0;
}
