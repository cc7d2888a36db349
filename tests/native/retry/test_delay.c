/* test_delay.c - Test delayed items, retries and relocation with fake clocks.
 *
 * usage: test_delay [SEED]. Pass the printed seed to replay a run. */
#include <errno.h>

#include "shm/handle.h"
#include "ack/inflight.h"
#include "ack/timer.h"

#include "fixture.h"

#define SECOND 1000000000ULL
#define WINDOW 256u

static struct fixture fixture;
static struct mpq_io table;
static uint64_t monotonic = 5 * SECOND, wall = 1000000 * SECOND, random_state;
static bool msync_fails;
static struct mpq_consumer *consumer_to_close; /* Another thread closes it during the next msync. */
static pthread_t closer;

static uint64_t fake_monotonic(mpq_io *io)
{
    (void)io;
    return monotonic;
}

static uint64_t fake_wall(mpq_io *io)
{
    (void)io;
    return wall;
}

static void *close_in_thread(void *consumer)
{
    struct mpq_error error;
    CHECK_STATUS(mpq_consumer_close(consumer, &error), MPQ_OK, error);
    return NULL;
}

static int failing_msync(mpq_io *io, void *address, size_t bytes)
{
    struct mpq_consumer *consumer = consumer_to_close;
    consumer_to_close = NULL;
    if (consumer != NULL) {
        CHECK_EQ(pthread_create(&closer, NULL, close_in_thread, consumer), 0);
        while (atomic_load(&consumer->closing) == 0)
            sched_yield();
        for (int i = 0; i < 100 && atomic_load(&consumer->close_finished) == 0; i++)
            io->pause(io, MPQ_MS); /* Give an incorrect close time to finish early. */
    }
    if (!msync_fails)
        return mpq_io_system.msync(io, address, bytes);
    errno = EIO;
    return -1;
}

static void advance_clocks(uint64_t ns)
{
    monotonic += ns;
    wall += ns;
}

static uint64_t random_below(uint64_t sides)
{
    random_state = random_state * 6364136223846793005ULL + 1442695040888963407ULL;
    return (random_state >> 33) % sides;
}

static struct mpq_queue *start(uint32_t max_segments)
{
    fixture_make(&fixture);
    table = mpq_io_system;
    table.monotonic_ns = fake_monotonic;
    table.wall_ns = fake_wall;
    table.msync = failing_msync;
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    args.options.ack_window = WINDOW;
    args.options.segment_size = 65536;
    args.options.max_segments = max_segments;
    args.io = &table;
    return open_queue(&args);
}

static void end(struct mpq_queue *queue)
{
    close_queue(queue);
    fixture_remove(&fixture);
}

static mpq_status put_delayed(struct mpq_queue *queue, uint32_t id, uint32_t length, uint64_t delay,
                              struct mpq_error *error)
{
    static uint8_t body[4096];
    uint8_t ext[16] = {MPQ_EXT_NOT_BEFORE, 0, 8, 0};
    const uint64_t due = wall + delay;
    uint64_t seq, ticket;
    const struct mpq_call call = {0, NULL, NULL};
    memcpy(ext + 4, &due, 8);
    memcpy(body, &id, sizeof id);
    struct mpq_item_in in = {.body = body, .length = length};
    if (delay != 0) {
        in.ext = ext;
        in.ext_length = sizeof ext;
        in.delayed = true;
    }
    const mpq_status status = mpq_put(queue, &in, &call, &seq, &ticket, error);
    return status == MPQ_FLUSH ? MPQ_OK : status;
}

static mpq_status next(struct mpq_consumer *consumer, struct mpq_item *item,
                       struct mpq_error *error)
{
    const struct mpq_call call = {0, NULL, NULL};
    mpq_status status;
    while ((status = mpq_reserve_try(consumer, item, error)) == MPQ_AGAIN) {
        status = mpq_reserve_wait(consumer, &call, error);
        if (status == MPQ_TIMEOUT)
            return mpq_reserve_try(consumer, item, error);
        CHECK_STATUS(status, MPQ_OK, *error);
    }
    return status;
}

static uint64_t scheduled(struct mpq_queue *queue)
{
    struct mpq_stats stats;
    mpq_stats_get(queue, &stats);
    CHECK_EQ(stats.ready_items + stats.reserved_items + stats.scheduled_items, stats.depth);
    return stats.scheduled_items;
}

/* ---- Delays and retries */

static void test_delayed_item_is_skipped_until_due_then_delivered_in_order(void)
{
    struct mpq_queue *queue = start(4);
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_error error;
    struct mpq_item item;
    uint64_t ns;
    CHECK_STATUS(mpq_next_delay(consumer, &ns, &error), MPQ_OK, error);
    CHECK_EQ(ns, UINT64_MAX);
    CHECK_STATUS(put_delayed(queue, 1, 8, 10 * SECOND, &error), MPQ_OK, error);
    CHECK_STATUS(put_delayed(queue, 2, 8, 0, &error), MPQ_OK, error);
    CHECK_STATUS(put_delayed(queue, 3, 8, 0, &error), MPQ_OK, error);
    CHECK_EQ(scheduled(queue), 1);
    item = reserve_ok(consumer);
    CHECK_EQ(item.seq, 2);
    ack_ok(consumer, &item);
    CHECK_STATUS(mpq_next_delay(consumer, &ns, &error), MPQ_OK, error);
    CHECK_EQ(ns, 0);
    advance_clocks(10 * SECOND + (1 << 18));
    item = reserve_ok(consumer);
    CHECK_EQ(item.seq, 1); /* Item 1 is now due, so it is delivered before item 3. */
    CHECK_EQ(scheduled(queue), 0);
    ack_ok(consumer, &item);
    item = reserve_ok(consumer);
    ack_ok(consumer, &item);
    CHECK_EQ(mpq_depth(queue), 0);
    close_consumer(consumer);
    end(queue);
}

static void test_a_due_time_outlives_the_consumer(void)
{
    struct mpq_queue *queue = start(4);
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_error error;
    struct mpq_item item;
    uint64_t ns;
    CHECK_STATUS(put_delayed(queue, 1, 8, 100 * SECOND, &error), MPQ_OK, error);
    CHECK_STATUS(next(consumer, &item, &error), MPQ_EMPTY, error);
    advance_clocks(60 * SECOND);
    close_consumer(consumer);
    consumer = open_consumer(queue);
    CHECK_STATUS(mpq_next_delay(consumer, &ns, &error), MPQ_OK, error);
    CHECK(ns > 39 * SECOND && ns < 41 * SECOND);
    advance_clocks(41 * SECOND);
    item = reserve_ok(consumer);
    ack_ok(consumer, &item);
    close_consumer(consumer);
    end(queue);
}

static void check_remaining_delay(struct mpq_consumer *consumer, uint64_t seconds)
{
    struct mpq_error error;
    uint64_t ns;
    CHECK_STATUS(mpq_next_delay(consumer, &ns, &error), MPQ_OK, error);
    CHECK(ns > (seconds - 1) * SECOND && ns < (seconds + 1) * SECOND);
}

static void test_clock_changes_do_not_extend_a_delay(void)
{
    struct mpq_queue *queue = start(4);
    struct mpq_error error;
    CHECK_STATUS(put_delayed(queue, 1, 8, 100 * SECOND, &error), MPQ_OK, error);
    wall -= 3600 * SECOND; /* The first consumer must wait no longer than the original delay. */
    struct mpq_consumer *consumer = open_consumer(queue);
    check_remaining_delay(consumer, 100);
    close_consumer(consumer);
    wall += 3600 * SECOND;
    advance_clocks(50 * SECOND);
    wall -= 40 * SECOND; /* Start with a clock that is behind, then correct it. */
    consumer = open_consumer(queue);
    check_remaining_delay(consumer, 90);
    wall += 40 * SECOND;
    check_remaining_delay(consumer, 50);
    wall -= 3600 * SECOND; /* Change the clock while the consumer is open. */
    check_remaining_delay(consumer, 50);
    wall += 3600 * SECOND;
    check_remaining_delay(consumer, 50);
    wall += 49 * SECOND;
    check_remaining_delay(consumer, 1);
    advance_clocks(2 * SECOND);
    struct mpq_item item = reserve_ok(consumer);
    ack_ok(consumer, &item);
    close_consumer(consumer);
    end(queue);
}

static void test_retry_copy_keeps_id_and_attempts(void)
{
    struct mpq_queue *queue = start(4);
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_error error;
    CHECK_STATUS(put_delayed(queue, 1, 8, 0, &error), MPQ_OK, error);
    CHECK_STATUS(put_delayed(queue, 2, 8, 0, &error), MPQ_OK, error);
    struct mpq_item first = reserve_ok(consumer), item = first;
    for (uint32_t attempts = 1; attempts < 4; attempts++) {
        CHECK_EQ(item.attempts, attempts);
        CHECK_EQ(item.origin_seq, first.seq);
        CHECK_EQ(item.epoch, first.epoch);
        CHECK_EQ(item.enqueued_at, first.enqueued_at);
        CHECK_STATUS(mpq_nack_delayed(consumer, item.seq, item.token, item.attempts, 5 * SECOND,
                                      &error),
                     MPQ_OK, error);
        CHECK_STATUS(mpq_ack(consumer, item.seq, item.token, &error), MPQ_STALE, error);
        mpq_segment_release(item.segment);
        CHECK_EQ(mpq_depth(queue), 2);
        CHECK_EQ(scheduled(queue), 1);
        if (attempts == 2) { /* The due time must survive a consumer restart. */
            close_consumer(consumer);
            consumer = open_consumer(queue);
        }
        advance_clocks(6 * SECOND);
        item = reserve_ok(consumer);
        if (attempts == 1) {
            CHECK_EQ(item.seq, 2);
            const struct mpq_item second = item;
            item = reserve_ok(consumer);
            CHECK_STATUS(mpq_nack(consumer, second.seq, second.token, &error), MPQ_OK, error);
            mpq_segment_release(second.segment);
        } else if (item.seq == 2) {
            struct mpq_item second = item;
            item = reserve_ok(consumer);
            CHECK_STATUS(mpq_nack(consumer, second.seq, second.token, &error), MPQ_OK, error);
            mpq_segment_release(second.segment);
        }
    }
    struct mpq_stats stats;
    mpq_stats_get(queue, &stats);
    CHECK_EQ(stats.moved_items, 3);
    mpq_segment_release(item.segment);
    close_consumer(consumer);
    end(queue);
}

static void test_item_is_delayed_in_place_if_its_copy_cannot_be_flushed(void)
{
    struct mpq_queue *queue = start(4);
    struct mpq_options options = {.durability = MPQ_DURABILITY_GROUP};
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_call call = FOREVER;
    struct mpq_error error;
    struct mpq_item item;
    CHECK_STATUS(mpq_options_set(queue, MPQ_GIVEN_DURABILITY, &options, &call, &error), MPQ_OK,
                 error);
    CHECK_EQ(put_ok(queue, "one", 3), 1);
    item = reserve_ok(consumer);
    msync_fails = true;
    CHECK_STATUS(mpq_nack_delayed(consumer, item.seq, item.token, 1, SECOND, &error), MPQ_OK,
                 error);
    msync_fails = false;
    mpq_segment_release(item.segment);
    CHECK_STATUS(next(consumer, &item, &error), MPQ_EMPTY, error);
    CHECK_EQ(scheduled(queue), 2); /* The copy exists although its flush failed. */
    advance_clocks(2 * SECOND);
    item = reserve_ok(consumer);
    CHECK_EQ(scheduled(queue), 1);
    CHECK_EQ(item.seq, 1);
    CHECK_EQ(item.attempts, 2);
    mpq_segment_release(item.segment);
    struct mpq_consumer *gone = consumer;
    (void)!mpq_consumer_close(gone, &error);
    mpq_consumer_free(gone);
    (void)!mpq_close(queue, &call, &error);
    mpq_free(queue);
    fixture_remove(&fixture);
}

static void test_close_waits_for_a_requeue_in_progress(void)
{
    struct mpq_queue *queue = start(4);
    struct mpq_error error;
    struct mpq_item item;
    const struct mpq_call call = FOREVER;
    const struct mpq_options options = {.durability = MPQ_DURABILITY_GROUP};
    CHECK_STATUS(mpq_options_set(queue, MPQ_GIVEN_DURABILITY, &options, &call, &error), MPQ_OK,
                 error);
    for (int delayed = 0; delayed < 2; delayed++) {
        struct mpq_consumer *consumer = open_consumer(queue);
        CHECK_STATUS(put_delayed(queue, 7, 8, 0, &error), MPQ_OK, error);
        CHECK_STATUS(mpq_flush(queue, &call, &error), MPQ_OK, error);
        item = reserve_ok(consumer);
        mpq_segment_release(item.segment);
        consumer_to_close = consumer;
        const mpq_status status =
            delayed ? mpq_nack_delayed(consumer, item.seq, item.token, 1, SECOND, &error)
                    : mpq_requeue(consumer, item.seq, item.token, &error);
        CHECK_STATUS(status, MPQ_OK, error);
        CHECK_EQ(pthread_join(closer, NULL), 0);
        mpq_consumer_free(consumer);
        CHECK_EQ(mpq_depth(queue), 1);
        advance_clocks(2 * SECOND);
        consumer = open_consumer(queue);
        item = reserve_ok(consumer);
        ack_ok(consumer, &item);
        close_consumer(consumer);
    }
    end(queue);
}

static void test_delayed_item_limit_is_enforced_until_items_are_delivered(void)
{
    struct mpq_queue *queue = start(4);
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_error error;
    struct mpq_item item;
    for (uint32_t id = 0; id < WINDOW / 2; id++)
        CHECK_STATUS(put_delayed(queue, id, 8, SECOND, &error), MPQ_OK, error);
    CHECK_STATUS(put_delayed(queue, 0, 8, SECOND, &error), MPQ_FULL, error);
    CHECK_EQ(error.reason, MPQ_FULL_SCHEDULED);
    CHECK_STATUS(put_delayed(queue, 0, 8, 0, &error), MPQ_OK, error);
    advance_clocks(2 * SECOND);
    /* The count drops as the scan reaches each item. */
    for (uint32_t id = 0; id <= WINDOW / 2; id++) {
        item = reserve_ok(consumer);
        CHECK_EQ(scheduled(queue), WINDOW / 2 - mpq_min64(id + 1, WINDOW / 2));
        ack_ok(consumer, &item);
    }
    for (uint32_t id = 0; id < WINDOW / 2; id++)
        CHECK_STATUS(put_delayed(queue, id, 8, SECOND, &error), MPQ_OK, error);
    close_consumer(consumer);
    consumer = open_consumer(queue); /* The new consumer must rescan the items. */
    advance_clocks(2 * SECOND);
    item = reserve_ok(consumer);
    mpq_segment_release(item.segment);
    CHECK_EQ(scheduled(queue), WINDOW / 2 - 1);
    close_consumer(consumer);
    end(queue);
}

/* ---- Relocation */

static void test_retries_at_the_delayed_item_limit_do_not_block_ready_items(void)
{
    struct mpq_queue *queue = start(8);
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_error error;
    struct mpq_item item;
    uint32_t id = 0;
    for (; id < WINDOW / 2; id++)
        CHECK_STATUS(put_delayed(queue, id, 8, 1000 * SECOND, &error), MPQ_OK, error);
    CHECK_STATUS(put_delayed(queue, id, 8, 1000 * SECOND, &error), MPQ_FULL, error);
    CHECK_EQ(error.reason, MPQ_FULL_SCHEDULED);
    for (; id < WINDOW * 7 / 8; id++) {
        CHECK_STATUS(put_delayed(queue, id, 8, 0, &error), MPQ_OK, error);
        CHECK_STATUS(next(consumer, &item, &error), MPQ_OK, error);
        mpq_segment_release(item.segment);
        CHECK_STATUS(mpq_nack_delayed(consumer, item.seq, item.token, 1, 900 * SECOND, &error),
                     MPQ_OK, error);
    }
    CHECK_EQ(scheduled(queue), WINDOW * 7 / 8);
    const struct mpq_call no_timeout = {UINT64_MAX, NULL, NULL};
    for (; id < 20 * WINDOW; id++) {
        /* These puts do not block, so they must not race with the thread that frees segments. */
        if (id % 16 == 0)
            CHECK_STATUS(mpq_checkpoint(consumer, &no_timeout, &error), MPQ_OK, error);
        CHECK_STATUS(put_delayed(queue, id, 8, 0, &error), MPQ_OK, error);
        CHECK_STATUS(next(consumer, &item, &error), MPQ_OK, error);
        ack_ok(consumer, &item);
    }
    CHECK_EQ(scheduled(queue), WINDOW * 7 / 8);
    close_consumer(consumer);
    end(queue);
}

static void test_delayed_items_block_neither_the_ack_window_nor_reclamation(void)
{
    struct mpq_queue *queue = start(4);
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_error error;
    struct mpq_item item;
    uint64_t most = 0;
    for (uint32_t id = 0; id < 20; id++)
        CHECK_STATUS(put_delayed(queue, id, 500, 1000 * SECOND + id, &error), MPQ_OK, error);
    for (uint32_t id = 100; id < 6000; id++) {
        uint8_t body[700] = {0};
        memcpy(body, &id, sizeof id);
        put_ok(queue, body, sizeof body); /* This may block until a segment is reclaimed. */
        CHECK_STATUS(next(consumer, &item, &error), MPQ_OK, error);
        uint32_t got;
        memcpy(&got, item.body, sizeof got);
        CHECK_EQ(got, id);
        ack_ok(consumer, &item);
        struct mpq_stats stats;
        mpq_stats_get(queue, &stats);
        most = mpq_max64(most, stats.segments);
    }
    CHECK(most <= 4);
    CHECK_EQ(mpq_depth(queue), 20);
    CHECK_EQ(scheduled(queue), 20);
    advance_clocks(2000 * SECOND);
    bool seen[20] = {false};
    for (int i = 0; i < 20; i++) {
        item = reserve_ok(consumer);
        uint32_t got;
        memcpy(&got, item.body, sizeof got);
        CHECK(got < 20 && !seen[got]);
        CHECK_EQ(item.origin_seq, got + 1);
        CHECK_EQ(item.attempts, 1);
        seen[got] = true;
        ack_ok(consumer, &item);
    }
    CHECK_EQ(mpq_depth(queue), 0);
    close_consumer(consumer);
    end(queue);
}

static void test_relocating_a_delayed_item_frees_a_full_ring(void)
{
    struct mpq_queue *queue = start(4);
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_error error;
    struct mpq_item item;
    mpq_status status;
    uint32_t id = 1;
    CHECK_STATUS(put_delayed(queue, 0, 500, 1000 * SECOND, &error), MPQ_OK, error);
    while ((status = put_delayed(queue, id, 3000, 0, &error)) == MPQ_OK)
        id++;
    CHECK_STATUS(status, MPQ_FULL, error);
    for (uint32_t i = 1; i < id; i++) {
        CHECK_STATUS(next(consumer, &item, &error), MPQ_OK, error);
        ack_ok(consumer, &item);
    }
    CHECK_STATUS(next(consumer, &item, &error), MPQ_EMPTY, error);
    const struct mpq_call call = FOREVER;
    CHECK_STATUS(mpq_checkpoint(consumer, &call, &error), MPQ_OK, error);
    for (uint32_t i = 0; i < id / 2; i++)
        CHECK_STATUS(put_delayed(queue, i, 3000, 0, &error), MPQ_OK, error);
    close_consumer(consumer);
    end(queue);
}

/* ---- Random operations checked against a model */

#define ITEMS 3000u

static struct {
    enum { NOT_PUT, QUEUED, IN_FLIGHT, DONE } state;
    struct mpq_item item;
    uint64_t due, attempts, origin;
    bool in_place; /* No copy was written, so the delay is lost when the consumer closes. */
} model[ITEMS];

static uint64_t copies(struct mpq_queue *queue)
{
    struct mpq_stats stats;
    mpq_stats_get(queue, &stats);
    return stats.moved_items;
}

static uint64_t model_ready_count(void)
{
    uint64_t count = 0;
    for (uint32_t id = 0; id < ITEMS; id++)
        count += model[id].state == QUEUED && model[id].due <= monotonic && !model[id].in_place;
    return count;
}

static void test_random_delays_lose_nothing_and_come_in_time(void)
{
    struct mpq_queue *queue = start(4 + (uint32_t)random_below(20));
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_error error;
    struct mpq_item item;
    uint32_t put = 0, done = 0, moved = 0;
    memset(model, 0, sizeof model);
    for (uint64_t round = 0; done < ITEMS; round++) {
        CHECK(round < 400 * (uint64_t)ITEMS);
        switch (random_below(12)) {
        case 0:
        case 1:
        case 2:
            if (put < ITEMS) {
                const uint64_t delay = random_below(4) == 0 ? random_below(50) * SECOND : 0;
                const uint32_t length = 8 + (uint32_t)random_below(900);
                mpq_status status = put_delayed(queue, put, length, delay, &error);
                if (status == MPQ_FULL)
                    break;
                CHECK_STATUS(status, MPQ_OK, error);
                model[put].state = QUEUED;
                model[put].due = monotonic + delay;
                put++;
            }
            break;
        case 3:
            advance_clocks(random_below(20) == 0 ? random_below(40) * SECOND
                                                 : random_below(SECOND / 10));
            break;
        case 4:
            if (random_below(40) == 0) { /* a new consumer */
                close_consumer(consumer);
                consumer = open_consumer(queue);
                for (uint32_t id = 0; id < ITEMS; id++) {
                    if (model[id].state == IN_FLIGHT) {
                        mpq_segment_release(model[id].item.segment);
                        model[id].state = QUEUED;
                    }
                    if (model[id].in_place)
                        model[id].due = 0;
                }
            }
            break;
        default: {
            mpq_status status = next(consumer, &item, &error);
            if (status != MPQ_OK) {
                CHECK_STATUS(status, MPQ_EMPTY, error);
                mpq_mutex_lock(&consumer->mutex);
                CHECK(model_ready_count() == 0 || consumer->blocked_on_window || put == ITEMS ||
                      mpq_timers_next_timeout(consumer) < SECOND);
                mpq_mutex_unlock(&consumer->mutex);
                advance_clocks(SECOND);
                break;
            }
            uint32_t id;
            memcpy(&id, item.body, sizeof id);
            CHECK(id < ITEMS && model[id].state == QUEUED);
            CHECK(model[id].due <= monotonic);
            CHECK_EQ(item.attempts, ++model[id].attempts);
            if (model[id].attempts == 1)
                model[id].origin = item.origin_seq;
            CHECK_EQ(item.origin_seq, model[id].origin);
            model[id].item = item;
            model[id].state = IN_FLIGHT;
            break;
        }
        }
        for (int i = 0; i < 2; i++) { /* settle some */
            const uint32_t id = (uint32_t)random_below(ITEMS);
            if (model[id].state != IN_FLIGHT)
                continue;
            item = model[id].item;
            mpq_segment_release(item.segment);
            model[id].state = QUEUED;
            switch (random_below(4)) {
            case 0: {
                const uint64_t delay = random_below(30) * SECOND, before = copies(queue);
                CHECK_STATUS(mpq_nack_delayed(consumer, item.seq, item.token, item.attempts, delay,
                                              &error),
                             MPQ_OK, error);
                model[id].due = monotonic + delay;
                model[id].in_place = copies(queue) == before;
                moved += !model[id].in_place;
                break;
            }
            case 1:
                if (mpq_requeue(consumer, item.seq, item.token, &error) != MPQ_OK) {
                    CHECK_EQ(error.status, MPQ_FULL);
                    CHECK_STATUS(mpq_nack(consumer, item.seq, item.token, &error), MPQ_OK, error);
                }
                break;
            default:
                CHECK_STATUS(mpq_ack(consumer, item.seq, item.token, &error), MPQ_OK, error);
                model[id].state = DONE;
                done++;
            }
        }
        if (round % 500 == 0)
            (void)scheduled(queue);
    }
    CHECK(moved > 10);
    CHECK_EQ(mpq_depth(queue), 0);
    CHECK_EQ(scheduled(queue), 0);
    close_consumer(consumer);
    end(queue);
}

int main(int argc, char **argv)
{
    random_state = test_seed(argc, argv);
    RUN(test_delayed_item_is_skipped_until_due_then_delivered_in_order);
    RUN(test_a_due_time_outlives_the_consumer);
    RUN(test_clock_changes_do_not_extend_a_delay);
    RUN(test_clock_changes_do_not_extend_a_delay);
    RUN(test_retry_copy_keeps_id_and_attempts);
    RUN(test_item_is_delayed_in_place_if_its_copy_cannot_be_flushed);
    RUN(test_close_waits_for_a_requeue_in_progress);
    RUN(test_delayed_item_limit_is_enforced_until_items_are_delivered);
    RUN(test_retries_at_the_delayed_item_limit_do_not_block_ready_items);
    RUN(test_delayed_items_block_neither_the_ack_window_nor_reclamation);
    RUN(test_relocating_a_delayed_item_frees_a_full_ring);
    RUN(test_random_delays_lose_nothing_and_come_in_time);
    return 0;
}
