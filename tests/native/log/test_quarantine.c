/* test_quarantine.c - Check that a segment which was moved to corrupt/ stays there. */
#include <fcntl.h>
#include <glob.h>

#include "log/quarantine.h"
#include "log/segment.h"

#include "fixture.h"

static struct fixture fixture;
static size_t durable_segments;

static size_t count_saved(const char *names)
{
    char pattern[160];
    glob_t files = {};
    snprintf(pattern, sizeof pattern, "%s/corrupt/%s", fixture.path, names);
    (void)glob(pattern, 0, nullptr, &files);
    const size_t count = files.gl_pathc;
    globfree(&files);
    return count;
}

static int tracked_sync(mpq_io *io, int fd)
{
    (void)io;
    if (faccessat(fd, "../corrupt", F_OK, 0) == 0) /* `fd` is corrupt/. */
        durable_segments = count_saved("*-segment-????????????");
    return 0;
}

static void test_a_whole_segment_is_durable_and_never_evicted(void)
{
    fixture_make(&fixture);
    struct mpq_io table = mpq_io_system;
    table.sync = table.datasync = tracked_sync;
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    args.io = &table;
    struct mpq_queue *queue = open_queue(&args);
    put_ok(queue, "item", 4);
    char path[128];
    snprintf(path, sizeof path, "%s/segment-000000000009", fixture.path);
    const int fd = creat(path, 0600);
    CHECK(ftruncate(fd, 64 << 20) == 0 && close(fd) == 0);

    CHECK(mpq_segment_quarantine(queue, 9));
    CHECK_EQ(durable_segments, 1);
    struct mpq_segment *segment = mpq_segment_acquire(queue, 1, nullptr);
    for (uint64_t offset = 0; offset < 65; offset++)
        CHECK(mpq_quarantine(queue, segment, offset, offset + 1));
    CHECK_EQ(durable_segments, 1);
    CHECK_EQ(count_saved("*-offset-*"), 64);

    mpq_segment_release(segment);
    close_queue(queue);
    fixture_remove(&fixture);
}

int main(void)
{
    RUN(test_a_whole_segment_is_durable_and_never_evicted);
    return 0;
}
