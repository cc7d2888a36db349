/* test_failures.c - Check what a failed call reports, and what it leaves behind. */
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <sched.h>

#include "shm/control.h"
#include "shm/handle.h"
#include "shm/member.h"
#include "shm/meta.h"
#include "log/segment.h"
#include "ack/inflight.h"

#include "fixture.h"

static struct fixture fixture;
static struct mpq_error error;
static struct mpq_repair_report report;

static struct mpq_queue *start(void)
{
    fixture_make(&fixture);
    const struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    return open_queue(&args);
}

static void stop(struct mpq_queue *queue)
{
    (void)mpq_close(queue, &FOREVER, nullptr);
    mpq_free(queue);
    fixture_remove(&fixture);
}

/* Puts an item, overwrites its header and returns a descriptor of its segment. */
static int put_corrupt(struct mpq_queue *queue)
{
    char name[MPQ_NAME_MAX], junk[MPQ_FRAME_HEADER];
    put_ok(queue, "item", 4);
    mpq_segment_name(MPQ_POSITION_GEN(mpq_tail_position(queue->control)), name);
    const int fd = openat(mpq_dir_fd(queue), name, O_RDWR);
    memset(junk, 'x', sizeof junk);
    CHECK_EQ(pwrite(fd, junk, sizeof junk, MPQ_SEGMENT_FIRST), sizeof junk);
    return fd;
}

static void test_a_peek_quarantines_nothing(void)
{
    struct mpq_queue *queue = start();
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_item item;
    uint32_t found;
    close(put_corrupt(queue));
    CHECK_STATUS(mpq_consumer_peek(consumer, &item, &error), MPQ_CORRUPT, error);
    CHECK_STATUS(mpq_peek_many(consumer, &item, 1, &found, &error), MPQ_OK, error);
    CHECK_EQ(mpq_load(queue->control->corrupt_saved), 0);
    CHECK_STATUS(reserve(consumer, &item, &error), MPQ_CORRUPT, error);
    CHECK_EQ(mpq_load(queue->control->corrupt_saved), 1);
    close_consumer(consumer);
    stop(queue);
}

static void test_a_reserve_skips_corruption_after_a_sigbus_in_a_peek(void)
{
    struct mpq_queue *queue = start();
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_item item;
    const int fd = put_corrupt(queue);
    const off_t bytes = lseek(fd, 0, SEEK_END);
    CHECK(ftruncate(fd, 0) == 0);
    CHECK_STATUS(mpq_consumer_peek(consumer, &item, &error), MPQ_SYSTEM, error);
    CHECK(ftruncate(fd, bytes) == 0 && close(fd) == 0);
    CHECK_STATUS(reserve(consumer, &item, &error), MPQ_CORRUPT, error);
    CHECK_EQ(error.lost_items, 1);
    close_consumer(consumer);
    stop(queue);
}

static void test_a_poisoned_queue_reports_its_first_failure(void)
{
    struct mpq_queue *queue = start();
    mpq_poison(queue, EIO, MPQ_STAGE_CURSOR);
    mpq_poison(queue, ENOSPC, MPQ_STAGE_SEGMENT);
    CHECK_EQ(mpq_load(queue->control->poison_errno), EIO);
    CHECK_EQ(mpq_load(queue->control->poison_stage), MPQ_STAGE_CURSOR);
    stop(queue);
}

static void test_an_unknown_process_is_not_named(void)
{
    struct mpq_queue *queue = start();
    CHECK(unlinkat(mpq_dir_fd(queue), "control", 0) == 0);
    CHECK_STATUS(mpq_repair_queue(fixture.path, nullptr, true, &FOREVER, &report, &error),
                 MPQ_ATTACHED, error);
    CHECK(strstr(error.message, "while it is open; nothing was changed") != nullptr);
    stop(queue);
}

static int opens_left, mappings;

static int failing_open(mpq_io *io, int dirfd, const char *name, int flags, mode_t mode)
{
    if (strncmp(name, "segment-", 8) != 0 || --opens_left != 0)
        return mpq_io_system.open(io, dirfd, name, flags, mode);
    errno = EMFILE;
    return -1;
}

static void *counting_map(mpq_io *io, int fd, size_t bytes, bool writable)
{
    mappings++;
    return mpq_io_system.map(io, fd, bytes, writable);
}

static int counting_unmap(mpq_io *io, void *address, size_t bytes)
{
    mappings--;
    return mpq_io_system.unmap(io, address, bytes);
}

static void test_a_failed_rebuild_unmaps_every_segment(void)
{
    static const char body[40000];
    struct mpq_queue *queue = start();
    char name[MPQ_NAME_MAX];
    put_ok(queue, body, sizeof body);
    put_ok(queue, body, sizeof body);
    mpq_segment_name(MPQ_POSITION_GEN(mpq_tail_position(queue->control)), name);
    put_ok(queue, body, sizeof body);
    const int fd = openat(mpq_dir_fd(queue), name, O_RDWR);
    CHECK_STATUS(mpq_close(queue, &FOREVER, &error), MPQ_OK, error);
    /* An empty file cannot be mapped, so every step of the rebuild opens it again. */
    CHECK(ftruncate(fd, 0) == 0 && close(fd) == 0);
    struct mpq_io table = mpq_io_system;
    table.open = failing_open;
    table.map = counting_map;
    table.unmap = counting_unmap;
    for (int failing = 1; opens_left <= 0; failing++) {
        opens_left = failing;
        (void)!mpq_repair_queue(fixture.path, &table, true, &FOREVER, &report, &error);
        CHECK_EQ(mappings, 0);
    }
    stop(queue);
}

static int stats_left;

static int failing_fstat(mpq_io *io, int fd, struct stat *out)
{
    if (--stats_left != 0)
        return mpq_io_system.fstat(io, fd, out);
    errno = EIO;
    return -1;
}

static void test_a_failed_stat_is_not_mistaken_for_a_linked_copy(void)
{
    struct mpq_queue *queue = start(), *other;
    CHECK(linkat(mpq_dir_fd(queue), "meta", mpq_dir_fd(queue), ".link", 0) == 0);
    struct mpq_io table = mpq_io_system;
    table.fstat = failing_fstat;
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    args.io = &table;
    for (int failing = 1; stats_left <= 0; failing++) {
        stats_left = failing;
        const mpq_status status = mpq_open(&args, &FOREVER, &other, &error);
        CHECK(status != MPQ_NOT_A_QUEUE);
        if (status == MPQ_OK) {
            (void)mpq_close(other, &FOREVER, nullptr);
            mpq_free(other);
        }
    }
    CHECK(unlinkat(mpq_dir_fd(queue), ".link", 0) == 0);
    stop(queue);
}

static void test_every_sync_fails_after_the_queue_is_deleted(void)
{
    struct mpq_queue *queue = start();
    struct mpq_consumer *consumer = open_consumer(queue);
    CHECK(unlinkat(mpq_dir_fd(queue), "meta", 0) == 0);
    for (int attempt = 0; attempt < 2; attempt++)
        CHECK_STATUS(mpq_consumer_sync(consumer, &error), MPQ_REMOVED, error);
    close_consumer(consumer);
    stop(queue);
}

static thread_local bool is_second;
static _Atomic enum { SECOND_RUNS, SECOND_WAITS, SECOND_RETURNED } second_state;

static void *close_first(void *queue)
{
    CHECK_EQ(mpq_close(queue, &FOREVER, nullptr), MPQ_OK);
    return nullptr;
}

static void *close_second(void *queue)
{
    is_second = true;
    close_first(queue);
    second_state = SECOND_RETURNED;
    return nullptr;
}

static void note_wait(mpq_io *io, uint64_t ns)
{
    if (is_second)
        second_state = SECOND_WAITS;
    mpq_io_system.pause(io, ns);
}

/* A call in progress keeps the first close from reaching its final flush. */
static void test_a_second_close_waits_for_the_final_flush(void)
{
    fixture_make(&fixture);
    struct mpq_io table = mpq_io_system;
    table.pause = note_wait;
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    args.io = &table;
    struct mpq_queue *queue = open_queue(&args);
    pthread_t first, second;
    CHECK_STATUS(mpq_enter(queue, &FOREVER, &error), MPQ_OK, error);
    CHECK(pthread_create(&first, nullptr, close_first, queue) == 0);
    while (queue->closing == 0)
        sched_yield();
    CHECK(pthread_create(&second, nullptr, close_second, queue) == 0);
    while (second_state == SECOND_RUNS)
        sched_yield();
    CHECK(second_state == SECOND_WAITS);
    mpq_exit(queue);
    CHECK(pthread_join(first, nullptr) == 0 && pthread_join(second, nullptr) == 0);
    stop(queue);
}

static pthread_t closer;
static _Atomic bool closer_may_continue, closer_is_syncing;

static int hold_sync(mpq_io *io, int fd)
{
    closer_is_syncing = true;
    while (!closer_may_continue)
        sched_yield();
    return mpq_io_system.datasync(io, fd);
}

static void finish_other_close(mpq_io *io, uint64_t ns)
{
    if (!is_second) {
        mpq_io_system.pause(io, ns);
        return;
    }
    is_second = false;
    closer_may_continue = true;
    CHECK(pthread_join(closer, nullptr) == 0);
}

/* The other thread unmaps the control file while this thread waits for it to close the consumer. */
static void test_a_close_at_exit_survives_a_concurrent_close(void)
{
    fixture_make(&fixture);
    struct mpq_io table = mpq_io_system;
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    args.io = &table;
    struct mpq_queue *queue = open_queue(&args);
    struct mpq_consumer *consumer = open_consumer(queue);
    consumer->cursor_dirty = true;
    table.datasync = hold_sync;
    table.pause = finish_other_close;
    CHECK(pthread_create(&closer, nullptr, close_first, queue) == 0);
    while (!closer_is_syncing)
        sched_yield();
    is_second = true;
    CHECK_STATUS(mpq_close_at_exit(queue, &FOREVER, &error), MPQ_OK, error);
    close_consumer(consumer);
    stop(queue);
}

int main(void)
{
    RUN(test_a_peek_quarantines_nothing);
    RUN(test_a_reserve_skips_corruption_after_a_sigbus_in_a_peek);
    RUN(test_a_poisoned_queue_reports_its_first_failure);
    RUN(test_an_unknown_process_is_not_named);
    RUN(test_a_failed_rebuild_unmaps_every_segment);
    RUN(test_a_failed_stat_is_not_mistaken_for_a_linked_copy);
    RUN(test_every_sync_fails_after_the_queue_is_deleted);
    RUN(test_a_second_close_waits_for_the_final_flush);
    RUN(test_a_close_at_exit_survives_a_concurrent_close);
    return 0;
}
