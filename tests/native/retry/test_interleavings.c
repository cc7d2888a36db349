/* test_interleavings.c - Change the consumer's state while a call has released consumer->mutex.
 * Hooks in the I/O table do the work of a second thread, so every interleaving is deterministic. */
#include <errno.h>

#include "shm/wait.h"
#include "ack/inflight.h"
#include "retry/dead_letter.h"

#include "fixture.h"

static struct fixture fixture;
static struct mpq_io table;
static struct mpq_queue *queue;
static struct mpq_consumer *consumer;
static struct mpq_error error;
static const struct mpq_call nonblocking;
static uint64_t now_ns;

static uint64_t stopped_clock(mpq_io *io)
{
    (void)io;
    return now_ns;
}

static int no_threads(mpq_io *io, pthread_t *thread, void *(*run)(void *), void *argument)
{
    (void)io, (void)thread, (void)run, (void)argument;
    return EAGAIN;
}

static void start(uint32_t max_attempts)
{
    fixture_make(&fixture);
    table = mpq_io_system;
    table.spawn = no_threads;
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    args.options.max_attempts = max_attempts;
    args.io = &table;
    queue = open_queue(&args);
    consumer = open_consumer(queue);
}

static void stop(void)
{
    close_consumer(consumer);
    close_queue(queue);
    fixture_remove(&fixture);
}

static struct mpq_item deliver(void)
{
    put_ok(queue, "item", 4);
    struct mpq_item item = reserve_ok(consumer);
    mpq_segment_release(item.segment);
    return item;
}

/* Fails the item's last attempt, which schedules its move to the dead-letter queue. */
static void exhaust(struct mpq_item item)
{
    CHECK_STATUS(mpq_nack(consumer, item.seq, item.token, &error), MPQ_OK, error);
    CHECK_STATUS(mpq_reserve_try(consumer, &item, &error), MPQ_AGAIN, error);
}

#define ITEMS 140 /* The list of scheduled moves grows twice. */
static struct mpq_item items[ITEMS];
static unsigned exhausted;

static int schedule_and_fail(mpq_io *io, int dirfd, const char *name, mode_t mode)
{
    (void)io, (void)dirfd, (void)name, (void)mode;
    struct mpq_item *item = &items[exhausted++];
    CHECK_STATUS(mpq_nack(consumer, item->seq, item->token, &error), MPQ_OK, error);
    /* This is the first step of mpq_dead_letter_if_exhausted(), which then waits for the move. */
    mpq_mutex_lock(&consumer->mutex);
    CHECK(mpq_dead_letter_schedule(consumer, mpq_entry_of(consumer, item->seq)));
    mpq_mutex_unlock(&consumer->mutex);
    errno = EACCES;
    return -1;
}

static void test_moves_can_be_scheduled_during_a_move_that_fails(void)
{
    start(1);
    for (unsigned i = 0; i < ITEMS; i++)
        items[i] = deliver();
    exhaust(items[exhausted++]);
    table.mkdir = schedule_and_fail;
    table.monotonic_ns = stopped_clock;
    for (now_ns = mpq_monotonic_ns(); exhausted < ITEMS; now_ns += 2000 * MPQ_MS)
        CHECK(!mpq_dead_letter_run(consumer));
    table.mkdir = mpq_io_system.mkdir;
    for (unsigned i = 0; i < ITEMS; i++)
        CHECK(mpq_dead_letter_run(consumer));
    CHECK_EQ(mpq_load(queue->control->dead_items), ITEMS);
    CHECK_EQ(mpq_depth(queue), 0);
    stop();
}

static int wait_and_sync(mpq_io *io, int fd)
{
    table.datasync = mpq_io_system.datasync;
    CHECK_STATUS(mpq_reserve_wait(consumer, &nonblocking, &error), MPQ_OK, error);
    return table.datasync(io, fd);
}

/* The ack of such a move would miss the last cursor write, and dead/ would stay open. */
static void test_a_closing_consumer_starts_no_move(void)
{
    start(1);
    exhaust(deliver());
    table.datasync = wait_and_sync;
    CHECK_STATUS(mpq_consumer_close(consumer, &error), MPQ_OK, error);
    CHECK(table.datasync != wait_and_sync);
    CHECK_EQ(mpq_depth(queue), 1);
    stop();
}

/* Waking is a nack's last step under the mutex, so this acts like a close right after it. */
static int close_on_wake(mpq_io *io, _Atomic uint32_t *word, int count)
{
    (void)io, (void)word, (void)count;
    table.futex_wake = mpq_io_system.futex_wake;
    mpq_mutex_unlock(&consumer->mutex);
    CHECK_STATUS(mpq_close(queue, &FOREVER, &error), MPQ_OK, error);
    mpq_mutex_lock(&consumer->mutex);
    return 0;
}

static void test_the_handle_can_close_during_a_delayed_nack(void)
{
    start(0);
    const struct mpq_item item = deliver();
    (void)mpq_wait_arm(&queue->control->items_event, &queue->control->items_waiting);
    table.futex_wake = close_on_wake;
    CHECK_STATUS(mpq_nack_delayed(consumer, item.seq, item.token, true, MPQ_MS, &error), MPQ_OK,
                 error);
    CHECK(queue->control == nullptr);
    stop();
}

static void test_a_closed_handle_is_not_mistaken_for_a_forked_one(void)
{
    start(0);
    const struct mpq_item item = deliver();
    CHECK_STATUS(mpq_close(queue, &FOREVER, &error), MPQ_OK, error);
    CHECK_STATUS(mpq_ack(consumer, item.seq, item.token, &error), MPQ_CLOSED, error);
    stop();
}

static void test_a_redrive_to_a_closed_handle_fails(void)
{
    start(0);
    const struct mpq_item item = deliver();
    struct mpq_queue *to = open_queue(&(struct mpq_open_args){.path = fixture.path});
    uint32_t moved;
    CHECK_STATUS(mpq_close(to, &FOREVER, &error), MPQ_OK, error);
    CHECK_STATUS(mpq_redrive(consumer, &item.seq, &item.token, 1, to, &FOREVER, &moved, &error),
                 MPQ_CLOSED, error);
    CHECK(moved == 0 && mpq_is_in_flight(consumer, item.seq, item.token));
    mpq_free(to);
    stop();
}

int main(void)
{
    RUN(test_moves_can_be_scheduled_during_a_move_that_fails);
    RUN(test_a_closing_consumer_starts_no_move);
    RUN(test_the_handle_can_close_during_a_delayed_nack);
    RUN(test_a_closed_handle_is_not_mistaken_for_a_forked_one);
    RUN(test_a_redrive_to_a_closed_handle_fails);
    return 0;
}
