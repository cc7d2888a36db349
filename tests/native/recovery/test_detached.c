/* test_detached.c - Test detached segments, and the loss of such a segment or of the cursor. */
#include <errno.h>
#include <fcntl.h>

#include "shm/meta.h"

#include "timed.h"

#define LENGTH 3000u
#define PER_SEGMENT 16u
#define ITEMS (12 * PER_SEGMENT)
#define EXTENT MPQ_FRAME_EXTENT(0, LENGTH)

/* Segment 1 has three held items, and segment 4 has two. */
static const uint32_t held[] = {2, 3, 9, 3 * PER_SEGMENT + 1, 3 * PER_SEGMENT + 5};
#define HELD (sizeof held / sizeof *held)

static const char *file(const char *name)
{
    static char path[128];
    snprintf(path, sizeof path, "%s/%s", fixture.path, name);
    return path;
}

#define FIRST_SEGMENT file("segment-000000000001")

/* Leaves a closed queue whose only items are the held ones. Item 0 was held and then acked. */
static void prepare(void)
{
    start(16, 0);
    PUT(0, LENGTH, 0);
    const struct delivery slow = take(0);
    for (uint32_t id = 1, next = 0; id < ITEMS; id++) {
        PUT(id, LENGTH, 0);
        const struct delivery delivery = take(id);
        if (next == HELD || id != held[next])
            ack(delivery);
        else if (next++ % 2 == 0)
            nack(delivery, 10 * SECOND);
    }
    ack(slow);
    checkpoint();
    CHECK_EQ(stats().floor, held[0] + 1);
    CHECK_EQ(stats().depth, HELD);
    CHECK(stats().segments <= 4);
    detach();
    monotonic += 11 * SECOND;
}

/* Expects the held items from index `first` on. The other ones must be counted as lost. */
static void drain(uint32_t first)
{
    for (uint32_t i = first; i < HELD; i++) {
        const struct delivery delivery = take(held[i]);
        CHECK_EQ(delivery.attempts, 2);
        ack(delivery);
    }
    CHECK_EMPTY();
    for (int round = 0; round < 2; round++) {
        CHECK_EQ(stats().lost_items, first);
        CHECK_EQ(stats().depth, 0);
        CHECK_EQ(stats().backlog_bytes, 0);
        rebuild();
        CHECK_EMPTY();
    }
    checkpoint();
    CHECK(access(FIRST_SEGMENT, F_OK) != 0);
    end();
}

static void held_items_survive_a_restart_and_a_rebuild(void)
{
    for (int with_rebuild = 0; with_rebuild < 2; with_rebuild++) {
        prepare();
        if (with_rebuild)
            reboot();
        attach();
        CHECK_EQ(stats().floor, held[0] + 1);
        CHECK_EQ(stats().backlog_bytes, HELD * EXTENT);
        drain(0);
    }
}

/* Acked items may be delivered again, but the reclaimed segments must not count as a loss. */
static void held_items_survive_the_loss_of_the_cursor(void)
{
    for (int with_rebuild = 0; with_rebuild < 2; with_rebuild++) {
        prepare();
        CHECK(unlink(file("cursor")) == 0);
        if (with_rebuild)
            reboot();
        attach();
        rebuild();
        for (uint32_t i = 0; i < HELD; i++)
            ack(take(held[i]));
        struct delivery delivery;
        while (mpq_depth(queue) != 0) {
            CHECK_STATUS(try_take(&delivery), MPQ_OK, error);
            ack(delivery);
        }
        CHECK_EMPTY();
        CHECK_EQ(stats().lost_items + stats().loss_events + stats().lost_segments, 0);
        end();
    }
}

static void overwrite(uint64_t offset, size_t bytes)
{
    static uint8_t noise[2 * EXTENT];
    memset(noise, 0xA5, sizeof noise);
    const int fd = open(FIRST_SEGMENT, O_WRONLY);
    CHECK_EQ(pwrite(fd, noise, bytes, (off_t)(MPQ_SEGMENT_FIRST + offset)), bytes);
    CHECK(close(fd) == 0);
}

enum corruption { DELETED, TRUNCATED, HEADERS, BODY, RESOLVED_ITEM, CORRUPTIONS };

/* Corrupts the first segment, and returns the number of held items that this destroys. */
static uint32_t corrupt(enum corruption corruption)
{
    switch (corruption) {
    case DELETED: CHECK(unlink(FIRST_SEGMENT) == 0); return 3;
    case TRUNCATED: CHECK(truncate(FIRST_SEGMENT, 0) == 0); return 3;
    case HEADERS: overwrite(held[0] * EXTENT, 2 * EXTENT); return 2;
    case BODY: overwrite(held[0] * EXTENT + 100, 1); return 1;
    default: overwrite(5 * EXTENT, EXTENT); return 0;
    }
}

static void the_consumer_counts_lost_held_items_exactly_once(void)
{
    for (unsigned round = 0; round < 2 * CORRUPTIONS; round++) {
        prepare();
        const uint32_t lost = corrupt(round / 2);
        if (round % 2 != 0)
            reboot();
        attach();
        if (lost != 0) {
            CHECK_STATUS(try_take(&(struct delivery){}), MPQ_CORRUPT, error);
            CHECK_EQ(error.lost_items, lost);
            CHECK(strstr(error.message, round / 2 < HEADERS ? "is missing" : "segment 1 ") !=
                  nullptr);
        }
        CHECK_EQ(stats().depth, HELD - lost);
        drain(lost);
    }
}

/* The writer thread can save the cursor after the consumer has found the loss, but before the loss
 * is reported. The checkpoint forces that order. */
static void a_reported_loss_is_saved_although_nothing_was_acked(void)
{
    prepare();
    const uint32_t lost = corrupt(TRUNCATED);
    attach();
    checkpoint();
    CHECK(mpq_take_pending_loss(consumer, &error));
    CHECK_EQ(error.lost_items, lost);
    rebuild();
    CHECK(!mpq_take_pending_loss(consumer, &error));
    drain(lost);
}

static void repair_counts_lost_held_items_exactly_once(void)
{
    const struct mpq_call call = FOREVER;
    for (unsigned corruption = 0; corruption < CORRUPTIONS; corruption++) {
        prepare();
        const uint32_t lost = corrupt(corruption);
        for (int round = 0; round < 3; round++) { /* a dry run, the repair, and a second repair */
            struct mpq_repair_report report;
            CHECK_STATUS(mpq_repair_queue(fixture.path, &table, round == 0, &call, &report, &error),
                         MPQ_OK, error);
            CHECK_EQ(report.lost_items, round < 2 ? lost : 0);
            CHECK_EQ(report.items, HELD - lost);
            CHECK(round == 2 || (corruption != HEADERS && corruption != BODY) ||
                  report.quarantined == 1);
        }
        attach();
        drain(lost);
    }
}

static void repair_of_a_poisoned_queue_counts_lost_held_items_once(void)
{
    const struct mpq_call call = FOREVER;
    struct mpq_repair_report report;
    prepare();
    queue = open_queue(&args);
    mpq_poison(queue, EIO, MPQ_STAGE_SEGMENT);
    (void)mpq_close(queue, &call, nullptr);
    mpq_free(queue);
    const uint32_t lost = corrupt(TRUNCATED);
    CHECK_STATUS(mpq_repair_queue(fixture.path, &table, false, &call, &report, &error), MPQ_OK,
                 error);
    CHECK_EQ(report.lost_items, lost);
    attach();
    drain(lost);
}

int main(void)
{
    RUN(held_items_survive_a_restart_and_a_rebuild);
    RUN(held_items_survive_the_loss_of_the_cursor);
    RUN(the_consumer_counts_lost_held_items_exactly_once);
    RUN(a_reported_loss_is_saved_although_nothing_was_acked);
    RUN(repair_counts_lost_held_items_exactly_once);
    RUN(repair_of_a_poisoned_queue_counts_lost_held_items_once);
    return 0;
}
