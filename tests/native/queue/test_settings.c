/* test_settings.c - Test a change of the settings whose process is killed after writing meta. */
#include <signal.h>
#include <sys/wait.h>

#include "base/io.h"

#include "fixture.h"

static bool armed;

static int datasync_or_die(mpq_io *io, int fd)
{
    if (armed)
        raise(SIGKILL);
    return mpq_io_system.datasync(io, fd);
}

/* Seals the queue, or sets its durability policy to sync, in a child that is killed midway. */
static void interrupt_change(struct mpq_open_args args, bool seal)
{
    const pid_t child = fork();
    if (child == 0) {
        struct mpq_io io = mpq_io_system;
        io.datasync = datasync_or_die;
        args.io = &io;
        struct mpq_queue *queue = open_queue(&args);
        args.options.durability = MPQ_DURABILITY_SYNC;
        armed = true;
        if (seal)
            CHECK(mpq_seal(queue, false, &FOREVER, nullptr) == MPQ_OK);
        else
            CHECK(mpq_options_set(queue, MPQ_GIVEN_DURABILITY, &args.options, &FOREVER, nullptr) ==
                  MPQ_OK);
        _exit(0);
    }
    int status;
    CHECK(waitpid(child, &status, 0) == child && WIFSIGNALED(status));
}

static void the_next_open_finishes_the_change(void)
{
    struct fixture fixture;
    fixture_make(&fixture);
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    struct mpq_queue *queue = open_queue(&args);
    interrupt_change(args, false);
    args.options.durability = MPQ_DURABILITY_SYNC;
    close_queue(open_queue(&args));
    struct mpq_options options;
    mpq_options_get(queue, &options);
    CHECK_EQ(options.durability, MPQ_DURABILITY_SYNC);
    close_queue(queue);
    fixture_remove(&fixture);
}

static void a_waiting_consumer_finishes_the_change(void)
{
    struct fixture fixture;
    struct mpq_error error;
    struct mpq_item item;
    uint64_t seq;
    fixture_make(&fixture);
    const struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    struct mpq_queue *queue = open_queue(&args);
    struct mpq_consumer *consumer = open_consumer(queue);
    interrupt_change(args, true);
    CHECK_STATUS(mpq_reserve_wait(consumer, &FOREVER, &error), MPQ_OK, error);
    CHECK_STATUS(put(queue, "x", 1, &seq, &error), MPQ_SEALED, error);
    CHECK_STATUS(reserve(consumer, &item, &error), MPQ_SEALED, error);
    close_consumer(consumer);
    close_queue(queue);
    fixture_remove(&fixture);
}

int main(void)
{
    RUN(the_next_open_finishes_the_change);
    RUN(a_waiting_consumer_finishes_the_change);
    return 0;
}
