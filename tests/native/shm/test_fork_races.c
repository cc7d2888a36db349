/* test_fork_races.c - Fork while another thread opens or closes a queue. */
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <sys/mman.h>
#include <sys/statfs.h>
#include <sys/wait.h>

#include "shm/file_lock.h"
#include "shm/handle.h"

#include "fixture.h"

static struct fixture fixture;
static struct mpq_io table;
static struct mpq_queue *queue;
static pthread_t forker;
static _Atomic pid_t child;

static void start(void)
{
    fixture_make(&fixture);
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_GROUP);
    table = mpq_io_system;
    args.io = &table;
    queue = open_queue(&args);
    child = 0;
}

static void *fork_idle_child(void *unused)
{
    const pid_t pid = fork();
    CHECK(pid >= 0);
    while (pid == 0)
        pause();
    child = pid;
    return unused;
}

static void check_that_release_unlocks(struct mpq_file_lock *lock)
{
    mpq_file_lock_release(queue, lock);
    const int locked = table.locked(&table, mpq_meta_fd(queue), MPQ_BYTE_OPEN);
    CHECK(kill(child, SIGKILL) == 0 && waitpid(child, nullptr, 0) == child);
    CHECK_EQ(locked, 0);
    close_queue(queue);
    fixture_remove(&fixture);
}

static void *map_during_fork(mpq_io *io, int fd, size_t bytes, bool writable)
{
    table.map = mpq_io_system.map;
    CHECK(pthread_create(&forker, nullptr, fork_idle_child, nullptr) == 0);
    /* This wait is limited, because the fork should block until the lock has been acquired. */
    for (int i = 0; i < 100 && child == 0; i++)
        io->pause(io, 1000000);
    return table.map(io, fd, bytes, writable);
}

static void test_a_child_does_not_inherit_a_lock_that_is_being_acquired(void)
{
    struct mpq_file_lock lock;
    start();
    table.map = map_during_fork;
    CHECK_EQ(mpq_file_lock_try(queue, MPQ_BYTE_OPEN, 1, &lock), 0);
    CHECK(pthread_join(forker, nullptr) == 0);
    check_that_release_unlocks(&lock);
}

/* Like a mapping on overlayfs, this one does not keep the lock alive. */
static void *map_without_file(mpq_io *io, int fd, size_t bytes, bool writable)
{
    (void)io, (void)fd, (void)writable;
    table.map = mpq_io_system.map;
    return mmap(nullptr, bytes, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
}

static void test_a_child_does_not_keep_a_released_weak_lock(void)
{
    struct mpq_file_lock lock;
    start();
    table.map = map_without_file;
    CHECK_EQ(mpq_file_lock_try(queue, MPQ_BYTE_OPEN, 1, &lock), 0);
    fork_idle_child(nullptr);
    check_that_release_unlocks(&lock);
}

static void test_a_child_does_not_keep_a_weak_consumer_lock(void)
{
    struct mpq_file_lock lock;
    int started[2];
    char byte;
    start();
    CHECK(pipe(started) == 0);
    /* The holder exits without releasing the lock, and its own child outlives it. */
    if ((child = fork()) == 0) {
        table.map = map_without_file;
        CHECK_EQ(mpq_file_lock_try(queue, MPQ_BYTE_CONSUMER, 1, &lock), 0);
        CHECK(setpgid(0, 0) == 0);
        if (fork() == 0 && write(started[1], "", 1) == 1)
            pause();
        raise(SIGKILL);
    }
    CHECK(close(started[1]) == 0 && read(started[0], &byte, 1) == 1 && close(started[0]) == 0);
    CHECK(waitpid(child, nullptr, 0) == child);
    const int locked = table.locked(&table, mpq_meta_fd(queue), MPQ_BYTE_CONSUMER);
    CHECK(kill(-child, SIGKILL) == 0);
    CHECK_EQ(locked, 0);
    close_queue(queue);
    fixture_remove(&fixture);
}

static struct mpq_file_lock rival;

static int locked_after_rival(mpq_io *io, int fd, uint64_t offset)
{
    table.locked = mpq_io_system.locked;
    CHECK_EQ(mpq_file_lock_try(queue, MPQ_BYTE_CONSUMER, 1, &rival), 0);
    return table.locked(io, fd, offset);
}

static void test_the_lock_of_a_rival_is_not_mistaken_for_a_weak_lock(void)
{
    struct mpq_file_lock lock;
    start();
    table.map = map_without_file;
    table.locked = locked_after_rival;
    CHECK_EQ(mpq_file_lock_try(queue, MPQ_BYTE_CONSUMER, 1, &lock), 1);
    mpq_file_lock_release(queue, &rival);
    close_queue(queue);
    fixture_remove(&fixture);
}

static uint64_t spawn_at;
static int spawned_fd;

/* Copies the descriptor that locks byte `spawn_at`, as posix_spawn() in another thread would. */
static int lock_during_spawn(mpq_io *io, int fd, short type, uint64_t offset, uint64_t bytes)
{
    if (offset == spawn_at) {
        table.lock = mpq_io_system.lock;
        CHECK((spawned_fd = dup(fd)) >= 0);
    }
    return mpq_io_system.lock(io, fd, type, offset, bytes);
}

static int overlay_statfs(mpq_io *io, int fd, struct statfs *out)
{
    const int rc = mpq_io_system.statfs(io, fd, out);
    out->f_type = 0x794C7630;
    return rc;
}

static void test_a_lock_on_overlayfs_outlasts_a_spawned_child(void)
{
    struct mpq_file_lock lock;
    start();
    close_queue(queue);
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_GROUP);
    args.io = &table;
    table.statfs = overlay_statfs;
    queue = open_queue(&args);
    table.map = map_without_file;
    table.lock = lock_during_spawn;
    spawn_at = MPQ_BYTE_CONSUMER;
    CHECK_EQ(mpq_file_lock_try(queue, MPQ_BYTE_CONSUMER, 1, &lock), 0);
    table.map = mpq_io_system.map;
    CHECK(close(spawned_fd) == 0); /* The child calls exec(). */
    CHECK_EQ(table.locked(&table, mpq_meta_fd(queue), MPQ_BYTE_CONSUMER), 1);
    mpq_file_lock_release(queue, &lock);
    close_queue(queue);
    fixture_remove(&fixture);
}

static void exec_during_pause(mpq_io *io, uint64_t ns)
{
    (void)io, (void)ns;
    table.pause = mpq_io_system.pause;
    CHECK(close(spawned_fd) == 0);
}

static void test_open_waits_for_a_spawned_child_that_has_the_exclusive_lock(void)
{
    start();
    close_queue(queue);
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_GROUP);
    args.io = &table;
    table.lock = lock_during_spawn;
    table.pause = exec_during_pause;
    spawn_at = MPQ_BYTE_MEMBERS;
    close_queue(open_queue(&args));
    fixture_remove(&fixture);
}

static void *not_inherited;

static int checked_unmap(mpq_io *io, void *address, size_t bytes)
{
    CHECK(address != not_inherited);
    return mpq_io_system.unmap(io, address, bytes);
}

static int msync_during_fork(mpq_io *io, void *address, size_t bytes)
{
    if ((child = fork()) == 0) {
        not_inherited = queue->member_lock.map;
        table.unmap = checked_unmap;
        close_queue(queue);
        /* The inherited close never finishes here, so Valgrind would report leaks at an exit. */
        CHECK(execl("/bin/true", "true", (char *)nullptr) == 0);
    }
    return mpq_io_system.msync(io, address, bytes);
}

static void test_a_child_of_a_closing_parent_unmaps_only_its_own_memory(void)
{
    int status;
    start();
    put_ok(queue, "item", 4);
    table.msync = msync_during_fork;
    close_queue(queue);
    CHECK(child > 0 && waitpid(child, &status, 0) == child && status == 0);
    fixture_remove(&fixture);
}

static pthread_t closer;
static thread_local bool is_closer;
static _Atomic bool close_is_waiting;

static void *close_without_freeing(void *unused)
{
    const struct mpq_call call = {.deadline_ns = UINT64_MAX};
    is_closer = true;
    CHECK_EQ(mpq_close(queue, &call, nullptr), MPQ_OK);
    return unused;
}

static void close_during_pause(mpq_io *io, uint64_t ns)
{
    if (is_closer) {
        close_is_waiting = true;
        mpq_io_system.pause(io, ns);
        return;
    }
    CHECK(pthread_create(&closer, nullptr, close_without_freeing, nullptr) == 0);
    while (!close_is_waiting && !queue->close_finished)
        mpq_io_system.pause(io, ns);
    CHECK(!queue->close_finished);
}

static void test_close_waits_for_a_call_that_is_joining(void)
{
    const struct mpq_call call = {.deadline_ns = UINT64_MAX};
    struct mpq_file_lock lock;
    int status;
    start();
    CHECK_EQ(mpq_file_lock_try(queue, MPQ_BYTE_OPEN, 1, &lock), 0);
    if ((child = fork()) == 0) {
        table.pause = close_during_pause;
        CHECK_EQ(mpq_ensure_joined(queue, &call, nullptr), MPQ_CLOSED);
        CHECK(pthread_join(closer, nullptr) == 0);
        mpq_free(queue);
        _exit(0);
    }
    CHECK(child > 0 && waitpid(child, &status, 0) == child && status == 0);
    mpq_file_lock_release(queue, &lock);
    close_queue(queue);
    fixture_remove(&fixture);
}

/* qemu-user accepts MADV_DONTFORK and ignores it, so there a child inherits every lock. */
static bool can_exclude_from_fork(void)
{
    void *page = mmap(nullptr, MPQ_PAGE, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    CHECK(page != MAP_FAILED && madvise(page, MPQ_PAGE, MADV_DONTFORK) == 0);
    if ((child = fork()) == 0)
        _exit(msync(page, MPQ_PAGE, MS_ASYNC) == 0);
    int status;
    CHECK(waitpid(child, &status, 0) == child && munmap(page, MPQ_PAGE) == 0);
    return status == 0;
}

int main(void)
{
    if (can_exclude_from_fork()) {
        RUN(test_a_child_does_not_inherit_a_lock_that_is_being_acquired);
        RUN(test_close_waits_for_a_call_that_is_joining);
    }
    RUN(test_a_child_does_not_keep_a_released_weak_lock);
    RUN(test_a_child_does_not_keep_a_weak_consumer_lock);
    RUN(test_the_lock_of_a_rival_is_not_mistaken_for_a_weak_lock);
    RUN(test_a_lock_on_overlayfs_outlasts_a_spawned_child);
    RUN(test_open_waits_for_a_spawned_child_that_has_the_exclusive_lock);
    RUN(test_a_child_of_a_closing_parent_unmaps_only_its_own_memory);
    return 0;
}
