/* test_wake.c - Test that a waiting consumer never misses a wakeup.
 *
 * Two processes exchange one item at a time. The core's periodic wait timeout is extended to an
 * hour, so a lost wakeup stalls the exchange until SIGALRM fails the test. */
#include <signal.h>
#include <sys/prctl.h>
#include <sys/wait.h>

#include "shm/handle.h"

#include "fixture.h"

#define ROUNDS 10000

static _Atomic uint32_t *items_event;
static unsigned sleeps;

static int wait_without_polling(mpq_io *io, _Atomic uint32_t *word, uint32_t value, uint64_t ns)
{
    if (word == items_event) {
        sleeps++;
        ns = 3600000 * MPQ_MS;
    }
    return mpq_io_system.futex_wait(io, word, value, ns);
}

/* Vary the timing of puts so that they race with the start of the consumer's wait. */
static void produce(const struct mpq_open_args *args, int answers)
{
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    struct mpq_queue *queue = open_queue(args);
    char answer;
    for (uint32_t round = 0; round < ROUNDS; round++) {
        while (round % 8 == 0 && atomic_load(&queue->control->items_waiting) == 0)
            mpq_io_system.pause(&mpq_io_system, 1000);
        const uint64_t until = mpq_monotonic_ns() + round * 7919 % 50000;
        while (mpq_monotonic_ns() < until)
            ;
        put_ok(queue, &round, sizeof round);
        CHECK(read(answers, &answer, 1) == 1);
    }
    close_queue(queue);
    _exit(0);
}

static void test_no_wakeup_is_lost(void)
{
    struct fixture fixture;
    struct mpq_io io = mpq_io_system;
    int answers[2], status;
    fixture_make(&fixture);
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    CHECK(pipe(answers) == 0);
    const pid_t child = fork();
    if (child == 0)
        produce(&args, answers[0]);
    io.futex_wait = wait_without_polling;
    args.io = &io;
    struct mpq_queue *queue = open_queue(&args);
    items_event = &queue->control->items_event;
    struct mpq_consumer *consumer = open_consumer(queue);
    for (uint32_t round = 0; round < ROUNDS; round++) {
        alarm(120);
        const struct mpq_item item = reserve_ok(consumer);
        CHECK(memcmp(item.body, &round, sizeof round) == 0);
        ack_ok(consumer, &item);
        CHECK(write(answers[1], ".", 1) == 1);
    }
    CHECK(waitpid(child, &status, 0) == child && status == 0);
    CHECK(sleeps > 0);
    close_consumer(consumer);
    close_queue(queue);
    fixture_remove(&fixture);
}

int main(void)
{
    RUN(test_no_wakeup_is_lost);
    return 0;
}
