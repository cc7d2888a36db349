/* test_open_lock.c - Test opening a queue while a killed opener still holds one of its locks. */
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

int main(void)
{
    RUN(open_waits_for_the_exclusive_lock_of_the_previous_opener);
    return 0;
}
