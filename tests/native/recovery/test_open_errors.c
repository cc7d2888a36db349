/* test_open_errors.c - Check that a system call that fails during recovery loses nothing. */
#include <errno.h>
#include <fcntl.h>

#include "shm/control.h"
#include "shm/handle.h"
#include "log/segment.h"

#include "fixture.h"

static struct fixture fixture;
static struct mpq_error error;
static struct mpq_io table;
static struct mpq_open_args args;
static char failing_name[MPQ_NAME_MAX];
static int opens_left;

static int failing_open(mpq_io *io, int dirfd, const char *name, int flags, mode_t mode)
{
    if (strcmp(name, failing_name) != 0 || --opens_left != 0)
        return mpq_io_system.open(io, dirfd, name, flags, mode);
    errno = EMFILE;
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
    opens_left = 0;
}

static void test_a_rebuild_keeps_a_segment_that_it_cannot_open(void)
{
    static const char body[40000];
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
        opens_left = failing;
        const mpq_status status = mpq_open(&args, &FOREVER, &queue, &error);
        reached = opens_left <= 0;
        opens_left = 0;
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

static void test_a_parent_directory_that_was_not_synced_is_reported(void)
{
    struct mpq_queue *queue;
    start();
    CHECK(mkdir(fixture.path, 0700) == 0);
    strcpy(failing_name, "..");
    opens_left = 1;
    CHECK_STATUS(mpq_open(&args, &FOREVER, &queue, &error), MPQ_SYSTEM, error);
    close_queue(open_queue(&args));
    fixture_remove(&fixture);
}

int main(void)
{
    RUN(test_a_rebuild_keeps_a_segment_that_it_cannot_open);
    RUN(test_a_failed_flush_of_a_restored_queue_is_reported);
    RUN(test_a_parent_directory_that_was_not_synced_is_reported);
    return 0;
}
