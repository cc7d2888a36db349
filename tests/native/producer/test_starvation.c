/* test_starvation.c - Test when small puts must leave free space to a larger, waiting put. */
#include "shm/handle.h"

#include "fixture.h"

static struct fixture fixture;
static struct mpq_io io;
static struct mpq_queue *queue;
static struct mpq_consumer *consumer;
static uint64_t now_ns;

static uint64_t read_clock(mpq_io *table)
{
    (void)table;
    return now_ns;
}

static bool try_put(uint32_t count, uint64_t deadline_ns)
{
    const struct mpq_item_in items[] = {{.body = ""}, {.body = ""}, {.body = ""}};
    const struct mpq_call call = {deadline_ns, nullptr, nullptr};
    uint64_t seq, ticket;
    const mpq_status status = mpq_put_batch(queue, items, count, &call, &seq, &ticket, nullptr);
    CHECK(status == MPQ_OK || status == MPQ_FLUSH || status == MPQ_FULL);
    return status != MPQ_FULL;
}

static void let_the_batch_wait(unsigned seconds)
{
    for (unsigned i = 0; i < 10 * seconds; i++) {
        CHECK(!try_put(3, MPQ_DEADLINE_REPEAT));
        now_ns += 100 * MPQ_MS;
    }
}

static void ack_one(void)
{
    struct mpq_item item = reserve_ok(consumer);
    ack_ok(consumer, &item);
}

/* Leaves two of the three slots free, and a batch of three items with priority. */
static void set_up(void)
{
    fixture_make(&fixture);
    now_ns = mpq_monotonic_ns();
    io = mpq_io_system;
    io.monotonic_ns = read_clock;
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    args.options.capacity = 3;
    args.io = &io;
    queue = open_queue(&args);
    consumer = open_consumer(queue);
    CHECK(try_put(3, 0));
    let_the_batch_wait(1);
    ack_one();
    ack_one();
    CHECK(!try_put(1, MPQ_DEADLINE_REPEAT));
}

static void tear_down(void)
{
    close_consumer(consumer);
    close_queue(queue);
    fixture_remove(&fixture);
}

static void the_priority_ends_when_the_batch_is_accepted(void)
{
    set_up();
    ack_one();
    CHECK(try_put(3, MPQ_DEADLINE_REPEAT));
    ack_one();
    CHECK(try_put(1, MPQ_DEADLINE_REPEAT));
    tear_down();
}

static void a_new_put_is_not_refused(void)
{
    set_up();
    CHECK(try_put(1, 0));
    tear_down();
}

static void the_priority_of_a_dead_producer_expires(void)
{
    set_up();
    now_ns += 500 * MPQ_MS;
    CHECK(try_put(1, MPQ_DEADLINE_REPEAT));
    tear_down();
}

static void a_slow_item_does_not_block_small_puts(void)
{
    set_up();
    struct mpq_item slow = reserve_ok(consumer);
    CHECK(try_put(1, MPQ_DEADLINE_REPEAT));
    ack_ok(consumer, &slow);
    tear_down();
}

static void a_stalled_consumer_does_not_block_small_puts(void)
{
    set_up();
    let_the_batch_wait(4);
    CHECK(try_put(1, MPQ_DEADLINE_REPEAT));
    tear_down();
}

static void a_batch_as_large_as_the_queue_gets_the_empty_queue(void)
{
    set_up();
    ack_one();
    CHECK(!try_put(1, MPQ_DEADLINE_REPEAT));
    tear_down();
}

int main(void)
{
    RUN(the_priority_ends_when_the_batch_is_accepted);
    RUN(a_new_put_is_not_refused);
    RUN(the_priority_of_a_dead_producer_expires);
    RUN(a_slow_item_does_not_block_small_puts);
    RUN(a_stalled_consumer_does_not_block_small_puts);
    RUN(a_batch_as_large_as_the_queue_gets_the_empty_queue);
    return 0;
}
