/* test_compaction.c - Test that compaction ends, and that it keeps a sparse queue from filling. */
#include "timed.h"

#define LENGTH 3000u
#define PER_SEGMENT 16u
#define DELAY (1000 * SECOND)

/* Puts an item, and lets the consumer free segments first if the queue is full. */
static bool put_with_help(uint32_t id, uint64_t delay)
{
    for (int round = 0; round < 4; round++) {
        if (try_put(id, LENGTH, delay) == MPQ_OK)
            return true;
        CHECK_STATUS(error.status, MPQ_FULL, error);
        CHECK_EMPTY();
        checkpoint();
    }
    return false;
}

/* Delays every nth item, in the put and in a nack by turns, until the queue is full. */
static void fill(uint32_t max_segments, uint32_t nth)
{
    start(max_segments, 0);
    uint32_t id = 0, delayed = 0;
    for (; put_with_help(id, id % (2 * nth) == 0 ? DELAY : 0); id++) {
        if (id % nth != 0)
            ack(take(id));
        else if (delayed++ % 2 != 0)
            nack(take(id), DELAY);
    }
    /* The tail's segment and the spare segment aside, the files must be at least a third full. */
    CHECK(3 * delayed >= (max_segments - 2) * PER_SEGMENT);
    CHECK(stats().segments <= max_segments);
    const uint64_t moved = stats().moved_items;
    CHECK(nth < 3 || moved != 0);
    monotonic += DELAY - 1;
    CHECK(!put_with_help(id, 0));
    CHECK_EQ(stats().moved_items, moved);
    rebuild();
    CHECK_EQ(stats().delayed_items, delayed);
    CHECK_EMPTY();
    monotonic += 2 * DUE_UNIT;
    for (uint32_t index = 0; index < delayed; index++) { /* The order of the puts is kept. */
        const struct delivery delivery = take(index * nth);
        CHECK_EQ(delivery.attempts, 1 + index % 2);
        ack(delivery);
    }
    CHECK_EQ(stats().depth, 0);
    CHECK(put_with_help(id, 0));
    end();
}

static void the_queue_is_full_only_if_its_segments_are_dense(void)
{
    static const uint32_t periods[] = {1, 2, 3, 7, 20};
    for (uint32_t max_segments = 4; max_segments <= 16; max_segments *= 2)
        for (unsigned i = 0; i < sizeof periods / sizeof *periods; i++)
            fill(max_segments, periods[i]);
}

/* The backlog leaves producers no segment, so the copies need the spare one. */
static void compaction_works_in_a_full_queue(void)
{
    start(8, 0);
    uint32_t count = 0;
    while (try_put(count, LENGTH, count % 8 == 0 ? DELAY : 0) == MPQ_OK)
        count++;
    for (uint32_t id = 0; id < count; id++)
        if (id % 8 != 0)
            ack(take(id));
    for (uint32_t id = 0; id < PER_SEGMENT; id++)
        CHECK(put_with_help(id, DELAY));
    CHECK_EQ(stats().delayed_items, (count + 7) / 8 + PER_SEGMENT);
    end();
}

int main(void)
{
    RUN(the_queue_is_full_only_if_its_segments_are_dense);
    RUN(compaction_works_in_a_full_queue);
    return 0;
}
