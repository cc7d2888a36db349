/* timed.h - A queue with fake clocks and the smallest ack window, for tests of delays and held
 * items. These tests cut no power, so the queue's flushes do nothing. */
#ifndef MPQ_TEST_TIMED_H
#define MPQ_TEST_TIMED_H

#include <signal.h>
#include <stdatomic.h>
#include <sys/wait.h>

#include "base/io.h"
#include "base/util.h"

#include "fixture.h"

#define SECOND 1000000000ULL
#define WINDOW 64u
#define DUE_UNIT (1ULL << MPQ_MARK_DUE_SHIFT)

static struct fixture fixture;
static struct mpq_io table;
static struct mpq_open_args args;
static struct mpq_queue *queue;
static struct mpq_consumer *consumer;
static struct mpq_error error;
static _Atomic uint64_t monotonic = 5 * SECOND, wall_offset = 1000000 * SECOND;

static inline uint64_t fake_monotonic(mpq_io *io)
{
    (void)io;
    return monotonic;
}

static inline uint64_t fake_wall(mpq_io *io)
{
    (void)io;
    return monotonic + wall_offset;
}

static inline int skip_msync(mpq_io *io, void *address, size_t bytes)
{
    (void)io, (void)address, (void)bytes;
    return 0;
}

static inline int skip_sync(mpq_io *io, int fd)
{
    (void)io, (void)fd;
    return 0;
}

static inline void attach(void)
{
    queue = open_queue(&args);
    consumer = open_consumer(queue);
}

static inline void detach(void)
{
    close_consumer(consumer);
    close_queue(queue);
}

/* Creates the queue and its consumer. The items have no limit on attempts if max_attempts is 0. */
static inline void start(uint32_t max_segments, uint32_t max_attempts)
{
    fixture_make(&fixture);
    table = mpq_io_system;
    table.monotonic_ns = fake_monotonic;
    table.wall_ns = fake_wall;
    table.msync = skip_msync;
    table.sync = table.datasync = skip_sync;
    args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    args.options.window_items = WINDOW;
    args.options.max_members = 16;
    args.options.max_segments = max_segments;
    args.options.max_attempts = max_attempts;
    args.io = &table;
    attach();
}

static inline void end(void)
{
    detach();
    fixture_remove(&fixture);
}

/* Gives the queue a backoff with a single step. */
static inline void set_backoff(uint64_t ns)
{
    const struct mpq_call call = FOREVER;
    const struct mpq_options options = {.backoff_count = 1, .backoff_ns = {ns}};
    CHECK_STATUS(mpq_options_set(queue, MPQ_GIVEN_BACKOFF, &options, &call, &error), MPQ_OK, error);
}

static inline void restart_consumer(void)
{
    close_consumer(consumer);
    consumer = open_consumer(queue);
}

/* Makes the next open rebuild the control file. */
static inline void reboot(void)
{
    static unsigned boots;
    char id[32];
    snprintf(id, sizeof id, "boot %u", ++boots);
    CHECK(setenv("MPQ_BOOT_ID", id, 1) == 0);
}

static inline void rebuild(void)
{
    detach();
    reboot();
    attach();
}

static inline void checkpoint(void)
{
    const struct mpq_call call = FOREVER;
    CHECK_STATUS(mpq_checkpoint(consumer, &call, &error), MPQ_OK, error);
}

static inline struct mpq_stats stats(void)
{
    struct mpq_stats result;
    mpq_stats_get(queue, &result);
    CHECK_EQ(result.ready_items + result.reserved_items + result.delayed_items, result.depth);
    return result;
}

/* Puts an item whose body starts with `id`, without waiting for space. */
static inline mpq_status try_put(uint32_t id, uint32_t length, uint64_t delay)
{
    static uint8_t body[4096];
    uint8_t ext[16] = {MPQ_EXT_NOT_BEFORE, 0, 8, 0};
    const uint64_t due = fake_wall(nullptr) + delay;
    const struct mpq_call now = {.deadline_ns = 0};
    const struct mpq_item_in in = {.body = body,
                                   .length = length,
                                   .ext = delay != 0 ? ext : nullptr,
                                   .ext_length = delay != 0 ? sizeof ext : 0,
                                   .delayed = delay != 0};
    uint64_t seq, ticket;
    memcpy(ext + 4, &due, sizeof due);
    memcpy(body, &id, sizeof id);
    const mpq_status status = mpq_put(queue, &in, &now, &seq, &ticket, &error);
    return status == MPQ_FLUSH ? MPQ_OK : status;
}

#define PUT(id, length, delay) CHECK_STATUS(try_put(id, length, delay), MPQ_OK, error)

struct delivery {
    uint64_t seq, token, origin_seq;
    uint32_t id, attempts;
};

/* Reserves an item if one is ready. The work that precedes a delivery must be finite. */
static inline mpq_status try_take(struct delivery *delivery)
{
    const struct mpq_call now = {.deadline_ns = 0};
    struct mpq_item item;
    mpq_status status;
    for (int round = 0; (status = mpq_reserve_try(consumer, &item, &error)) == MPQ_AGAIN; round++) {
        CHECK(round < 100);
        status = mpq_reserve_wait(consumer, &now, &error);
        CHECK(status == MPQ_OK || status == MPQ_TIMEOUT);
    }
    if (status == MPQ_OK) {
        *delivery = (struct delivery){item.seq, item.token, item.origin_seq, 0, item.attempts};
        memcpy(&delivery->id, item.body, sizeof delivery->id);
        mpq_segment_release(item.segment);
    }
    return status;
}

/* Reserves the next item, which must be `id`. */
static inline struct delivery take(uint32_t id)
{
    struct delivery delivery;
    CHECK_STATUS(try_take(&delivery), MPQ_OK, error);
    CHECK_EQ(delivery.id, id);
    return delivery;
}

/* Lets another process reserve the items from `first` up to `end` and then die. */
static inline void crash_with(uint32_t first, uint32_t end)
{
    int status;
    detach();
    const pid_t child = fork();
    if (child == 0) {
        attach();
        for (uint32_t id = first; id < end; id++)
            (void)take(id);
        raise(SIGKILL);
    }
    CHECK(waitpid(child, &status, 0) == child && WIFSIGNALED(status) &&
          WTERMSIG(status) == SIGKILL);
    attach();
}

#define CHECK_EMPTY() CHECK_STATUS(try_take(&(struct delivery){}), MPQ_EMPTY, error)

static inline void ack(struct delivery delivery)
{
    CHECK_STATUS(mpq_ack(consumer, delivery.seq, delivery.token, &error), MPQ_OK, error);
}

static inline void nack(struct delivery delivery, uint64_t delay)
{
    CHECK_STATUS(mpq_nack_delayed(consumer, delivery.seq, delivery.token, true, delay, &error),
                 MPQ_OK, error);
}

#endif
