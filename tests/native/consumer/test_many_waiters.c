/* test_many_waiters.c - Test that waking one waiter at a time loses no wake-up and saves work.
 *
 * The periodic timeout of the waits is extended to an hour, so a lost wake-up stalls the test until
 * SIGALRM ends it. */
#include <errno.h>
#include <poll.h>
#include <pthread.h>

#include "shm/handle.h"

#include "fixture.h"

#define THREADS 8u
#define ROUNDS 200u

static struct fixture fixture;
static struct mpq_io io;
static struct mpq_queue *queue;
static struct mpq_consumer *consumer;
static pthread_t threads[THREADS];
static pthread_barrier_t barrier;
static _Atomic unsigned woken_together, timed_out;

static bool is_shared_word(_Atomic uint32_t *word)
{
    return queue != nullptr &&
           (word == &queue->control->items_event || word == &queue->control->space_event);
}

static int wait_without_polling(mpq_io *table, _Atomic uint32_t *word, uint32_t value, uint64_t ns)
{
    /* Periodic waits last whole milliseconds, and a wait for a delay is shorter than one. */
    const bool periodic = is_shared_word(word) && ns % MPQ_MS == 0;
    const int result =
        mpq_io_system.futex_wait(table, word, value, periodic ? 3600000 * MPQ_MS : ns);
    timed_out += is_shared_word(word) && result != 0 && errno == ETIMEDOUT;
    return result;
}

static int count_woken(mpq_io *table, _Atomic uint32_t *word, int count)
{
    const int woken = mpq_io_system.futex_wake(table, word, count);
    woken_together += is_shared_word(word) && woken > 2;
    return woken;
}

static void start(uint64_t capacity, void *(*run)(void *))
{
    alarm(120);
    fixture_make(&fixture);
    io = mpq_io_system;
    io.futex_wait = wait_without_polling;
    io.futex_wake = count_woken;
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    args.options.segment_size = 1 << 20;
    args.options.capacity = capacity;
    args.io = &io;
    queue = open_queue(&args);
    consumer = open_consumer(queue);
    woken_together = timed_out = 0;
    CHECK(pthread_barrier_init(&barrier, nullptr, THREADS + 1) == 0);
    for (unsigned i = 0; i < THREADS; i++)
        CHECK(pthread_create(&threads[i], nullptr, run, nullptr) == 0);
}

static void end(void)
{
    for (unsigned i = 0; i < THREADS; i++)
        CHECK(pthread_join(threads[i], nullptr) == 0);
    /* A race between waiters can occasionally wake them all. */
    CHECK(woken_together < ROUNDS / 2);
    close_consumer(consumer);
    struct mpq_queue *closing = queue;
    queue = nullptr;
    close_queue(closing);
    CHECK(pthread_barrier_destroy(&barrier) == 0);
    fixture_remove(&fixture);
}

/* Waits until at least one thread is about to sleep. */
static void let_them_fall_asleep(const _Atomic uint32_t *flag)
{
    while (atomic_load(flag) == 0)
        mpq_io_system.pause(&mpq_io_system, 1000);
    mpq_io_system.pause(&mpq_io_system, 200000); /* This only makes the case more likely. */
}

static void put_empty(uint32_t count)
{
    struct mpq_error error;
    const struct mpq_call call = FOREVER;
    const struct mpq_item_in items[THREADS] = {{.body = ""}};
    uint64_t seq, ticket;
    const mpq_status status = mpq_put_batch(queue, items, count, &call, &seq, &ticket, &error);
    CHECK(status == MPQ_OK || status == MPQ_FLUSH);
}

static void *reserve_one_per_round(void *unused)
{
    for (unsigned round = 0; round < ROUNDS; round++) {
        const struct mpq_item item = reserve_ok(consumer);
        ack_ok(consumer, &item);
        pthread_barrier_wait(&barrier);
    }
    return unused;
}

static void one_batch_reaches_every_waiting_thread(void)
{
    start(0, reserve_one_per_round);
    for (unsigned round = 0; round < ROUNDS; round++) {
        let_them_fall_asleep(&queue->control->items_waiting);
        put_empty(THREADS);
        pthread_barrier_wait(&barrier);
    }
    end();
}

static void *reserve_after_the_barrier(void *unused)
{
    for (unsigned round = 0; round < ROUNDS; round++) {
        pthread_barrier_wait(&barrier);
        const struct mpq_item item = reserve_ok(consumer);
        ack_ok(consumer, &item);
        pthread_barrier_wait(&barrier);
    }
    return unused;
}

static void each_retry_wakes_one_thread_when_it_is_due(void)
{
    start(0, reserve_after_the_barrier);
    for (unsigned round = 0; round < ROUNDS; round++) {
        struct mpq_error error;
        struct mpq_item items[THREADS];
        put_empty(THREADS);
        for (unsigned i = 0; i < THREADS; i++)
            mpq_segment_release((items[i] = reserve_ok(consumer)).segment);
        pthread_barrier_wait(&barrier);
        let_them_fall_asleep(&queue->control->items_waiting);
        for (unsigned i = 0; i < THREADS; i++) {
            const uint64_t ns = (round % 2 ? i + 1 : THREADS - i) * MPQ_MS / (THREADS + 1);
            CHECK_STATUS(mpq_nack_delayed(consumer, items[i].seq, items[i].token, true, ns, &error),
                         MPQ_OK, error);
        }
        pthread_barrier_wait(&barrier);
    }
    CHECK(timed_out < 2 * THREADS * ROUNDS);
    end();
}

static void *peek_one_per_round(void *unused)
{
    const struct mpq_call call = FOREVER;
    for (unsigned round = 0; round < ROUNDS; round++) {
        struct mpq_error error;
        struct mpq_item item;
        pthread_barrier_wait(&barrier);
        while (mpq_consumer_peek(consumer, &item, &error) != MPQ_OK)
            CHECK_STATUS(mpq_reserve_wait(consumer, &call, &error), MPQ_OK, error);
        mpq_segment_release(item.segment);
        pthread_barrier_wait(&barrier);
    }
    return unused;
}

static void one_item_reaches_every_peeking_thread_and_the_descriptor(void)
{
    struct mpq_error error;
    struct pollfd ready = {.events = POLLIN};
    start(0, peek_one_per_round);
    CHECK_STATUS(mpq_consumer_fd(consumer, &ready.fd, &error), MPQ_OK, error);
    for (unsigned round = 0; round < ROUNDS; round++) {
        pthread_barrier_wait(&barrier);
        let_them_fall_asleep(&queue->control->items_waiting);
        put_empty(1);
        pthread_barrier_wait(&barrier);
        CHECK(poll(&ready, 1, -1) == 1);
        const struct mpq_item item = reserve_ok(consumer);
        ack_ok(consumer, &item);
    }
    end();
}

static void *put_one_per_round(void *unused)
{
    for (unsigned round = 0; round < ROUNDS; round++) {
        pthread_barrier_wait(&barrier);
        put_empty(1);
        pthread_barrier_wait(&barrier);
    }
    return unused;
}

static void one_commit_of_acks_reaches_every_blocked_producer(void)
{
    start(THREADS, put_one_per_round);
    put_empty(THREADS);
    for (unsigned round = 0; round < ROUNDS; round++) {
        struct mpq_error error;
        uint64_t seqs[THREADS], tokens[THREADS];
        for (unsigned i = 0; i < THREADS; i++) {
            const struct mpq_item item = reserve_ok(consumer);
            mpq_segment_release(item.segment);
            seqs[i] = item.seq;
            tokens[i] = item.token;
        }
        pthread_barrier_wait(&barrier);
        let_them_fall_asleep(&queue->control->space_waiting);
        CHECK_STATUS(mpq_ack_many(consumer, seqs, tokens, THREADS, nullptr, &error), MPQ_OK, error);
        pthread_barrier_wait(&barrier);
    }
    end();
}

int main(void)
{
    RUN(one_batch_reaches_every_waiting_thread);
    RUN(each_retry_wakes_one_thread_when_it_is_due);
    RUN(one_item_reaches_every_peeking_thread_and_the_descriptor);
    RUN(one_commit_of_acks_reaches_every_blocked_producer);
    return 0;
}
