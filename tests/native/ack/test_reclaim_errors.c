/* test_reclaim_errors.c - System calls fail while acks are saved or segments are freed. */
#include <errno.h>
#include <sched.h>

#include "log/generations.h"
#include "ack/inflight.h"

#include "timed.h"

static _Atomic bool fail_write;

static ssize_t faulty_pwrite(mpq_io *io, int fd, const void *data, size_t bytes, uint64_t offset)
{
    if (!atomic_exchange(&fail_write, false))
        return mpq_io_system.pwrite(io, fd, data, bytes, offset);
    errno = ENOSPC;
    return -1;
}

static int failing_datasync(mpq_io *io, int fd)
{
    (void)io, (void)fd;
    errno = EIO;
    return -1;
}

static int no_threads(mpq_io *io, pthread_t *thread, void *(*run)(void *), void *argument)
{
    (void)io, (void)thread, (void)run, (void)argument;
    return EAGAIN;
}

static int refuse_reuse(mpq_io *io, int dirfd, const char *from, const char *to)
{
    if (strncmp(from, "segment-", 8) != 0)
        return mpq_io_system.rename(io, dirfd, from, to);
    errno = EIO;
    return -1;
}

static uint32_t fill(void)
{
    uint32_t count = 0;
    while (try_put(0, 4000, 0) == MPQ_OK)
        count++;
    return count;
}

static void consume(uint32_t count)
{
    while (count-- > 0)
        ack(take(0));
}

static void test_a_failed_cursor_write_is_retried_without_another_ack(void)
{
    uint64_t seqs[20], tokens[20];
    start(4, 0);
    table.pwrite = faulty_pwrite;
    const uint64_t first = mpq_load(queue->control->oldest_generation);
    for (int i = 0; i < 20; i++) { /* These items need two segments. */
        PUT(0, 4000, 0);
        const struct delivery item = take(0);
        seqs[i] = item.seq;
        tokens[i] = item.token;
    }
    fail_write = true;
    CHECK_STATUS(mpq_ack_many(consumer, seqs, tokens, 20, nullptr, &error), MPQ_OK, error);
    while (mpq_load(queue->control->oldest_generation) == first)
        sched_yield();
    CHECK(!fail_write);
    end();
}

static void test_close_reports_a_failed_flush_of_the_writer_thread(void)
{
    start(4, 0);
    for (int i = 0; i < 20; i++) /* These items need two segments. */
        PUT(0, 4000, 0);
    /* Flush the puts, so that closing the queue has no failure of its own to report. */
    CHECK_STATUS(mpq_flush(queue, &FOREVER, &error), MPQ_OK, error);
    table.datasync = failing_datasync;
    consume(20); /* The writer thread saves the acks in order to free the first segment. */
    while (mpq_load(queue->control->poison_errno) == 0)
        sched_yield();
    CHECK_STATUS(mpq_consumer_close(consumer, &error), MPQ_POISONED, error);
    CHECK_EQ(error.os_errno, EIO);
    end();
}

static void test_a_consumer_that_cannot_start_a_thread_frees_segments(void)
{
    start(4, 0);
    table.spawn = no_threads;
    for (int round = 0; round < 3; round++) {
        const uint32_t count = fill();
        CHECK(count != 0);
        const uint32_t left = round == 1 ? 20 : 0; /* A busy consumer must free segments too. */
        consume(count - left);
        monotonic += SECOND;
        consume(left);
        if (left == 0)
            CHECK_EMPTY();
    }
    end();
}

static void test_a_file_that_cannot_be_reused_is_not_leaked(void)
{
    start(4, 0);
    table.rename = refuse_reuse;
    for (int round = 0; round < 6; round++) {
        consume(fill());
        checkpoint();
    }
    struct mpq_generations files;
    CHECK_STATUS(mpq_generations_list(queue, &files, &error), MPQ_OK, error);
    CHECK(files.count <= 4);
    table.free(&table, files.list);
    end();
}

int main(void)
{
    RUN(test_a_failed_cursor_write_is_retried_without_another_ack);
    RUN(test_close_reports_a_failed_flush_of_the_writer_thread);
    RUN(test_a_consumer_that_cannot_start_a_thread_frees_segments);
    RUN(test_a_file_that_cannot_be_reused_is_not_leaked);
    return 0;
}
