/* test_unsynced.c - Check that nothing relies on a change before that change is synced.
 *
 * A process can be killed between a change and its sync. Its successor sees the change, although a
 * power cut could still undo it. */
#include <fcntl.h>
#include <signal.h>
#include <sys/mman.h>
#include <sys/wait.h>

#include "base/io.h"
#include "shm/meta.h"

#include "fixture.h"

static struct fixture fixture;
static struct mpq_io table;
static int syncs_left, replaced_segments;
static struct {
    bool link; /* the name of meta, of a segment or of a recreated cursor file */
    bool meta[2]; /* each slot */
} *unsynced; /* shared with the killed process */

static const char *path_of(const char *name)
{
    static thread_local char path[128];
    snprintf(path, sizeof path, "%s/%s", fixture.path, name);
    return path;
}

static bool is_file(int fd, const char *name)
{
    struct stat a, b;
    return fstat(fd, &a) == 0 && stat(path_of(name), &b) == 0 && a.st_ino == b.st_ino;
}

static int tracked_sync(mpq_io *io, int fd)
{
    (void)io;
    if (--syncs_left == 0)
        raise(SIGKILL);
    if (is_file(fd, "."))
        unsynced->link = false;
    if (is_file(fd, "meta"))
        unsynced->meta[0] = unsynced->meta[1] = false;
    return 0;
}

static int tracked_link(mpq_io *io, int dirfd, const char *from, const char *to)
{
    unsynced->link = true;
    return mpq_io_system.link(io, dirfd, from, to);
}

static int tracked_rename(mpq_io *io, int dirfd, const char *from, const char *to)
{
    if (strncmp(to, "segment-", 8) == 0) {
        unsynced->link = true;
        replaced_segments++;
    }
    return mpq_io_system.rename(io, dirfd, from, to);
}

static ssize_t tracked_pwrite(mpq_io *io, int fd, const void *data, size_t bytes, uint64_t offset)
{
    if (is_file(fd, "meta"))
        unsynced->meta[offset != 0] = true;
    CHECK(!(unsynced->meta[0] && unsynced->meta[1])); /* A power cut could tear both slots. */
    CHECK(!unsynced->link);
    return mpq_io_system.pwrite(io, fd, data, bytes, offset);
}

static struct mpq_queue *open_tracked(void)
{
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_GROUP);
    args.io = &table;
    return open_queue(&args);
}

/* Creates the queue, puts an item and updates meta in a process that is killed before the given
 * sync. Returns whether the process was killed. */
static bool put_is_killed(int sync)
{
    const pid_t child = fork();
    CHECK(child >= 0);
    if (child == 0) {
        syncs_left = sync;
        struct mpq_queue *queue = open_tracked();
        put_ok(queue, "first", 5);
        struct mpq_error error;
        CHECK_STATUS(mpq_raise_high_water_marks(queue, 0, 0, &FOREVER, &error), MPQ_OK, error);
        _exit(0);
    }
    int status;
    CHECK(waitpid(child, &status, 0) == child);
    CHECK(status == 0 || (WIFSIGNALED(status) && WTERMSIG(status) == SIGKILL));
    return status != 0;
}

static void test_a_put_does_not_rely_on_the_unsynced_changes_of_a_killed_process(void)
{
    for (int sync = 1, killed = true; killed; sync++) {
        fixture_make(&fixture);
        killed = put_is_killed(sync);
        CHECK(killed || sync > 10);
        struct mpq_queue *queue = open_tracked();
        put_ok(queue, "second", 6);
        CHECK(!unsynced->link);
        CHECK(!unsynced->meta[0] && !unsynced->meta[1]);
        close_queue(queue);
        fixture_remove(&fixture);
    }
}

static void test_acks_do_not_rely_on_the_unsynced_name_of_a_recreated_cursor(void)
{
    for (int sync = 1; sync <= 2; sync++) {
        fixture_make(&fixture);
        struct mpq_queue *queue = open_tracked();
        put_ok(queue, "first", 5);
        CHECK(unlink(path_of("cursor")) == 0);
        if (fork() == 0) {
            struct mpq_queue *own = open_tracked();
            unsynced->link = true;
            syncs_left = sync;
            (void)open_consumer(own);
            _exit(0);
        }
        int status;
        CHECK(wait(&status) > 0 && WIFSIGNALED(status) && WTERMSIG(status) == SIGKILL);
        close_consumer(open_consumer(queue));
        CHECK(!unsynced->link);
        close_queue(queue);
        fixture_remove(&fixture);
    }
}

static void test_the_only_valid_slot_of_meta_is_overwritten_last(void)
{
    for (unsigned slot = 0; slot < 2; slot++) {
        fixture_make(&fixture);
        struct mpq_queue *queue = open_tracked();
        const int fd = open(path_of("meta"), O_WRONLY);
        CHECK(pwrite(fd, "x", 1, slot * MPQ_PAGE) == 1 && close(fd) == 0);
        unsynced->meta[slot] = true;
        struct mpq_error error;
        CHECK_STATUS(mpq_raise_high_water_marks(queue, 0, 0, &FOREVER, &error), MPQ_OK, error);
        close_queue(queue);
        fixture_remove(&fixture);
    }
}

static void test_the_only_slot_of_a_truncated_meta_is_overwritten_last(void)
{
    fixture_make(&fixture);
    struct mpq_queue *queue = open_tracked();
    for (int update = 0; update < 2; update++) { /* Updates alternate their first slot. */
        CHECK(truncate(path_of("meta"), MPQ_PAGE + 100) == 0);
        unsynced->meta[1] = true;
        struct mpq_error error;
        CHECK_STATUS(mpq_raise_high_water_marks(queue, 0, 0, &FOREVER, &error), MPQ_OK, error);
    }
    close_queue(queue);
    fixture_remove(&fixture);
}

static void test_a_rebuild_does_not_rely_on_the_unsynced_name_of_a_shortened_segment(void)
{
    fixture_make(&fixture);
    for (char boot[] = "1"; boot[0] <= '3'; boot[0]++) {
        CHECK(setenv("MPQ_BOOT_ID", boot, 1) == 0);
        replaced_segments = 0;
        struct mpq_queue *queue = open_tracked();
        CHECK_EQ(replaced_segments, boot[0] == '3');
        put_ok(queue, "item", 4);
        close_queue(queue);
    }
    fixture_remove(&fixture);
    CHECK(unsetenv("MPQ_BOOT_ID") == 0);
}

static void test_an_open_after_a_clean_close_syncs_no_file(void)
{
    fixture_make(&fixture);
    struct mpq_queue *queue = open_tracked();
    put_ok(queue, "first", 5);
    close_queue(queue);
    const int before = syncs_left;
    close_queue(open_tracked());
    CHECK(syncs_left == before);
    fixture_remove(&fixture);
}

int main(void)
{
    unsynced =
        mmap(nullptr, sizeof *unsynced, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    CHECK(unsynced != MAP_FAILED);
    table = mpq_io_system;
    table.sync = table.datasync = tracked_sync;
    table.link = tracked_link;
    table.rename = tracked_rename;
    table.pwrite = tracked_pwrite;
    RUN(test_a_put_does_not_rely_on_the_unsynced_changes_of_a_killed_process);
    RUN(test_acks_do_not_rely_on_the_unsynced_name_of_a_recreated_cursor);
    RUN(test_the_only_valid_slot_of_meta_is_overwritten_last);
    RUN(test_a_rebuild_does_not_rely_on_the_unsynced_name_of_a_shortened_segment);
    RUN(test_the_only_slot_of_a_truncated_meta_is_overwritten_last);
    RUN(test_an_open_after_a_clean_close_syncs_no_file);
    return 0;
}
