/* test_flush.c - Test that a group commit wakes its followers, and that a producer whose item it
 * did not cover leads the next flush. Also test when a flush writes ahead or is delayed.
 *
 * The followers' wait timeout is extended, so a lost wakeup hangs the test. */
#include <pthread.h>

#include "shm/handle.h"

#include "fixture.h"
#include "shared_io.h"

#define PRODUCERS 6u
#define ROUNDS 150u

static struct mpq_io table;
static struct fixture fixture;
static struct mpq_open_args args;
static const struct mpq_control *control;
static pthread_barrier_t barrier;

static int wait_for_the_flush(mpq_io *io, _Atomic uint32_t *word, uint32_t value, uint64_t ns)
{
    const bool follows = word == &control->flush_event[0] || word == &control->flush_event[1];
    return mpq_io_system.futex_wait(io, word, value, follows ? 10000 * ns : ns);
}

static void *produce(void *arg)
{
    const uint32_t producer = (uint32_t)(uintptr_t)arg;
    struct mpq_queue *queue = open_queue(&args);
    for (uint32_t n = 0; n < ROUNDS; n++) {
        pthread_barrier_wait(&barrier); /* Keep later puts from hiding a lost wakeup. */
        for (uint32_t i = 0; i <= (n + producer) % 3; i++)
            put_ok(queue, &n, sizeof n);
    }
    close_queue(queue);
    return nullptr;
}

static void every_follower_is_woken(void)
{
    fixture_make(&fixture);
    table = shared_io();
    table.futex_wait = wait_for_the_flush;
    args = fixture_args(&fixture, MPQ_DURABILITY_GROUP);
    args.io = &table;
    struct mpq_queue *keeper = open_queue(&args);
    control = keeper->control;
    CHECK(pthread_barrier_init(&barrier, nullptr, PRODUCERS) == 0);
    pthread_t threads[PRODUCERS];
    for (uintptr_t i = 0; i < PRODUCERS; i++)
        CHECK(pthread_create(&threads[i], nullptr, produce, (void *)i) == 0);
    for (size_t i = 0; i < PRODUCERS; i++)
        pthread_join(threads[i], nullptr);
    CHECK_EQ(mpq_depth(keeper), PRODUCERS * ROUNDS * 2);
    struct mpq_stats stats;
    mpq_stats_get(keeper, &stats);
    CHECK(stats.flushes < stats.enqueued_items); /* Some puts shared a flush. */
    close_queue(keeper);
    fixture_remove(&fixture);
}

static size_t longest_msync;

static int record_msync(mpq_io *io, void *address, size_t bytes)
{
    longest_msync = bytes > longest_msync ? bytes : longest_msync;
    return mpq_io_system.msync(io, address, bytes);
}

static uint64_t only_holes(mpq_io *, [[maybe_unused]] int fd, uint64_t from)
{
    return from;
}

static void a_new_file_is_written_ahead_after_its_first_pages(void)
{
    static const uint8_t page[MPQ_PAGE];
    fixture_make(&fixture);
    table = mpq_io_system;
    table.msync = record_msync;
    table.data_end = only_holes;
    args = fixture_args(&fixture, MPQ_DURABILITY_GROUP);
    args.options.segment_size = 1u << 20;
    args.io = &table;
    struct mpq_queue *queue = open_queue(&args);
    put_ok(queue, "a", 1);
    put_ok(queue, page, sizeof page);
    CHECK(longest_msync < 32u << 10);
    put_ok(queue, page, sizeof page);
    CHECK(longest_msync > 256u << 10);
    close_queue(queue);
    fixture_remove(&fixture);
}

static uint64_t now_ns, pauses;

static uint64_t fake_clock(mpq_io *)
{
    return now_ns;
}

static int slow_msync(mpq_io *io, void *address, size_t bytes)
{
    now_ns += MPQ_MS;
    return mpq_io_system.msync(io, address, bytes);
}

static void count_pause(mpq_io *, [[maybe_unused]] uint64_t ns)
{
    pauses++;
}

static void a_lone_producer_does_not_delay_its_flushes(void)
{
    fixture_make(&fixture);
    table = mpq_io_system;
    table.monotonic_ns = fake_clock;
    table.msync = slow_msync;
    table.pause = count_pause;
    args = fixture_args(&fixture, MPQ_DURABILITY_GROUP);
    args.io = &table;
    struct mpq_queue *queue = open_queue(&args);
    for (int i = 0; i < 10; i++)
        put_ok(queue, "a", 1);
    CHECK_EQ(pauses, 0);
    close_queue(queue);
    fixture_remove(&fixture);
}

int main(void)
{
    RUN(a_lone_producer_does_not_delay_its_flushes);
    RUN(a_new_file_is_written_ahead_after_its_first_pages);
    RUN(every_follower_is_woken);
    return 0;
}
