/* test_admin_errors.c - Check that destroy and repair report what they did after a failed call. */
#include <errno.h>

#include "shm/control.h"
#include "shm/handle.h"
#include "log/segment.h"

#include "fixture.h"

static struct fixture fixture;
static struct mpq_error error;
static int calls_left;

static bool fails_with(int code)
{
    if (--calls_left == 0)
        errno = code;
    return calls_left == 0;
}

static int failing_unlink(mpq_io *io, int dirfd, const char *name)
{
    return fails_with(EIO) ? -1 : mpq_io_system.unlink(io, dirfd, name);
}

static int failing_rename(mpq_io *io, int dirfd, const char *from, const char *to)
{
    return fails_with(ENOSPC) ? -1 : mpq_io_system.rename(io, dirfd, from, to);
}

static int failing_mkdir(mpq_io *io, int dirfd, const char *name, mode_t mode)
{
    return fails_with(ENOSPC) ? -1 : mpq_io_system.mkdir(io, dirfd, name, mode);
}

/* Creates a queue with one corrupt item, and repairs it. */
static struct mpq_repair_report corrupt_and_repair(const struct mpq_io *table)
{
    fixture_make(&fixture);
    const struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_GROUP);
    struct mpq_queue *queue = open_queue(&args);
    put_ok(queue, "victim", 6);
    put_ok(queue, "intact", 6);
    const uint64_t tail = mpq_tail_position(queue->control);
    mpq_mutex_lock(&queue->mutex);
    struct mpq_segment *segment = mpq_segment_map(queue, MPQ_POSITION_GEN(tail), &error);
    char *body = memmem(segment->base, MPQ_POSITION_OFF(tail), "victim", 6);
    *body ^= 1;
    mpq_mutex_unlock(&queue->mutex);
    close_queue(queue);
    struct mpq_repair_report report;
    CHECK_STATUS(mpq_repair_queue(fixture.path, table, false, &FOREVER, &report, &error), MPQ_OK,
                 error);
    return report;
}

static void test_a_repeated_rebuild_reports_the_loss_once(void)
{
    struct mpq_io table = mpq_io_system;
    table.rename = failing_rename;
    calls_left = 1;
    const struct mpq_repair_report report = corrupt_and_repair(&table);
    CHECK(calls_left <= 0);
    CHECK_EQ(report.lost_items, 1);
    CHECK_EQ(report.quarantined, 1);
    fixture_remove(&fixture);
}

static void test_unsaved_data_is_not_reported_as_quarantined(void)
{
    struct mpq_io table = mpq_io_system;
    table.mkdir = failing_mkdir;
    calls_left = 1;
    const struct mpq_repair_report report = corrupt_and_repair(&table);
    CHECK_EQ(report.lost_items, 1);
    CHECK_EQ(report.quarantined, 0);
    fixture_remove(&fixture);
}

static void test_a_failed_destroy_is_reported_and_can_be_repeated(void)
{
    char semaphore[48];
    struct mpq_io table = mpq_io_system;
    table.unlink = failing_unlink;
    for (int failing = 1, reached = 1; reached; failing++) {
        corrupt_and_repair(nullptr);
        calls_left = failing;
        mpq_status status = mpq_destroy(fixture.path, &table, nullptr, semaphore, &error);
        reached = calls_left <= 0;
        if (reached) {
            CHECK(status != MPQ_OK && error.os_errno == EIO);
            status = mpq_destroy(fixture.path, nullptr, nullptr, semaphore, &error);
        }
        CHECK_STATUS(status, MPQ_OK, error);
        CHECK(access(fixture.path, F_OK) != 0);
        fixture_remove(&fixture);
    }
}

int main(void)
{
    RUN(test_a_repeated_rebuild_reports_the_loss_once);
    RUN(test_unsaved_data_is_not_reported_as_quarantined);
    RUN(test_a_failed_destroy_is_reported_and_can_be_repeated);
    return 0;
}
