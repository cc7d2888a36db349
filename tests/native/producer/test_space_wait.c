/* test_space_wait.c - Test that a producer sees space that is freed just before it waits.
 *
 * The put's error is stored in a protected page. The put first writes to it after it has found the
 * queue full, and the fault handler frees space at exactly that moment. */
#include <signal.h>
#include <sys/mman.h>

#include "shm/handle.h"

#include "fixture.h"

static struct mpq_consumer *consumer;
static struct mpq_item item;
static struct mpq_error *trapped_error;
static unsigned sleeps;

static void ack_on_fault(int number)
{
    (void)number;
    CHECK(mprotect(trapped_error, sizeof *trapped_error, PROT_READ | PROT_WRITE) == 0);
    ack_ok(consumer, &item);
}

static int count_sleeps(mpq_io *table, _Atomic uint32_t *word, uint32_t value, uint64_t ns)
{
    sleeps++;
    return mpq_io_system.futex_wait(table, word, value, ns);
}

static void a_producer_does_not_sleep_after_a_concurrent_ack(void)
{
    struct fixture fixture;
    fixture_make(&fixture);
    struct mpq_io io = mpq_io_system;
    io.futex_wait = count_sleeps;
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    args.options.capacity = 1;
    args.io = &io;
    struct mpq_queue *queue = open_queue(&args);
    consumer = open_consumer(queue);
    put_ok(queue, "a", 1);
    item = reserve_ok(consumer);

    trapped_error =
        mmap(nullptr, sizeof *trapped_error, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    CHECK(trapped_error != MAP_FAILED);
    CHECK(sigaction(SIGSEGV, &(struct sigaction){.sa_handler = ack_on_fault}, nullptr) == 0);
    uint64_t seq, ticket;
    sleeps = 0;
    const mpq_status status =
        mpq_put(queue, &(struct mpq_item_in){.body = ""}, &FOREVER, &seq, &ticket, trapped_error);
    signal(SIGSEGV, SIG_DFL);
    CHECK(status == MPQ_OK || status == MPQ_FLUSH);
    CHECK_EQ(trapped_error->reason, MPQ_FULL_CAPACITY);
    CHECK_EQ(sleeps, 0);

    CHECK(munmap(trapped_error, sizeof *trapped_error) == 0);
    close_consumer(consumer);
    close_queue(queue);
    fixture_remove(&fixture);
}

int main(void)
{
    RUN(a_producer_does_not_sleep_after_a_concurrent_ack);
    return 0;
}
