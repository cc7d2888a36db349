/* test_compaction.c - Test that compaction ends, and that it keeps a sparse queue from filling. */
#include <errno.h>
#include <sys/vfs.h>

#include "timed.h"

#define LENGTH 3000u
#define PER_SEGMENT 16u
#define DELAY (1000 * SECOND)

/* Puts an item, and lets the consumer free segments first if the queue is full. */
static bool put_with_help(uint32_t id, uint64_t delay)
{
    for (int round = 0; round < 4; round++) {
        if (try_put(id, LENGTH, delay) == MPQ_OK)
            return true;
        CHECK_STATUS(error.status, MPQ_FULL, error);
        uint64_t moved;
        do { /* Each non-blocking reserve moves one batch. */
            moved = stats().moved_items;
            CHECK_EMPTY();
        } while (stats().moved_items != moved);
        checkpoint();
    }
    return false;
}

/* Delays every nth item, in the put and in a nack by turns, until the queue is full. */
static void fill(uint32_t max_segments, uint32_t nth)
{
    start(max_segments, 0);
    uint32_t id = 0, delayed = 0;
    for (; put_with_help(id, id % (2 * nth) == 0 ? DELAY : 0); id++) {
        if (id % nth != 0)
            ack(take(id));
        else if (delayed++ % 2 != 0)
            nack(take(id), DELAY);
    }
    /* The tail's segment and the spare segment aside, the files must be at least a third full. */
    CHECK(3 * delayed >= (max_segments - 2) * PER_SEGMENT);
    CHECK(stats().segments <= max_segments);
    const uint64_t moved = stats().moved_items;
    CHECK(nth < 3 || moved != 0);
    monotonic += DELAY - 1;
    CHECK(!put_with_help(id, 0));
    CHECK_EQ(stats().moved_items, moved);
    rebuild();
    CHECK_EQ(stats().delayed_items, delayed);
    CHECK_EMPTY();
    monotonic += 2 * DUE_UNIT;
    for (uint32_t index = 0; index < delayed; index++) { /* The order of the puts is kept. */
        const struct delivery delivery = take(index * nth);
        CHECK_EQ(delivery.attempts, 1 + index % 2);
        ack(delivery);
    }
    CHECK_EQ(stats().depth, 0);
    CHECK(put_with_help(id, 0));
    end();
}

static void the_queue_is_full_only_if_its_segments_are_dense(void)
{
    static const uint32_t periods[] = {1, 2, 3, 7, 20};
    for (uint32_t max_segments = 4; max_segments <= 16; max_segments *= 2)
        for (unsigned i = 0; i < sizeof periods / sizeof *periods; i++)
            fill(max_segments, periods[i]);
}

/* The backlog leaves producers no segment, so the copies need the spare one. */
static void compaction_works_in_a_full_queue(void)
{
    start(8, 0);
    uint32_t count = 0;
    while (try_put(count, LENGTH, count % 8 == 0 ? DELAY : 0) == MPQ_OK)
        count++;
    for (uint32_t id = 0; id < count; id++)
        if (id % 8 != 0)
            ack(take(id));
    for (uint32_t id = 0; id < PER_SEGMENT; id++)
        CHECK(put_with_help(id, DELAY));
    CHECK_EQ(stats().delayed_items, (count + 7) / 8 + PER_SEGMENT);
    end();
}

/* Leaves several batches of delayed items to be compacted, and no ready item. */
static void start_with_compaction_due(void)
{
    start(16, 0);
    uint32_t count = 0;
    while (try_put(count, LENGTH, count % 4 == 0 ? DELAY : 0) == MPQ_OK)
        count++;
    static uint64_t seqs[16 * 2 * PER_SEGMENT], tokens[16 * 2 * PER_SEGMENT];
    uint32_t taken = 0;
    for (uint32_t id = 0; id < count; id++)
        if (id % 4 != 0) {
            const struct delivery delivery = take(id);
            seqs[taken] = delivery.seq;
            tokens[taken++] = delivery.token;
        }
    CHECK_STATUS(mpq_ack_many(consumer, seqs, tokens, taken, nullptr, &error), MPQ_OK, error);
    checkpoint();
}

static void check_compaction_deadline(bool ordered)
{
    start_with_compaction_due();
    if (ordered)
        CHECK_STATUS(mpq_keep_order(consumer, &error), MPQ_OK, error);
    uint64_t moved = stats().moved_items;
    CHECK_EMPTY(); /* A non-blocking reserve moves one batch, which is one item here. */
    CHECK_EQ(stats().moved_items, ++moved);
    const struct mpq_call expired = {.deadline_ns = monotonic};
    CHECK_STATUS(mpq_reserve_wait(consumer, &expired, &error), MPQ_TIMEOUT, error);
    CHECK_EQ(stats().moved_items, ++moved);
    /* The last try after the timeout delivers a ready item, however many the caller wants. */
    static struct mpq_item items[1000];
    uint32_t taken;
    PUT(0, 4, 0);
    CHECK_STATUS(mpq_reserve_many_into(consumer, nullptr, items, 1000, 0, false, &taken, &error),
                 MPQ_OK, error);
    for (uint32_t i = 0; i < taken; i++)
        mpq_segment_release(items[i].segment);
    end();
}

static void compaction_does_not_outlast_a_reserve(void)
{
    check_compaction_deadline(false);
    check_compaction_deadline(true);
}

static void a_moved_suspect_is_not_dead_lettered(void)
{
    start(8, 1);
    PUT(0, LENGTH, 0);
    PUT(1, LENGTH, 0);
    const struct delivery job = take(0); /* It prevents isolation, so the suspect is delayed. */
    for (int attempt = 0; attempt < 2; attempt++) {
        const struct delivery suspect = take(1);
        CHECK_EQ(mpq_abandon(consumer, suspect.seq, suspect.token, MPQ_CAUSE_UNKNOWN, &error),
                 MPQ_OK);
        CHECK_EMPTY();
        monotonic += attempt == 0 ? 10 * SECOND : 0;
    }
    ack(job);
    for (uint32_t id = 2; id < 16 * PER_SEGMENT; id++) {
        CHECK(put_with_help(id, id % 8 == 0 ? DELAY : 0));
        if (id % 8 != 0)
            ack(take(id));
    }
    monotonic += 21 * SECOND;
    const struct delivery moved = take(1);
    CHECK(moved.seq > 16);
    ack(moved);
    CHECK_EQ(stats().dead_items, 0);
    end();
}

enum reader { RESERVE, RANGE, PEEK };

/* Checks that items 0 to count - 1 are delivered in order. The range pass nacks each of them. */
static void check_order(enum reader reader, uint32_t count)
{
    struct mpq_range range = {.end = stats().next_seq};
    struct mpq_item items[16];
    uint32_t found = count;
    if (reader == PEEK)
        CHECK_STATUS(mpq_peek_many(consumer, items, count, &found, &error), MPQ_OK, error);
    CHECK_EQ(found, count);
    for (uint32_t id = 0; id < count; id++, range.first = range.next) {
        struct mpq_item *item = &items[id];
        if (reader == RESERVE) {
            ack(take(id));
            continue;
        }
        if (reader == RANGE) {
            CHECK_STATUS(mpq_reserve_into(consumer, &range, nullptr, item, &error), MPQ_OK, error);
            CHECK_STATUS(mpq_nack(consumer, item->seq, item->token, &error), MPQ_OK, error);
        }
        CHECK(memcmp(item->body, &id, sizeof id) == 0);
        mpq_segment_release(item->segment);
    }
    if (reader == RANGE)
        CHECK_STATUS(mpq_reserve_into(consumer, &range, nullptr, items, &error), MPQ_EMPTY, error);
}

/* Later segments are sparser and are compacted first. The last copy is still unread when the items
 * become due. */
static void items_with_one_due_time_stay_in_order(void)
{
    for (unsigned variant = 0; variant < 6; variant++) {
        start(8, 0);
        uint32_t count = 0;
        for (uint32_t step = 0; stats().moved_items < 2; step++) {
            if (step % PER_SEGMENT == 0) {
                PUT(count, 1000 - 64 * count, DELAY);
                count++;
            }
            PUT(UINT32_MAX, LENGTH, 0);
            ack(take(UINT32_MAX));
            checkpoint();
        }
        CHECK(stats().read_seq < stats().next_seq);
        if (variant % 2 != 0)
            rebuild();
        monotonic += DELAY;
        check_order((enum reader)(variant / 2), count);
        end();
    }
}

/* Items in flight cannot be moved, so their segments are trimmed. */
static void slow_items_do_not_fill_the_smallest_queue(void)
{
    struct delivery slow[8];
    start(4, 0);
    for (uint32_t id = 0; id < 8; id++) {
        PUT(id, 100, 0);
        slow[id] = take(id);
        for (uint32_t i = 0; i < PER_SEGMENT; i++) {
            CHECK(put_with_help(UINT32_MAX, 0));
            ack(take(UINT32_MAX));
        }
    }
    for (uint32_t id = 0; id < 8; id += 2)
        nack(slow[id], DELAY);
    rebuild();
    for (uint32_t id = 1; id < 8; id += 2)
        ack(take(id));
    CHECK_EMPTY();
    monotonic += DELAY + 2 * DUE_UNIT;
    for (uint32_t id = 0; id < 8; id += 2)
        ack(take(id));
    CHECK_EQ(stats().depth + stats().lost_items, 0);
    end();
}

static int failing_msync(mpq_io *io, void *address, size_t bytes)
{
    (void)io, (void)address, (void)bytes;
    errno = EIO;
    return -1;
}

/* Compaction does not return its errors, so close() must report the put that was not flushed. */
static void close_reports_a_flush_that_failed_during_compaction(void)
{
    const struct mpq_call call = FOREVER;
    const struct mpq_options options = {.durability = MPQ_DURABILITY_INTERVAL};
    start_with_compaction_due();
    CHECK_STATUS(mpq_options_set(queue, MPQ_GIVEN_DURABILITY, &options, &call, &error), MPQ_OK,
                 error);
    PUT(0, 4, DELAY);
    table.msync = failing_msync;
    CHECK_EMPTY();
    CHECK_EQ(stats().poison_errno, EIO);
    (void)mpq_consumer_close(consumer, &error);
    mpq_consumer_free(consumer);
    CHECK_STATUS(mpq_close(queue, &call, &error), MPQ_POISONED, error);
    mpq_free(queue);
    fixture_remove(&fixture);
}

/* ---- a simulated disk of `disk_bytes` bytes, which holds the queue's segment files */

static uint64_t disk_bytes, used_bytes;

static int add_usage(const char *path, const struct stat *file, int kind, struct FTW *where)
{
    const char *name = path + where->base;
    if (kind == FTW_F && strcmp(name, "control") != 0 && strcmp(name, "keys") != 0)
        used_bytes += (uint64_t)file->st_blocks * 512;
    return 0;
}

static uint64_t free_bytes(void)
{
    static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER; /* The cursor writer calls this. */
    pthread_mutex_lock(&mutex);
    used_bytes = 0;
    (void)nftw(fixture.path, add_usage, 16, FTW_PHYS);
    const uint64_t bytes = mpq_excess(disk_bytes, used_bytes);
    pthread_mutex_unlock(&mutex);
    return bytes;
}

static int small_statfs(mpq_io *io, int fd, struct statfs *out)
{
    const int rc = mpq_io_system.statfs(io, fd, out);
    out->f_bavail = free_bytes() / (uint64_t)out->f_bsize;
    return rc;
}

static int small_allocate(mpq_io *io, int fd, uint64_t bytes)
{
    if (bytes <= free_bytes())
        return mpq_io_system.allocate(io, fd, bytes);
    errno = ENOSPC;
    return -1;
}

/* Puts an item of any length. Returns false if the disk is full. */
static bool put_sized(uint32_t length, bool delayed)
{
    static uint8_t body[512 << 10];
    uint8_t ext[16] = {MPQ_EXT_NOT_BEFORE, 0, 8, 0};
    const uint64_t due = fake_wall(nullptr) + DELAY;
    const struct mpq_call now = {.deadline_ns = 0};
    const struct mpq_item_in in = {.body = body,
                                   .length = length,
                                   .ext = ext,
                                   .ext_length = delayed ? sizeof ext : 0,
                                   .delayed = delayed};
    uint64_t seq, ticket;
    memcpy(ext + 4, &due, sizeof due);
    const mpq_status status = mpq_put(queue, &in, &now, &seq, &ticket, &error);
    CHECK(status == MPQ_OK || status == MPQ_FLUSH || status == MPQ_NO_SPACE);
    return status != MPQ_NO_SPACE;
}

static uint32_t pick(uint64_t limit)
{
    static uint64_t state = 1;
    return (uint32_t)random_below(&state, limit);
}

/* Fills part of a disk with delayed and acked items, and then leaves the consumer idle. Returns the
 * number of moves. */
static uint64_t check_idle_consumer(uint32_t segment_size, uint64_t disk, uint32_t max_length)
{
    start(64, 0);
    end();
    fixture_make(&fixture);
    args.options.segment_size = segment_size;
    disk_bytes = disk;
    attach();
    close_consumer(consumer);
    table.statfs = small_statfs;
    table.allocate = small_allocate;
    const uint32_t period = 1 + pick(4), count = 1 + pick(2 * disk / max_length);
    uint32_t put = 0, delayed = 0;
    for (; put < count && put_sized(4 + pick(max_length), put % period == 0); put++)
        delayed += put % period == 0;
    consumer = open_consumer(queue);
    for (uint32_t i = delayed; i < put; i++)
        ack(take(0));
    for (uint32_t round = 0, quiet = 0; quiet < 4; round++) {
        const uint64_t moved = stats().moved_items;
        CHECK(moved <= 2 * delayed);
        if (round % 16 == 15) /* The bound must not depend on the memory of one consumer. */
            restart_consumer();
        CHECK_EMPTY();
        checkpoint();
        monotonic += SECOND; /* A failed move is retried after this time. */
        quiet = stats().moved_items == moved ? quiet + 1 : 0;
    }
    const struct mpq_stats idle = stats();
    CHECK_EQ(idle.depth, delayed);
    end();
    return idle.moved_items;
}

static void compaction_ends_on_a_disk_of_any_size(void)
{
    uint64_t moved = 0;
    for (int i = 0; i < 100; i++) {
        const uint32_t segment_size = (64u << 10) << pick(7);
        /* Every other disk is too small for a file of segment_size. */
        const uint64_t disk = segment_size / 2 + pick(i % 2 ? segment_size / 2 : 4 * segment_size);
        const uint32_t max_length = (uint32_t)mpq_min64(segment_size, 512 << 10) >> pick(6);
        moved += check_idle_consumer(segment_size, disk, max_length);
    }
    CHECK(moved != 0);
}

int main(void)
{
    RUN(compaction_ends_on_a_disk_of_any_size);
    RUN(close_reports_a_flush_that_failed_during_compaction);
    RUN(the_queue_is_full_only_if_its_segments_are_dense);
    RUN(compaction_works_in_a_full_queue);
    RUN(compaction_does_not_outlast_a_reserve);
    RUN(a_moved_suspect_is_not_dead_lettered);
    RUN(items_with_one_due_time_stay_in_order);
    RUN(slow_items_do_not_fill_the_smallest_queue);
    return 0;
}
