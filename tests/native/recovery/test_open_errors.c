/* test_open_errors.c - Check that a system call that fails is not taken for a missing file. */
#include <errno.h>
#include <fcntl.h>

#include "shm/control.h"
#include "shm/dead_process.h"
#include "shm/handle.h"
#include "log/segment.h"

#include "fixture.h"

static struct fixture fixture;
static struct mpq_error error;
static struct mpq_io table;
static struct mpq_open_args args;
static char failing_name[MPQ_NAME_MAX];
static int calls_left;
static const char body[40000]; /* A segment has room for one such item. */

static int failing_open(mpq_io *io, int dirfd, const char *name, int flags, mode_t mode)
{
    if (strcmp(name, failing_name) != 0 || --calls_left != 0)
        return mpq_io_system.open(io, dirfd, name, flags, mode);
    errno = EMFILE;
    return -1;
}

static int failing_stat(mpq_io *io, int dirfd, const char *name, struct stat *out)
{
    if (strcmp(name, failing_name) != 0 || --calls_left != 0)
        return mpq_io_system.stat(io, dirfd, name, out);
    errno = EIO;
    return -1;
}

static int failing_msync(mpq_io *io, void *address, size_t bytes)
{
    (void)io, (void)address, (void)bytes;
    errno = EIO;
    return -1;
}

static int skip_msync(mpq_io *io, void *address, size_t bytes)
{
    (void)io, (void)address, (void)bytes;
    return 0;
}

static int skip_sync(mpq_io *io, int fd)
{
    (void)io, (void)fd;
    return 0;
}

static void start(void)
{
    fixture_make(&fixture);
    table = mpq_io_system;
    table.open = failing_open;
    args = fixture_args(&fixture, MPQ_DURABILITY_GROUP);
    args.io = &table;
    calls_left = 0;
}

static void test_a_rebuild_keeps_a_segment_that_it_cannot_open(void)
{
    start();
    /* The backlog exceeds the table of mappings, so every step opens the first segment again. */
    args.options.max_segments = 2 * MPQ_MAX_MAPPINGS;
    table.msync = skip_msync;
    table.sync = skip_sync;
    struct mpq_queue *queue = open_queue(&args);
    put_ok(queue, body, sizeof body);
    mpq_segment_name(MPQ_POSITION_GEN(mpq_tail_position(queue->control)), failing_name);
    for (unsigned i = 0; i < MPQ_MAX_MAPPINGS; i++)
        put_ok(queue, body, sizeof body);
    for (int failing = 1, reached = 1; reached; failing++) {
        mpq_store(queue->control->fault, 1); /* This makes the next open rebuild. */
        close_queue(queue);
        calls_left = failing;
        const mpq_status status = mpq_open(&args, &FOREVER, &queue, &error);
        reached = calls_left <= 0;
        calls_left = 0;
        if (status != MPQ_OK) {
            CHECK_EQ(error.os_errno, EMFILE);
            queue = open_queue(&args);
        }
        CHECK(faccessat(mpq_dir_fd(queue), failing_name, F_OK, 0) == 0);
        CHECK_EQ(mpq_depth(queue), MPQ_MAX_MAPPINGS + 1);
    }
    close_queue(queue);
    fixture_remove(&fixture);
}

static void test_a_failed_flush_of_a_restored_queue_is_reported(void)
{
    start();
    struct mpq_queue *queue = open_queue(&args);
    put_ok(queue, "item", 4);
    mpq_store(queue->control->files_stamp, 1); /* The files now appear to be copies. */
    close_queue(queue);
    table.msync = failing_msync;
    CHECK_STATUS(mpq_open(&args, &FOREVER, &queue, &error), MPQ_FLUSH_FAILED, error);
    fixture_remove(&fixture);
}

/* Fills the disk when a rebuild saves the deduplication keys, which it does after it has written
 * the new epoch to meta. Segment flushes fail from then on. */
static int open_until_keys_are_saved(mpq_io *io, int dirfd, const char *name, int flags,
                                     mode_t mode)
{
    if (strcmp(name, "keys-new") != 0)
        return mpq_io_system.open(io, dirfd, name, flags, mode);
    table.msync = failing_msync;
    errno = ENOSPC;
    return -1;
}

static void test_a_failed_rebuild_does_not_reuse_the_control_file_of_an_earlier_epoch(void)
{
    start();
    args.options.key_window = 100;
    struct mpq_queue *queue = open_queue(&args);
    put_ok(queue, "item", 4);
    mpq_store(queue->control->poison_errno, EIO);
    close_queue(queue);
    table.open = open_until_keys_are_saved;
    CHECK_STATUS(mpq_open(&args, &FOREVER, &queue, &error), MPQ_FLUSH_FAILED, error);
    CHECK_EQ(error.os_errno, EIO);
    table = mpq_io_system;
    queue = open_queue(&args);
    CHECK_EQ(mpq_depth(queue), 1);
    close_queue(queue);
    fixture_remove(&fixture);
}

static void test_a_parent_directory_that_was_not_synced_is_reported(void)
{
    struct mpq_queue *queue;
    start();
    CHECK(mkdir(fixture.path, 0700) == 0);
    strcpy(failing_name, "..");
    calls_left = 1;
    CHECK_STATUS(mpq_open(&args, &FOREVER, &queue, &error), MPQ_SYSTEM, error);
    close_queue(open_queue(&args));
    fixture_remove(&fixture);
}

/* Runs `scenario` on a queue with one item, once for each open or stat of failing_name. The
 * scenario sets calls_left to `failing` when that call may fail, and closes the queue. */
static void fail_each_call(void (*scenario)(struct mpq_queue *queue, int failing))
{
    int failing = 0;
    do {
        start();
        table.stat = failing_stat;
        table.msync = skip_msync;
        table.sync = table.datasync = skip_sync;
        struct mpq_queue *queue = open_queue(&args);
        put_ok(queue, body, sizeof body);
        scenario(queue, ++failing);
        fixture_remove(&fixture);
    } while (calls_left <= 0);
    CHECK(failing > 1);
}

static void name_tail_segment(struct mpq_queue *queue, char name[MPQ_NAME_MAX])
{
    mpq_segment_name(MPQ_POSITION_GEN(mpq_tail_position(queue->control)), name);
}

static void overwrite(const char *name, off_t offset, const void *data, size_t bytes)
{
    char path[256];
    snprintf(path, sizeof path, "%s/%s", fixture.path, name);
    const int fd = open(path, O_WRONLY);
    CHECK(pwrite(fd, data, bytes, offset) == (ssize_t)bytes && close(fd) == 0);
}

static struct mpq_queue *open_with_retry(int failing)
{
    struct mpq_queue *queue;
    calls_left = failing;
    return mpq_open(&args, &FOREVER, &queue, &error) == MPQ_OK ? queue : open_queue(&args);
}

/* Acks all items and returns their number. */
static uint64_t drain(struct mpq_queue *queue)
{
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_item item;
    uint64_t count = 0;
    for (mpq_status status; (status = mpq_reserve_try(consumer, &item, &error)) != MPQ_EMPTY;)
        if (status == MPQ_AGAIN) {
            status = mpq_reserve_wait(consumer, &(struct mpq_call){}, &error);
        } else if (status == MPQ_OK) {
            CHECK(mpq_depth(queue) != 0);
            ack_ok(consumer, &item);
            count++;
        }
    close_consumer(consumer);
    return count;
}

static void lose_first_segment(struct mpq_queue *queue, int failing, unsigned later)
{
    char first[MPQ_NAME_MAX];
    name_tail_segment(queue, first);
    for (unsigned i = 0; i < later; i++) {
        name_tail_segment(queue, failing_name);
        put_ok(queue, body, sizeof body);
    }
    CHECK(unlinkat(mpq_dir_fd(queue), first, 0) == 0);
    close_queue(queue);
    queue = open_with_retry(failing);
    CHECK_EQ(drain(queue), later);
    close_queue(queue);
}

static void next_segment_after_loss(struct mpq_queue *queue, int failing)
{
    lose_first_segment(queue, failing, 2);
}

static void later_segment_after_loss(struct mpq_queue *queue, int failing)
{
    lose_first_segment(queue, failing, 3);
}

/* Closes the queue and restores an earlier header of its control file. */
static void close_with_control(struct mpq_queue *queue, struct mpq_control *earlier)
{
    close_queue(queue);
    mpq_store(earlier->files_stamp, 0);
    overwrite("control", 0, earlier, sizeof *earlier);
}

static void segment_after_stale_tail(struct mpq_queue *queue, int failing)
{
    struct mpq_control earlier = *queue->control;
    put_ok(queue, body, sizeof body);
    name_tail_segment(queue, failing_name);
    close_with_control(queue, &earlier);
    queue = open_with_retry(failing);
    CHECK_EQ(drain(queue), 2);
    close_queue(queue);
}

static void cursor_after_stale_tail(struct mpq_queue *queue, int failing)
{
    struct mpq_control earlier = *queue->control;
    const uint64_t acked = put_ok(queue, body, sizeof body);
    name_tail_segment(queue, failing_name);
    CHECK_EQ(drain(queue), 2);
    CHECK(unlinkat(mpq_dir_fd(queue), failing_name, 0) == 0);
    close_with_control(queue, &earlier);
    strcpy(failing_name, "cursor");
    queue = open_with_retry(failing);
    CHECK(put_ok(queue, "item", 4) > acked);
    close_queue(queue);
}

static void segment_of_later_epoch(struct mpq_queue *queue, int failing)
{
    static char meta[2 * MPQ_PAGE];
    struct mpq_control earlier = *queue->control;
    CHECK(pread(mpq_meta_fd(queue), meta, sizeof meta, 0) == sizeof meta);
    mpq_store(queue->control->fault, 1);
    close_queue(queue);
    queue = open_queue(&args);
    put_ok(queue, body, sizeof body);
    name_tail_segment(queue, failing_name);
    close_with_control(queue, &earlier);
    overwrite("meta", 0, meta, sizeof meta);
    queue = open_with_retry(failing);
    CHECK_EQ(drain(queue), 1);
    close_queue(queue);
}

/* Starts a new segment and reopens the queue in a new epoch. Stores the name of the previous
 * segment in `previous`, and that of the new one in failing_name. */
static struct mpq_queue *roll_and_rebuild(struct mpq_queue *queue, char *previous)
{
    name_tail_segment(queue, previous);
    put_ok(queue, body, sizeof body);
    name_tail_segment(queue, failing_name);
    mpq_store(queue->control->fault, 1);
    close_queue(queue);
    return open_queue(&args);
}

static void epoch_of_corrupt_segment(struct mpq_queue *queue, int failing)
{
    static const char zeros[MPQ_SEGMENT_FIRST];
    char corrupt[MPQ_NAME_MAX];
    const uint64_t epoch = queue->control->epoch;
    queue = roll_and_rebuild(queue, corrupt);
    overwrite(corrupt, 0, zeros, sizeof zeros);
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_item item;
    calls_left = failing;
    if (reserve(consumer, &item, &error) != MPQ_OK)
        item = reserve_ok(consumer);
    CHECK_EQ(item.seq, 1);
    CHECK_EQ(item.epoch, epoch);
    ack_ok(consumer, &item);
    close_consumer(consumer);
    close_queue(queue);
}

/* A repair records the loss of the first segment in the roll record of the second. That record is
 * corrupt, so the repair must take the epoch from the third segment. */
static void epoch_of_repaired_segment(struct mpq_queue *queue, int failing)
{
    static const char zeros[MPQ_SEGMENT_FIRST];
    char lost[MPQ_NAME_MAX], corrupt[MPQ_NAME_MAX];
    const uint64_t epoch = queue->control->epoch;
    name_tail_segment(queue, lost);
    put_ok(queue, body, sizeof body);
    queue = roll_and_rebuild(queue, corrupt);
    CHECK(unlinkat(mpq_dir_fd(queue), lost, 0) == 0);
    close_queue(queue);
    overwrite(corrupt, 0, zeros, sizeof zeros);
    struct mpq_repair_report report;
    calls_left = failing;
    if (mpq_repair_queue(fixture.path, &table, false, &FOREVER, &report, &error) != MPQ_OK)
        CHECK_STATUS(mpq_repair_queue(fixture.path, &table, false, &FOREVER, &report, &error),
                     MPQ_OK, error);
    failing_name[0] = '\0';
    queue = open_queue(&args);
    struct mpq_consumer *consumer = open_consumer(queue);
    for (uint64_t seq = 2; seq <= 3; seq++) {
        struct mpq_item item = reserve_ok(consumer);
        CHECK_EQ(item.seq, seq);
        CHECK_EQ(item.epoch, epoch);
        ack_ok(consumer, &item);
    }
    close_consumer(consumer);
    struct mpq_stats stats;
    mpq_stats_get(queue, &stats);
    CHECK_EQ(stats.lost_items, 1);
    close_queue(queue);
}

static void segment_of_newer_format(struct mpq_queue *queue, int failing)
{
    const uint32_t version = MPQ_FORMAT_VERSION + 1;
    const off_t offset = offsetof(struct mpq_segment_header, version);
    name_tail_segment(queue, failing_name);
    close_queue(queue);
    overwrite(failing_name, offset, &version, sizeof version);
    overwrite(failing_name, MPQ_SEGMENT_HEADER_B + offset, &version, sizeof version);
    calls_left = failing;
    CHECK(mpq_open(&args, &FOREVER, &queue, &error) != MPQ_OK);
}

static void dead_letters_in_destroy(struct mpq_queue *queue, int failing)
{
    char semaphore[48], path[128];
    strcpy(failing_name, "dead");
    snprintf(path, sizeof path, "%s/dead", fixture.path);
    args.path = path;
    args.nested = true;
    args.parent_fd = mpq_dir_fd(queue);
    close_queue(open_queue(&args));
    close_queue(queue);
    calls_left = failing;
    if (mpq_destroy(fixture.path, &table, nullptr, semaphore, &error) != MPQ_OK)
        CHECK_STATUS(mpq_destroy(fixture.path, &table, nullptr, semaphore, &error), MPQ_OK, error);
    CHECK(access(fixture.path, F_OK) != 0);
}

static void test_a_failed_open_or_stat_does_not_change_the_outcome(void)
{
    fail_each_call(next_segment_after_loss);
    fail_each_call(later_segment_after_loss);
    fail_each_call(segment_after_stale_tail);
    fail_each_call(cursor_after_stale_tail);
    fail_each_call(segment_of_later_epoch);
    fail_each_call(epoch_of_corrupt_segment);
    fail_each_call(epoch_of_repaired_segment);
    fail_each_call(segment_of_newer_format);
    fail_each_call(dead_letters_in_destroy);
}

static void test_a_weak_member_is_alive_if_proc_cannot_be_read(void)
{
    start();
    struct mpq_queue *queue = open_queue(&args), *weak = open_queue(&args);
    mpq_store(weak->member->weak, 1);
    mpq_file_lock_release(weak, &weak->member_lock);
    for (int i = 0; i < 2; i++) {
        snprintf(failing_name, MPQ_NAME_MAX, i ? "/proc/%d/stat" : "/proc/self/ns/pid", getpid());
        calls_left = 1;
        CHECK(!mpq_member_is_dead(queue, weak->incarnation));
    }
    mpq_store(weak->member->pid, INT32_MAX);
    CHECK(mpq_member_is_dead(queue, weak->incarnation));
    close_queue(weak);
    close_queue(queue);
    fixture_remove(&fixture);
}

int main(void)
{
    RUN(test_a_rebuild_keeps_a_segment_that_it_cannot_open);
    RUN(test_a_failed_flush_of_a_restored_queue_is_reported);
    RUN(test_a_failed_rebuild_does_not_reuse_the_control_file_of_an_earlier_epoch);
    RUN(test_a_parent_directory_that_was_not_synced_is_reported);
    RUN(test_a_failed_open_or_stat_does_not_change_the_outcome);
    RUN(test_a_weak_member_is_alive_if_proc_cannot_be_read);
    return 0;
}
