/* test_copy.c - a copy that got the inode number of its original issues no id again. */
#include "fixture.h"
#include "internal.h"

static time_t born;

static int fstat_born(mpq_io *io, int fd, struct stat *out)
{
    const int rc = mpq_io_system.fstat(io, fd, out);
    out->st_ctim = (struct timespec){born, 0};
    return rc;
}

static uint64_t epoch_of_files_born(const struct fixture *fixture, time_t at)
{
    struct mpq_io io = mpq_io_system;
    io.fstat = fstat_born;
    born = at;
    struct mpq_open_args args = fixture_args(fixture, MPQ_DURABILITY_NONE);
    args.io = &io;
    struct mpq_queue *queue = open_queue(&args);
    const uint64_t epoch = queue->control->epoch;
    close_queue(queue);
    return epoch;
}

static void another_birth_begins_an_epoch(void)
{
    struct fixture fixture;
    fixture_make(&fixture);
    const uint64_t first = epoch_of_files_born(&fixture, 1000);
    CHECK_EQ(epoch_of_files_born(&fixture, 1000), first);
    CHECK_EQ(epoch_of_files_born(&fixture, 0), first); /* a sandbox that does not tell */
    CHECK(epoch_of_files_born(&fixture, 1001) > first);
    fixture_remove(&fixture);
}

int main(void)
{
    RUN(another_birth_begins_an_epoch);
    return 0;
}
