/* test_missing_segments.c - Check how the consumer skips consecutive missing segment files. */
#include <errno.h>

#include "base/io.h"

#include "fixture.h"

#define MISSING 60u

static struct fixture fixture;
static struct mpq_io table;
static unsigned failed_opens;
static int fail_in; /* If this is n > 0, the nth open from now fails with EMFILE. */

static int counted_open(mpq_io *io, int dirfd, const char *name, int flags, mode_t mode)
{
    if (fail_in > 0 && --fail_in == 0) {
        errno = EMFILE;
        return -1;
    }
    const int fd = mpq_io_system.open(io, dirfd, name, flags, mode);
    failed_opens += fd < 0;
    return fd;
}

/* Returns a queue with one item in each segment. The first and the last two files exist, and the
 * `missing` files between them do not. */
static struct mpq_queue *open_with_gap(unsigned missing)
{
    static const char body[40000];
    fixture_make(&fixture);
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    args.options.max_segments = 2 * MISSING;
    args.io = &table;
    struct mpq_queue *queue = open_queue(&args);
    for (unsigned i = 0; i < missing + 3; i++)
        put_ok(queue, body, sizeof body);
    close_queue(queue);
    for (unsigned i = 0; i < missing; i++) {
        char path[128];
        snprintf(path, sizeof path, "%s/segment-%012u", fixture.path, i + 2);
        CHECK(unlink(path) == 0);
    }
    return open_queue(&args);
}

/* Reads past the gap, and checks that exactly its items are lost. */
static void skip_gap(unsigned missing, int failing_open)
{
    struct mpq_queue *queue = open_with_gap(missing);
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_item item = reserve_ok(consumer);
    struct mpq_error error;
    ack_ok(consumer, &item);
    failed_opens = 0;
    fail_in = failing_open;
    for (int failures = 0; reserve(consumer, &item, &error) != MPQ_OK; failures++)
        CHECK(failures < 2);
    fail_in = 0;
    CHECK(item.seq == missing + 2);
    ack_ok(consumer, &item);
    struct mpq_stats stats;
    mpq_stats_get(queue, &stats);
    CHECK(stats.lost_items == missing && stats.depth == 1);
    CHECK(stats.lost_segments == missing || failing_open != 0);
    close_consumer(consumer);
    close_queue(queue);
    fixture_remove(&fixture);
}

static void test_the_work_is_linear_in_the_number_of_missing_files(void)
{
    skip_gap(MISSING, 0);
    CHECK(failed_opens <= 10 * MISSING);
}

static void test_a_file_that_fails_to_open_once_is_not_skipped(void)
{
    for (int failing_open = 1; failing_open <= 6; failing_open++)
        skip_gap(2, failing_open);
}

int main(void)
{
    table = mpq_io_system;
    table.open = counted_open;
    RUN(test_the_work_is_linear_in_the_number_of_missing_files);
    RUN(test_a_file_that_fails_to_open_once_is_not_skipped);
    return 0;
}
