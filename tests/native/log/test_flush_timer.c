/* test_flush_timer.c - Test the interval timer with a clock that the test advances.
 *
 * A missing flush, or a timer thread that never exits, hangs the test. */
#include <errno.h>

#include "shm/handle.h"

#include "fixture.h"

static const struct mpq_call unbounded = {UINT64_MAX, nullptr, nullptr};
static struct mpq_io table;
static struct fixture fixture;
static _Atomic uint64_t now_ns = 1;
static _Atomic int spawn_errno, msync_errno, stat_failures, threads;

static uint64_t fake_clock(mpq_io *io)
{
    (void)io;
    return now_ns;
}

static int faulty_spawn(mpq_io *io, pthread_t *thread, void *(*run)(void *), void *arg)
{
    threads++;
    return spawn_errno != 0 ? spawn_errno : mpq_io_system.spawn(io, thread, run, arg);
}

static int faulty_msync(mpq_io *io, void *address, size_t bytes)
{
    errno = msync_errno;
    return errno != 0 ? -1 : mpq_io_system.msync(io, address, bytes);
}

static int faulty_stat(mpq_io *io, int dirfd, const char *name, struct stat *out)
{
    if (stat_failures == 0)
        return mpq_io_system.stat(io, dirfd, name, out);
    stat_failures--;
    errno = ENOMEM;
    return -1;
}

static struct mpq_queue *open_and_put(void)
{
    fixture_make(&fixture);
    table = mpq_io_system;
    table.monotonic_ns = fake_clock;
    table.spawn = faulty_spawn;
    table.msync = faulty_msync;
    table.stat = faulty_stat;
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_INTERVAL);
    args.options.interval_ns = MPQ_MS;
    args.io = &table;
    threads = 0;
    struct mpq_queue *queue = open_queue(&args);
    CHECK(threads == 0);
    put_ok(queue, "item", 4);
    return queue;
}

static void expire_timer(struct mpq_queue *queue)
{
    now_ns += MPQ_MS;
    for (bool running = true; running; table.pause(&table, MPQ_MS)) {
        mpq_mutex_lock(&queue->mutex);
        running = queue->fork->timer.running;
        mpq_mutex_unlock(&queue->mutex);
    }
}

static void expect_durable_and_close(struct mpq_queue *queue, uint64_t items)
{
    CHECK_EQ(mpq_load(queue->control->durable_items), items);
    close_queue(queue);
    fixture_remove(&fixture);
}

static void timer_flushes_at_the_deadline_and_restarts(void)
{
    struct mpq_queue *queue = open_and_put();
    CHECK_EQ(mpq_load(queue->control->durable_items), 0);
    expire_timer(queue);
    put_ok(queue, "item", 4);
    put_ok(queue, "item", 4);
    CHECK_EQ(mpq_load(queue->control->durable_items), 1);
    expire_timer(queue);
    CHECK(threads == 2);
    expect_durable_and_close(queue, 3);
}

static void put_flushes_if_no_thread_can_start(void)
{
    spawn_errno = EAGAIN;
    expect_durable_and_close(open_and_put(), 1);
    spawn_errno = 0;
}

static void timer_retries_after_a_transient_error(void)
{
    struct mpq_queue *queue = open_and_put();
    stat_failures = 1;
    expire_timer(queue);
    CHECK(stat_failures == 0);
    expect_durable_and_close(queue, 1);
}

static void put_flushes_once_the_process_is_exiting(void)
{
    struct mpq_queue *queue = open_and_put();
    CHECK(mpq_flush_at_exit(queue, nullptr) == MPQ_OK);
    put_ok(queue, "item", 4);
    expect_durable_and_close(queue, 2);
}

static void close_reports_a_failed_timer_flush(void)
{
    struct mpq_error error;
    struct mpq_queue *queue = open_and_put();
    msync_errno = EIO;
    expire_timer(queue);
    msync_errno = 0;
    CHECK(mpq_close(queue, &unbounded, &error) == MPQ_POISONED);
    CHECK(error.os_errno == EIO);
    mpq_free(queue);
    fixture_remove(&fixture);
}

static void close_reports_puts_that_another_handle_failed_to_flush(void)
{
    for (uint32_t policy = MPQ_DURABILITY_NONE; policy <= MPQ_DURABILITY_INTERVAL; policy++) {
        struct mpq_queue *flushed = open_and_put();
        /* Wait until the timer thread has exited. Otherwise it could notice the new policy and
         * flush the puts below. */
        expire_timer(flushed);
        const struct mpq_options options = {.durability = policy};
        CHECK(mpq_options_set(flushed, MPQ_GIVEN_DURABILITY, &options, &unbounded, nullptr) ==
              MPQ_OK);
        const struct mpq_open_args args = {.path = flushed->path, .io = &table};
        struct mpq_queue *unflushed = open_queue(&args), *failed = open_queue(&args);
        put_ok(unflushed, "item", 4);
        put_ok(failed, "item", 4);
        msync_errno = EIO;
        CHECK(mpq_flush(failed, &unbounded, nullptr) == MPQ_FLUSH_FAILED);
        msync_errno = 0;
        expire_timer(unflushed);
        CHECK(mpq_close(unflushed, &unbounded, nullptr) == MPQ_POISONED);
        mpq_free(unflushed);
        close_queue(failed); /* This handle has already reported the failure. */
        close_queue(flushed);
        fixture_remove(&fixture);
    }
}

static void close_reports_a_removal_that_only_the_timer_noticed(void)
{
    struct mpq_queue *queue = open_and_put();
    CHECK(table.unlink(&table, mpq_dir_fd(queue), "segment-000000000001") == 0);
    expire_timer(queue);
    CHECK(mpq_close(queue, &unbounded, nullptr) == MPQ_REMOVED);
    mpq_free(queue);
    fixture_remove(&fixture);
}

int main(void)
{
    RUN(timer_flushes_at_the_deadline_and_restarts);
    RUN(put_flushes_if_no_thread_can_start);
    RUN(timer_retries_after_a_transient_error);
    RUN(put_flushes_once_the_process_is_exiting);
    RUN(close_reports_a_failed_timer_flush);
    RUN(close_reports_puts_that_another_handle_failed_to_flush);
    RUN(close_reports_a_removal_that_only_the_timer_noticed);
    return 0;
}
