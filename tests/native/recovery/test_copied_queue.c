/* test_copied_queue.c - A copied queue must not reuse item ids, even if it has the original's
 * inode number. */
#include "shm/handle.h"

#include "fixture.h"

static uint64_t changed;

static uint64_t fake_ctime(mpq_io *io, int fd)
{
    (void)io;
    (void)fd;
    return changed;
}

static uint64_t epoch_with_ctime(const struct fixture *fixture, uint64_t at)
{
    struct mpq_io io = mpq_io_system;
    io.ctime_ns = fake_ctime;
    changed = at;
    struct mpq_open_args args = fixture_args(fixture, MPQ_DURABILITY_NONE);
    args.io = &io;
    struct mpq_queue *queue = open_queue(&args);
    const uint64_t epoch = queue->control->epoch;
    close_queue(queue);
    return epoch;
}

static void another_ctime_begins_an_epoch(void)
{
    struct fixture fixture;
    fixture_make(&fixture);
    const uint64_t first = epoch_with_ctime(&fixture, 1000);
    CHECK_EQ(epoch_with_ctime(&fixture, 1000), first);
    CHECK_EQ(epoch_with_ctime(&fixture, 0), first); /* Some sandboxes do not report a ctime. */
    CHECK_EQ(epoch_with_ctime(&fixture, 1000), first);
    CHECK(epoch_with_ctime(&fixture, 1001) > first);
    fixture_remove(&fixture);
}

int main(void)
{
    RUN(another_ctime_begins_an_epoch);
    return 0;
}
