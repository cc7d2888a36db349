/* test_interrupted.c - Check that an interrupted recovery or repair hides no discarded item. */
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <sys/wait.h>

#include "shm/control.h"
#include "shm/handle.h"
#include "log/segment.h"

#include "fixture.h"

static struct fixture fixture;
static struct mpq_error error;
static struct mpq_io table;
static int calls_left, boot;
static bool disk_is_full;

static void count_call(void)
{
    if (--calls_left == 0)
        raise(SIGKILL);
}

static ssize_t counted_pwrite(mpq_io *io, int fd, const void *data, size_t bytes, uint64_t offset)
{
    count_call();
    return mpq_io_system.pwrite(io, fd, data, bytes, offset);
}

static int counted_mkdir(mpq_io *io, int dirfd, const char *name, mode_t mode)
{
    count_call();
    return mpq_io_system.mkdir(io, dirfd, name, mode);
}

static int counted_rename(mpq_io *io, int dirfd, const char *from, const char *to)
{
    count_call();
    if (!disk_is_full)
        return mpq_io_system.rename(io, dirfd, from, to);
    disk_is_full = false;
    errno = ENOSPC;
    return -1;
}

static int simulated_boot_id(mpq_io *io, char out[40])
{
    (void)io;
    memset(out, 0, 40);
    snprintf(out, 40, "boot %d", boot);
    return 0;
}

static uint64_t changed_ctime(mpq_io *io, int fd)
{
    return mpq_io_system.ctime_ns(io, fd) + 1;
}

static struct mpq_queue *open_with(uint32_t durability)
{
    struct mpq_open_args args = fixture_args(&fixture, durability);
    args.io = &table;
    return open_queue(&args);
}

/* Runs `action` in a process that is killed at the given call. Returns whether it was killed. */
static bool is_killed(void (*action)(void), int call)
{
    const pid_t child = fork();
    CHECK(child >= 0);
    if (child == 0) {
        calls_left = call;
        action();
        _exit(0);
    }
    int status;
    CHECK(waitpid(child, &status, 0) == child);
    CHECK(status == 0 || (WIFSIGNALED(status) && WTERMSIG(status) == SIGKILL));
    return status != 0;
}

/* Puts a corrupt item and an intact one, and dies without flushing them. */
static void put_and_die(void)
{
    struct mpq_queue *queue = open_with(MPQ_DURABILITY_NONE);
    put_ok(queue, "victim", 6);
    put_ok(queue, "intact", 6);
    const uint64_t tail = mpq_tail_position(queue->control);
    mpq_mutex_lock(&queue->mutex);
    struct mpq_segment *segment = mpq_segment_map(queue, MPQ_POSITION_GEN(tail), &error);
    *(char *)memmem(segment->base, MPQ_POSITION_OFF(tail), "victim", 6) ^= 1;
    raise(SIGKILL);
}

static void recover(void)
{
    close_queue(open_with(MPQ_DURABILITY_NONE));
}

static void repair(void)
{
    struct mpq_repair_report report;
    CHECK_STATUS(mpq_repair_queue(fixture.path, &table, false, &FOREVER, &report, &error), MPQ_OK,
                 error);
}

static bool has_quarantined(void)
{
    char path[128];
    snprintf(path, sizeof path, "%s/corrupt", fixture.path);
    return rmdir(path) != 0 && errno == ENOTEMPTY;
}

/* Consumes the queue, and checks that one item is delivered and the others are counted once. */
static void check_outcome(uint64_t torn, uint64_t lost, bool quarantined)
{
    struct mpq_queue *queue = open_with(MPQ_DURABILITY_NONE);
    struct mpq_consumer *consumer = open_consumer(queue);
    CHECK_STATUS(mpq_seal(queue, false, &FOREVER, &error), MPQ_OK, error);
    struct mpq_item item;
    for (mpq_status status; (status = reserve(consumer, &item, &error)) != MPQ_SEALED;) {
        CHECK(status == MPQ_OK || status == MPQ_CORRUPT);
        if (status == MPQ_OK)
            ack_ok(consumer, &item);
    }
    struct mpq_stats stats;
    mpq_stats_get(queue, &stats);
    CHECK_EQ(stats.acked_items, 1);
    CHECK_EQ(stats.depth, 0);
    CHECK_EQ(stats.torn_items, torn);
    CHECK_EQ(stats.lost_items, lost);
    close_consumer(consumer);
    close_queue(queue);
    CHECK(!quarantined || has_quarantined());
    fixture_remove(&fixture);
}

static void test_a_killed_recovery_counts_its_torn_items(void)
{
    for (int call = 1, killed = 1; killed; call++) {
        fixture_make(&fixture);
        CHECK(is_killed(put_and_die, 0));
        boot++;
        killed = is_killed(recover, call);
        check_outcome(1, 0, true);
    }
}

static void test_a_killed_recovery_finds_no_torn_items_without_a_reboot(void)
{
    table.ctime_ns = mpq_io_system.ctime_ns;
    for (int call = 1, killed = 1; killed; call++) {
        fixture_make(&fixture);
        CHECK(is_killed(put_and_die, 0));
        table.ctime_ns = changed_ctime; /* This forces a rebuild, as restoring the files would. */
        killed = is_killed(recover, call);
        check_outcome(0, 1, true);
        table.ctime_ns = mpq_io_system.ctime_ns;
    }
    table.ctime_ns = nullptr;
}

static void check_killed_repairs(bool reboot)
{
    for (int call = 1, killed = 1; killed; call++) {
        fixture_make(&fixture);
        CHECK(is_killed(put_and_die, 0));
        killed = is_killed(repair, call);
        /* By the time it quarantines the item, the repair must also be able to survive a reboot. */
        boot += reboot && has_quarantined();
        check_outcome(0, 1, true);
    }
}

static void test_a_killed_repair_counts_its_lost_items(void)
{
    check_killed_repairs(false);
    check_killed_repairs(true);
}

static void remove_file(const char *name)
{
    char path[256];
    snprintf(path, sizeof path, "%s/%s", fixture.path, name);
    CHECK(unlink(path) == 0);
}

/* Creates a queue with one item in its first segment and two in its second, and reboots. Stores the
 * path of the second segment in `path`. */
static void fill_two_segments(char path[256])
{
    static const char body[40000]; /* A segment has room for only one such item. */
    fixture_make(&fixture);
    struct mpq_queue *queue = open_with(MPQ_DURABILITY_GROUP);
    put_ok(queue, body, sizeof body);
    put_ok(queue, body, sizeof body);
    char name[MPQ_NAME_MAX];
    mpq_segment_name(MPQ_POSITION_GEN(mpq_tail_position(queue->control)), name);
    put_ok(queue, "small", 5);
    close_queue(queue);
    snprintf(path, 256, "%s/%s", fixture.path, name);
    boot++;
}

static void check_missing_segment(const char *also_missing, uint64_t lost)
{
    for (int call = 1, killed = 1; killed; call++) {
        char path[256];
        fill_two_segments(path);
        CHECK(unlink(path) == 0);
        if (also_missing != nullptr)
            remove_file(also_missing);
        killed = is_killed(recover, call);
        check_outcome(0, lost, false);
    }
}

static void test_a_killed_recovery_counts_the_items_of_a_missing_segment(void)
{
    check_missing_segment(nullptr, 2);
    check_missing_segment("cursor", 2);
    check_missing_segment("control", 1); /* No other file records the number of items. */
}

static void test_a_repaired_truncation_is_not_counted_again(void)
{
    char path[256];
    fill_two_segments(path);
    /* Corrupt the segment's first item, and cut off its second one. */
    const int fd = open(path, O_WRONLY);
    CHECK(pwrite(fd, "x", 1, MPQ_SEGMENT_FIRST + 100) == 1);
    CHECK(ftruncate(fd, MPQ_SEGMENT_FIRST + MPQ_FRAME_EXTENT(0, 40000)) == 0 && close(fd) == 0);
    repair();
    remove_file("control");
    check_outcome(0, 2, true);
}

/* Losing the cursor file resets the lifetime totals. The count that a killed recovery has saved is
 * then too high, because it includes the items that were acked long ago. */
static void test_losing_the_cursor_after_a_killed_recovery_invents_no_losses(void)
{
    static const char body[40000]; /* A segment has room for only one such item. */
    for (int call = 1, killed = 1; killed; call++) {
        fixture_make(&fixture);
        struct mpq_queue *queue = open_with(MPQ_DURABILITY_NONE);
        struct mpq_consumer *consumer = open_consumer(queue);
        for (int i = 0; i < 8; i++) {
            struct mpq_item item;
            put_ok(queue, body, sizeof body);
            CHECK_STATUS(reserve(consumer, &item, &error), MPQ_OK, error);
            ack_ok(consumer, &item);
        }
        close_consumer(consumer);
        close_queue(queue);
        CHECK(is_killed(put_and_die, 0));
        boot++;
        killed = is_killed(recover, call);
        remove_file("cursor");
        remove_file("control");
        struct mpq_repair_report report;
        CHECK_STATUS(mpq_repair_queue(fixture.path, &table, false, &FOREVER, &report, &error),
                     MPQ_OK, error);
        CHECK(report.lost_items <= 1);
        fixture_remove(&fixture);
    }
}

/* Dies with a batch whose first item is unpublished and whose second item is corrupt. */
static void put_batch_and_die(void)
{
    struct mpq_queue *queue = open_with(MPQ_DURABILITY_NONE);
    const struct mpq_item_in items[] = {{.body = "leader", .length = 6},
                                        {.body = "victim", .length = 6}};
    uint64_t seq, ticket;
    put_ok(queue, "intact", 6);
    const uint64_t position = mpq_tail_position(queue->control);
    CHECK_STATUS(mpq_put_batch(queue, items, 2, &FOREVER, &seq, &ticket, &error), MPQ_OK, error);
    mpq_mutex_lock(&queue->mutex);
    struct mpq_segment *segment = mpq_segment_map(queue, MPQ_POSITION_GEN(position), &error);
    segment->base[MPQ_POSITION_OFF(position)] = MPQ_CLAIMED;
    *(char *)memmem(segment->base, segment->bytes, "victim", 6) ^= 1;
    raise(SIGKILL);
}

static void test_a_repair_reports_the_torn_items_that_its_dry_run_does(void)
{
    fixture_make(&fixture);
    CHECK(is_killed(put_batch_and_die, 0));
    boot++;
    for (int dry_run = 1; dry_run >= 0; dry_run--) {
        struct mpq_repair_report report;
        CHECK_STATUS(mpq_repair_queue(fixture.path, &table, dry_run, &FOREVER, &report, &error),
                     MPQ_OK, error);
        CHECK_EQ(report.torn_items, 1);
        CHECK_EQ(report.quarantined, 1);
    }
    check_outcome(1, 0, true);
}

static void test_a_rebuild_that_is_repeated_on_a_full_disk_logs_its_torn_items_once(void)
{
    fixture_make(&fixture);
    CHECK(is_killed(put_and_die, 0));
    disk_is_full = true;
    for (int expected = 1; expected >= 0; expected--) {
        boot++;
        struct mpq_queue *queue = open_with(MPQ_DURABILITY_NONE);
        CHECK_EQ(queue->event_info.torn_items, expected);
        close_queue(queue);
    }
    CHECK(!disk_is_full);
    check_outcome(1, 0, true);
}

int main(void)
{
    table = mpq_io_system;
    table.pwrite = counted_pwrite;
    table.mkdir = counted_mkdir;
    table.rename = counted_rename;
    table.boot_id = simulated_boot_id;
    table.ctime_ns = nullptr; /* Without this, any write to meta would also force a rebuild. */
    RUN(test_a_killed_recovery_counts_its_torn_items);
    RUN(test_a_killed_recovery_finds_no_torn_items_without_a_reboot);
    RUN(test_a_killed_repair_counts_its_lost_items);
    RUN(test_a_killed_recovery_counts_the_items_of_a_missing_segment);
    RUN(test_a_repaired_truncation_is_not_counted_again);
    RUN(test_losing_the_cursor_after_a_killed_recovery_invents_no_losses);
    RUN(test_a_repair_reports_the_torn_items_that_its_dry_run_does);
    RUN(test_a_rebuild_that_is_repeated_on_a_full_disk_logs_its_torn_items_once);
    return 0;
}
