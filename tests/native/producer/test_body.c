/* test_body.c - Test the write path for large bodies. */
#include <errno.h>
#include <sys/stat.h>

#include "producer/body.h"
#include "shm/handle.h"

#include "fixture.h"

#define BYTES (MPQ_LARGE_BODY_BYTES + 12345u)
#define SEGMENT (1u << 20)

static struct fixture fixture;
static struct mpq_io io;
static struct mpq_queue *queue;
static struct mpq_consumer *consumer;
static uint8_t body[BYTES];
static enum { PLAIN, CHANGE_SOURCE, FAIL_HALFWAY } behavior;
static unsigned large_writes;
static uint64_t early_bytes;

static ssize_t write_body(mpq_io *table, int fd, const void *data, size_t bytes, uint64_t offset)
{
    if ((uintptr_t)data - (uintptr_t)body >= sizeof body) /* not a part of the body */
        return mpq_io_system.pwrite(table, fd, data, bytes, offset);
    large_writes++;
    if (behavior == CHANGE_SOURCE)
        memset(body, 'b', sizeof body);
    const ssize_t written =
        mpq_io_system.pwrite(table, fd, data, behavior == FAIL_HALFWAY ? bytes / 2 : bytes, offset);
    if (behavior == CHANGE_SOURCE)
        memset(body, 'c', sizeof body);
    errno = EIO;
    return behavior == FAIL_HALFWAY ? -1 : written;
}

static void start_writeback(mpq_io *table, int fd, uint64_t offset, uint64_t bytes)
{
    early_bytes += bytes;
    mpq_io_system.start_writeback(table, fd, offset, bytes);
}

static void start(uint32_t durability)
{
    fixture_make(&fixture);
    io = mpq_io_system;
    io.pwrite = write_body;
    io.start_writeback = start_writeback;
    struct mpq_open_args args = fixture_args(&fixture, durability);
    args.options.segment_size = SEGMENT;
    args.io = &io;
    queue = open_queue(&args);
    consumer = open_consumer(queue);
    behavior = PLAIN;
    large_writes = 0;
    memset(body, 'a', sizeof body);
}

static void end(void)
{
    close_consumer(consumer);
    close_queue(queue);
    fixture_remove(&fixture);
}

static void put_and_expect(uint8_t stored)
{
    put_ok(queue, body, BYTES);
    const struct mpq_item item = reserve_ok(consumer);
    CHECK_EQ(item.length, BYTES);
    const uint8_t *bytes = item.body;
    CHECK(bytes[0] == stored && memcmp(bytes, bytes + 1, BYTES - 1) == 0);
    ack_ok(consumer, &item);
}

static void the_checksum_covers_the_stored_bytes_if_the_source_changes(void)
{
    start(MPQ_DURABILITY_GROUP);
    behavior = CHANGE_SOURCE;
    put_and_expect('b');
    end();
}

static void a_failed_write_falls_back_to_the_mapping(void)
{
    start(MPQ_DURABILITY_GROUP);
    behavior = FAIL_HALFWAY;
    put_and_expect('a');
    CHECK_EQ(large_writes, 1);
    end();
}

static uint64_t bytes_written_early_under(uint32_t durability)
{
    static uint32_t words[5 * MPQ_BODY_PIECE_BYTES / 8]; /* two and a half pieces */
    for (uint32_t i = 0; i < sizeof words / sizeof *words; i++)
        words[i] = i;
    start(durability);
    early_bytes = 0;
    put_ok(queue, words, sizeof words);
    const struct mpq_item item = reserve_ok(consumer);
    CHECK(item.length == sizeof words && memcmp(item.body, words, sizeof words) == 0);
    ack_ok(consumer, &item);
    end();
    return early_bytes;
}

static void writeback_starts_early_only_if_the_put_waits_for_the_disk(void)
{
    CHECK(bytes_written_early_under(MPQ_DURABILITY_GROUP) > MPQ_BODY_PIECE_BYTES);
    CHECK_EQ(bytes_written_early_under(MPQ_DURABILITY_NONE), 0);
}

static void a_truncated_segment_is_not_extended(void)
{
    start(MPQ_DURABILITY_NONE);
    put_ok(queue, "", 0);
    char path[sizeof fixture.path + 32];
    snprintf(path, sizeof path, "%s/segment-000000000001", fixture.path);
    CHECK(truncate(path, MPQ_SEGMENT_FIRST + MPQ_PAGE) == 0);
    struct mpq_error error;
    uint64_t seq;
    CHECK(put(queue, body, BYTES, &seq, &error) != MPQ_OK);
    CHECK_EQ(large_writes, 0);
    const struct mpq_call call = FOREVER;
    [[maybe_unused]] const mpq_status closed = mpq_close(queue, &call, &error);
    mpq_consumer_free(consumer);
    mpq_free(queue);
    fixture_remove(&fixture);
}

static uint64_t segments_reused_under(uint32_t durability)
{
    struct mpq_error error;
    const struct mpq_call call = FOREVER;
    start(durability);
    for (unsigned i = 0; i < 5 * SEGMENT / BYTES; i++) {
        put_and_expect('a');
        if (i % 4 == 0)
            CHECK_STATUS(mpq_checkpoint(consumer, &call, &error), MPQ_OK, error);
    }
    const uint64_t reused = queue->control->segments_reused;
    end();
    return reused;
}

static void files_with_large_bodies_are_reused_only_if_they_are_never_flushed(void)
{
    CHECK_EQ(segments_reused_under(MPQ_DURABILITY_GROUP), 0);
    CHECK(segments_reused_under(MPQ_DURABILITY_NONE) != 0);
}

static uint64_t now_ns;

static uint64_t stopped_clock(mpq_io *table)
{
    (void)table;
    return now_ns;
}

static void only_a_recently_used_file_is_written_through_the_mapping(void)
{
    struct mpq_error error;
    now_ns = mpq_io_system.monotonic_ns(&mpq_io_system);
    start(MPQ_DURABILITY_NONE);
    io.monotonic_ns = stopped_clock;
    uint8_t value = 0;
    do {
        CHECK(++value != 0);
        memset(body, value, sizeof body);
        large_writes = 0;
        put_and_expect(value);
        CHECK_STATUS(mpq_consumer_sync(consumer, &error), MPQ_OK, error);
    } while (large_writes != 0);
    now_ns += 60000 * MPQ_MS;
    put_and_expect(value);
    CHECK_EQ(large_writes, 1);
    end();
}

int main(void)
{
    RUN(the_checksum_covers_the_stored_bytes_if_the_source_changes);
    RUN(a_failed_write_falls_back_to_the_mapping);
    RUN(writeback_starts_early_only_if_the_put_waits_for_the_disk);
    RUN(a_truncated_segment_is_not_extended);
    RUN(files_with_large_bodies_are_reused_only_if_they_are_never_flushed);
    RUN(only_a_recently_used_file_is_written_through_the_mapping);
    return 0;
}
