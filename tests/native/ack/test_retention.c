/* test_retention.c - Test how the wall clock ends the `retain` period of acked segments. */
#include "timed.h"

#define RETAIN (60 * SECOND)

/* Creates a queue with several retained segments, and returns the number of its segments. */
static uint64_t start_with_retained_segments(void)
{
    const struct mpq_call call = FOREVER;
    const struct mpq_options options = {.retain_ns = RETAIN};
    start(64, 0);
    CHECK_STATUS(mpq_options_set(queue, MPQ_GIVEN_RETAIN, &options, &call, &error), MPQ_OK, error);
    for (uint32_t id = 0; stats().segments < 5; id++) {
        PUT(id, 4096, 0);
        ack(take(id));
    }
    checkpoint();
    return stats().segments;
}

static uint64_t segments_after(uint64_t ns)
{
    monotonic += ns;
    checkpoint();
    return stats().segments;
}

static void segments_expire_exactly_at_the_end_of_their_period(void)
{
    const uint64_t segments = start_with_retained_segments();
    CHECK_EQ(segments_after(RETAIN - 1), segments);
    CHECK(segments_after(1) <= 2);
    end();
}

static void the_period_starts_again_if_the_clock_is_set_back(void)
{
    const uint64_t segments = start_with_retained_segments();
    wall_offset -= 86400 * SECOND;
    CHECK_EQ(segments_after(0), segments);
    CHECK_EQ(segments_after(RETAIN - 1), segments);
    CHECK(segments_after(1) <= 2);
    end();
}

int main(void)
{
    RUN(segments_expire_exactly_at_the_end_of_their_period);
    RUN(the_period_starts_again_if_the_clock_is_set_back);
    return 0;
}
