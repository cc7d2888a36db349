/* test_dead_letter.c - Test dead-lettering when system calls fail. The item must stay in the
 * queue until its copy in the dead-letter queue is durable. */
#include <errno.h>
#include <fcntl.h>
#include <unistd.h>

#include "shm/handle.h"
#include "retry/dead_letter.h"

#include "fixture.h"

static struct fixture fixture;
static struct mpq_io table;
static bool msync_fails, mkdir_fails;

static int failing_msync(mpq_io *io, void *address, size_t bytes)
{
    if (!msync_fails)
        return mpq_io_system.msync(io, address, bytes);
    errno = EIO;
    return -1;
}

static int failing_mkdir(mpq_io *io, int dirfd, const char *name, mode_t mode)
{
    if (!mkdir_fails)
        return mpq_io_system.mkdir(io, dirfd, name, mode);
    errno = ENOSPC;
    return -1;
}

static struct mpq_queue *start(uint32_t max_attempts)
{
    fixture_make(&fixture);
    table = mpq_io_system;
    table.msync = failing_msync;
    table.mkdir = failing_mkdir;
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    args.options.max_attempts = max_attempts;
    args.io = &table;
    return open_queue(&args);
}

static uint64_t dead_letter_count(void)
{
    char name[128];
    snprintf(name, sizeof name, "%s/dead", fixture.path);
    struct mpq_open_args args = {.path = name};
    struct mpq_queue *queue = open_queue(&args);
    const uint64_t depth = mpq_depth(queue);
    close_queue(queue);
    return depth;
}

static void test_item_is_acked_only_after_its_dead_letter_is_durable(void)
{
    struct mpq_queue *queue = start(0);
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_error error;
    put_ok(queue, "first", 5);
    put_ok(queue, "item", 4);
    struct mpq_item first = reserve_ok(consumer), item = reserve_ok(consumer);
    mkdir_fails = true;
    CHECK_STATUS(mpq_dead_letter(consumer, item.seq, item.token, "why", 3, &error), MPQ_NO_SPACE,
                 error);
    mkdir_fails = false;
    CHECK(mpq_is_in_flight(consumer, item.seq, item.token));
    CHECK_STATUS(mpq_dead_letter(consumer, first.seq, first.token, "why", 3, &error), MPQ_OK,
                 error);
    CHECK_EQ(dead_letter_count(), 1);
    msync_fails = true;
    CHECK_STATUS(mpq_dead_letter(consumer, item.seq, item.token, "why", 3, &error),
                 MPQ_FLUSH_FAILED, error);
    CHECK(mpq_is_in_flight(consumer, item.seq, item.token));
    CHECK_EQ(mpq_depth(queue), 1);
    msync_fails = false;
    /* Reopening recovers the dead-letter queue, which may keep the copy whose flush failed. */
    const uint64_t left = dead_letter_count();
    CHECK(left == 1 || left == 2);
    CHECK_STATUS(mpq_dead_letter(consumer, item.seq, item.token, "why", 3, &error), MPQ_OK, error);
    CHECK_EQ(mpq_depth(queue), 0);
    CHECK_EQ(dead_letter_count(), left + 1);
    CHECK_STATUS(mpq_dead_letter(consumer, item.seq, item.token, "why", 3, &error), MPQ_STALE,
                 error);
    mpq_segment_release(first.segment);
    mpq_segment_release(item.segment);
    close_consumer(consumer);
    close_queue(queue);
    fixture_remove(&fixture);
}

static void test_failed_dead_lettering_is_retried_without_blocking_other_items(void)
{
    struct mpq_queue *queue = start(1);
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_error error;
    struct mpq_event_info info;
    struct mpq_call nonblocking = {};
    put_ok(queue, "poison", 6);
    put_ok(queue, "good", 4);
    struct mpq_item item = reserve_ok(consumer), next;
    CHECK_STATUS(mpq_nack(consumer, item.seq, item.token, &error), MPQ_OK, error);
    mpq_segment_release(item.segment);
    (void)mpq_events_take(queue, &info);
    mkdir_fails = true;
    CHECK_STATUS(mpq_reserve_try(consumer, &next, &error), MPQ_AGAIN, error);
    (void)!mpq_reserve_wait(consumer, &nonblocking, &error);
    CHECK_EQ(mpq_events_take(queue, &info), MPQ_EVENT_DEAD_LETTER_FAILED);
    CHECK_EQ(info.dead_status, MPQ_NO_SPACE);
    next = reserve_ok(consumer);
    CHECK(next.length == 4);
    ack_ok(consumer, &next);
    CHECK_EQ(mpq_depth(queue), 1);
    mkdir_fails = false;
    CHECK_STATUS(mpq_seal(queue, false, &FOREVER, &error), MPQ_OK, error);
    CHECK_STATUS(reserve(consumer, &next, &error), MPQ_SEALED, error);
    CHECK_EQ(mpq_depth(queue), 0);
    CHECK_EQ(dead_letter_count(), 1);
    CHECK_EQ(mpq_events_take(queue, &info), 0);
    close_consumer(consumer);
    close_queue(queue);
    fixture_remove(&fixture);
}

static void test_discarding_items_keeps_the_order_of_the_remaining_dead_letters(void)
{
    struct mpq_queue *queue = start(1);
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_error error;
    struct mpq_item item;
    for (const char *body = "abcde"; *body != '\0'; body++)
        put_ok(queue, body, 1);
    struct mpq_item items[5];
    for (int i = 0; i < 5; i++)
        items[i] = reserve_ok(consumer);
    for (int i = 0; i < 5; i++) {
        CHECK_STATUS(mpq_nack(consumer, items[i].seq, items[i].token, &error), MPQ_OK, error);
        mpq_segment_release(items[i].segment);
    }
    /* This peek schedules all five moves, but runs only the first. */
    uint32_t found;
    CHECK_STATUS(mpq_peek_many(consumer, &item, 1, &found, &error), MPQ_OK, error);
    uint64_t dropped;
    CHECK_STATUS(mpq_discard_until(consumer, items[2].seq, &dropped, &error), MPQ_OK, error);
    CHECK_EQ(dropped, 1);
    CHECK_STATUS(mpq_checkpoint(consumer, &FOREVER, &error), MPQ_OK, error);
    close_consumer(consumer);
    close_queue(queue);
    char name[128];
    snprintf(name, sizeof name, "%s/dead", fixture.path);
    queue = open_queue(&(struct mpq_open_args){.path = name});
    CHECK_EQ(mpq_depth(queue), 4);
    consumer = open_consumer(queue);
    for (const char *body = "acde"; *body != '\0'; body++) {
        item = reserve_ok(consumer);
        CHECK_EQ(item.body[0], *body);
        ack_ok(consumer, &item);
    }
    close_consumer(consumer);
    close_queue(queue);
    fixture_remove(&fixture);
}

static uint64_t skipped_ns;

static uint64_t skipping_clock(mpq_io *io)
{
    return mpq_io_system.monotonic_ns(io) + __atomic_load_n(&skipped_ns, __ATOMIC_RELAXED);
}

/* Makes each failed attempt to take a file lock last two seconds. */
static int slow_lock(mpq_io *io, int fd, short type, uint64_t offset, uint64_t bytes)
{
    const int result = mpq_io_system.lock(io, fd, type, offset, bytes);
    if (result != 0 && offset == MPQ_BYTE_OPEN)
        __atomic_fetch_add(&skipped_ns, 2000 * MPQ_MS, __ATOMIC_RELAXED);
    return result;
}

static void test_only_one_move_waits_for_a_stopped_holder_of_the_open_lock(void)
{
    struct mpq_queue *queue = start(0);
    table.monotonic_ns = skipping_clock;
    table.lock = slow_lock;
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_error error;
    put_ok(queue, "first", 5);
    put_ok(queue, "item", 4);
    struct mpq_item first = reserve_ok(consumer), item = reserve_ok(consumer);
    CHECK_STATUS(mpq_dead_letter(consumer, first.seq, first.token, "", 0, &error), MPQ_OK, error);
    mpq_dead_letter_close(consumer);
    const int holder = openat(mpq_dir_fd(queue), "dead/meta", O_RDWR);
    CHECK_EQ(table.lock(&table, holder, F_WRLCK, MPQ_BYTE_OPEN, 1), 0);
    const mpq_status status = mpq_dead_letter(consumer, item.seq, item.token, "", 0, &error);
    const uint64_t waited_ns = skipped_ns;
    CHECK(status != MPQ_OK && waited_ns != 0);
    CHECK_STATUS(mpq_dead_letter(consumer, item.seq, item.token, "", 0, &error), status, error);
    CHECK_EQ(skipped_ns, waited_ns);
    close(holder);
    CHECK_STATUS(mpq_dead_letter(consumer, item.seq, item.token, "", 0, &error), MPQ_OK, error);
    mpq_segment_release(first.segment);
    mpq_segment_release(item.segment);
    close_consumer(consumer);
    close_queue(queue);
    fixture_remove(&fixture);
}

int main(void)
{
    RUN(test_item_is_acked_only_after_its_dead_letter_is_durable);
    RUN(test_failed_dead_lettering_is_retried_without_blocking_other_items);
    RUN(test_discarding_items_keeps_the_order_of_the_remaining_dead_letters);
    RUN(test_only_one_move_waits_for_a_stopped_holder_of_the_open_lock);
    return 0;
}
