/* test_open_lock.c - Test the waits for file locks that another process is about to release. */
#include <fcntl.h>

#include "shm/handle.h"

#include "fixture.h"

static int remaining_lock = -1;

static void release_during_pause(mpq_io *table, uint64_t ns)
{
    if (remaining_lock >= 0)
        CHECK(close(remaining_lock) == 0);
    remaining_lock = -1;
    mpq_io_system.pause(table, ns);
}

static void open_waits_for_the_exclusive_lock_of_the_previous_opener(void)
{
    struct fixture fixture;
    fixture_make(&fixture);
    struct mpq_io io = mpq_io_system;
    io.pause = release_during_pause;
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    args.io = &io;
    close_queue(open_queue(&args));

    char path[sizeof fixture.path + 8];
    snprintf(path, sizeof path, "%s/meta", fixture.path);
    remaining_lock = open(path, O_RDWR);
    CHECK(io.lock(&io, remaining_lock, F_WRLCK, MPQ_BYTE_MEMBERS, 0) == 0);
    close_queue(open_queue(&args));
    CHECK(remaining_lock == -1);
    fixture_remove(&fixture);
}

static uint64_t stopped_clock(mpq_io *)
{
    return MPQ_MS;
}

static void a_nonblocking_put_waits_briefly_for_the_lock_on_meta(void)
{
    struct fixture fixture;
    fixture_make(&fixture);
    struct mpq_io io = mpq_io_system;
    io.pause = release_during_pause;
    io.monotonic_ns = stopped_clock;
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_GROUP);
    args.io = &io;
    struct mpq_queue *queue = open_queue(&args);

    char path[sizeof fixture.path + 8];
    snprintf(path, sizeof path, "%s/meta", fixture.path);
    remaining_lock = open(path, O_RDWR);
    CHECK(io.lock(&io, remaining_lock, F_WRLCK, MPQ_BYTE_META, 1) == 0);
    const struct mpq_item_in in = {.body = ""};
    const struct mpq_call nonblocking = {};
    struct mpq_error error;
    uint64_t seq, ticket;
    CHECK_STATUS(mpq_put(queue, &in, &nonblocking, &seq, &ticket, &error), MPQ_FLUSH, error);
    CHECK(remaining_lock == -1);
    close_queue(queue);
    fixture_remove(&fixture);
}

int main(void)
{
    RUN(open_waits_for_the_exclusive_lock_of_the_previous_opener);
    RUN(a_nonblocking_put_waits_briefly_for_the_lock_on_meta);
    return 0;
}
