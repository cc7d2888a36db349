/* test_error_paths.c - A call that fails partway must leave the consumer's state consistent. */
#include <errno.h>
#include <fcntl.h>

#include "log/segment.h"
#include "ack/corruption.h"
#include "ack/inflight.h"
#include "retry/compaction.h"
#include "retry/dead_letter.h"

#include "timed.h"

static int no_threads(mpq_io *io, pthread_t *thread, void *(*run)(void *), void *argument)
{
    (void)io, (void)thread, (void)run, (void)argument;
    return EAGAIN;
}

static void resize_first_segment(uint64_t bytes)
{
    char name[MPQ_NAME_MAX];
    mpq_segment_name(mpq_load(queue->control->oldest_generation), name);
    const int fd = openat(mpq_dir_fd(queue), name, O_RDWR);
    CHECK(fd >= 0 && ftruncate(fd, (off_t)bytes) == 0 && close(fd) == 0);
}

/* Inverts the byte at `offset` in the frame of the item that was delivered last. */
static void corrupt(struct delivery item, uint64_t offset)
{
    offset += MPQ_POSITION_OFF(mpq_window_entry(consumer, item.seq)->position);
    consumer->segment->base[offset] ^= 0xFF;
}

static void test_a_dead_letter_is_not_moved_again_after_its_commit_fails(void)
{
    static const uint8_t body[32000];
    struct mpq_item items[3];
    uint32_t found;
    start(16, 1);
    table.spawn = no_threads;
    for (int i = 0; i < 3; i++)
        put_ok(queue, body, sizeof body); /* Each item needs its own segment. */
    (void)take(0);
    nack(take(0), 0);
    CHECK_STATUS(mpq_reserve_try(consumer, items, &error), MPQ_AGAIN, error);
    /* Once the scan is two segments ahead, the next commit writes a mark for the first item. */
    CHECK_STATUS(mpq_peek_many(consumer, items, 1, &found, &error), MPQ_OK, error);
    mpq_segment_release(items[0].segment);
    resize_first_segment(MPQ_SEGMENT_FIRST);
    (void)mpq_dead_letter_run(consumer);
    resize_first_segment(args.options.segment_size);
    checkpoint();
    CHECK_EQ(mpq_load(queue->control->dead_items), 1);
    CHECK_EQ(mpq_depth(queue), 2);
    end();
}

static void start_with_a_truncated_second_item(void)
{
    start(16, 1); /* This limit disables the fast path, which reads a batch before reserving it. */
    PUT(0, 4000, 0);
    PUT(1, 4000, 0);
    resize_first_segment(MPQ_SEGMENT_FIRST + MPQ_PAGE);
}

static void test_a_batch_returns_the_items_that_it_reserved_before_a_sigbus(void)
{
    struct mpq_item items[2];
    uint32_t taken;
    start_with_a_truncated_second_item();
    CHECK_STATUS(mpq_reserve_many_try(consumer, items, 2, 0, &taken, &error), MPQ_OK, error);
    CHECK_EQ(taken, 1);
    ack_ok(consumer, items);
    CHECK_STATUS(mpq_reserve_many_try(consumer, items, 2, 0, &taken, &error), MPQ_SYSTEM, error);
    resize_first_segment(args.options.segment_size);
    end();
}

static void test_a_run_returns_the_items_that_it_reserved_before_a_sigbus(void)
{
    struct mpq_run run = {.wanted = 2, .length = 4000};
    start_with_a_truncated_second_item();
    CHECK_STATUS(mpq_reserve_run(consumer, &run, &error), MPQ_OK, error);
    CHECK_EQ(run.count, 1);
    mpq_segment_release(run.segment);
    CHECK_STATUS(mpq_reserve_run(consumer, &run, &error), MPQ_SYSTEM, error);
    resize_first_segment(args.options.segment_size);
    end();
}

static mpq_status redrive(const struct delivery *items, uint32_t count, uint32_t *moved)
{
    const uint64_t seqs[] = {items[0].seq, items[count - 1].seq};
    const uint64_t tokens[] = {items[0].token, items[count - 1].token};
    return mpq_redrive(consumer, seqs, tokens, count, queue, &FOREVER, moved, &error);
}

static void test_a_redrive_reports_the_corruption_of_a_later_item(void)
{
    struct delivery items[2];
    uint32_t moved;
    start(16, 0);
    for (uint32_t i = 0; i < 2; i++) {
        PUT(i, 4, 0);
        items[i] = take(i);
    }
    corrupt(items[1], MPQ_FRAME_HEADER);
    CHECK_STATUS(redrive(items, 2, &moved), MPQ_OK, error);
    CHECK_EQ(moved, 1);
    CHECK_STATUS(redrive(items + 1, 1, &moved), MPQ_CORRUPT, error);
    CHECK_EQ(stats().lost_items, 1);
    end();
}

static void test_a_failed_redrive_reports_no_item_as_moved(void)
{
    uint32_t moved;
    start(16, 0);
    PUT(0, 4, 0);
    const struct delivery item = take(0);
    CHECK_STATUS(mpq_seal(queue, false, &FOREVER, &error), MPQ_OK, error);
    CHECK_STATUS(redrive(&item, 1, &moved), MPQ_SEALED, error);
    CHECK_EQ(moved, 0);
    end();
}

static void test_other_deferred_errors_do_not_hide_a_loss(void)
{
    const struct mpq_error memory = {.status = MPQ_MEMORY};
    const struct mpq_error loss = {.status = MPQ_CORRUPT, .generation = 7, .lost_items = 1};
    start(16, 0);
    mpq_defer_error(consumer, &memory);
    mpq_defer_error(consumer, &loss);
    mpq_defer_error(consumer, &memory);
    CHECK(mpq_take_pending_loss(consumer, &error));
    CHECK(error.generation == 7 && error.lost_items == 1);
    end();
}

static int failing_msync(mpq_io *io, void *address, size_t bytes)
{
    (void)io, (void)address, (void)bytes;
    errno = EIO;
    return -1;
}

/* The state is that after a process has died while it changed the policy from `none` to `group`. */
static void test_an_open_does_not_advance_the_watermark_without_a_flush(void)
{
    const struct mpq_options options = {.durability = MPQ_DURABILITY_GROUP};
    const uint64_t watermark = MPQ_POSITION(1, MPQ_SEGMENT_FIRST);
    start(16, 0);
    PUT(0, 4, 0);
    ack(take(0));
    CHECK_STATUS(mpq_options_set(queue, MPQ_GIVEN_DURABILITY, &options, &FOREVER, &error), MPQ_OK,
                 error);
    const int fd = openat(mpq_dir_fd(queue), "control", O_RDWR);
    detach();
    CHECK(pwrite(fd, &watermark, 8, offsetof(struct mpq_control, durable_position)) == 8);
    CHECK(close(fd) == 0);
    table.msync = failing_msync;
    queue = open_queue(&args);
    CHECK_EQ(mpq_load(queue->control->durable_position), watermark);
    (void)mpq_close(queue, &FOREVER, &error);
    mpq_free(queue);
    fixture_remove(&fixture);
}

static void *no_memory(mpq_io *io, size_t bytes)
{
    (void)io, (void)bytes;
    return nullptr;
}

static void test_a_nack_without_memory_is_finished_by_the_next_reserve(void)
{
    start(16, 0);
    table.spawn = no_threads;
    set_backoff(SECOND);
    for (uint32_t id = 0; id < 4; id++)
        PUT(id, 4, 0);
    const struct delivery failed = take(0), released = take(1), running = take(2);
    table.alloc = no_memory;
    CHECK_STATUS(mpq_nack(consumer, failed.seq, failed.token, &error), MPQ_MEMORY, error);
    CHECK_STATUS(mpq_unreserve(consumer, released.seq, released.token, &error), MPQ_MEMORY, error);
    CHECK_STATUS(try_take(&(struct delivery){}), MPQ_MEMORY, error);
    table.alloc = mpq_io_system.alloc;
    CHECK_EQ(take(1).attempts, 1);
    CHECK_STATUS(mpq_ack(consumer, failed.seq, failed.token, &error), MPQ_STALE, error);
    ack(take(3));
    CHECK_EMPTY();
    monotonic += SECOND;
    CHECK_EQ(take(0).attempts, 2);
    ack(running);
    end();
}

static void *(*writer_main)(void *);
static _Atomic bool writer_ended;

static void *run_writer(void *argument)
{
    (void)writer_main(argument);
    writer_ended = true;
    return nullptr;
}

static int spawn_and_start_closing(mpq_io *io, pthread_t *thread, void *(*run)(void *),
                                   void *argument)
{
    writer_main = run;
    queue->close_started = 1;
    return mpq_io_system.spawn(io, thread, run_writer, argument);
}

/* Puts a delayed item that looks like a copy of item `seq` made by compaction. */
static void put_copy(uint64_t seq)
{
    uint8_t ext[56] = {MPQ_EXT_NOT_BEFORE, 0, 8, [16] = MPQ_EXT_ORIGIN, 0, 32};
    uint64_t due = fake_wall(nullptr) + SECOND, epoch = queue->control->epoch, ticket;
    memcpy(ext + 4, &due, 8);
    memcpy(ext + 20, mpq_item_uuid(queue, epoch), 16);
    memcpy(ext + 36, &epoch, 8);
    memcpy(ext + 44, &seq, 8);
    const struct mpq_item_in in = {.body = "", .ext = ext, .ext_length = 56, .delayed = true};
    CHECK_STATUS(mpq_put(queue, &in, &FOREVER, &seq, &ticket, &error), MPQ_OK, error);
}

static void test_a_peek_agrees_with_a_reserve_if_corruption_follows_a_copy(void)
{
    struct mpq_item item;
    start(16, 0);
    PUT(0, 4, 0);
    const struct delivery original = take(0);
    ack(original);
    PUT(1, 4, 2 * SECOND);
    put_copy(original.seq);
    const uint64_t offset = MPQ_POSITION_OFF(mpq_tail_position(queue->control));
    PUT(2, 4, 0);
    consumer->segment->base[offset + MPQ_FRAME_HEADER] ^= 0xFF;
    monotonic += 2 * SECOND;
    /* Pretend that a later copy is due together with item 1, so that the peek reads ahead. */
    mpq_mutex_lock(&consumer->mutex);
    mpq_compaction_note_copy(consumer, mpq_tail_position(queue->control), fake_wall(nullptr));
    mpq_mutex_unlock(&consumer->mutex);
    CHECK_STATUS(mpq_consumer_peek(consumer, &item, &error), MPQ_OK, error);
    mpq_segment_release(item.segment);
    CHECK_EQ(take(0).seq, item.seq);
    CHECK_STATUS(mpq_consumer_peek(consumer, &item, &error), MPQ_CORRUPT, error);
    CHECK_STATUS(try_take(&(struct delivery){}), MPQ_CORRUPT, error);
    end();
}

/* Finding a held item missing starts the writer thread. The handle then starts to close. */
static void test_a_failed_open_stops_the_cursor_writer(void)
{
    struct delivery items[3];
    start(16, 0);
    table.spawn = no_threads;
    for (uint32_t i = 0; i < 3; i++) {
        PUT(i, 4, 0);
        items[i] = take(i);
    }
    corrupt(items[2], offsetof(struct mpq_frame, seq));
    for (uint32_t i = 0; i < 3; i++)
        nack(items[i], SECOND + i * 100 * SECOND);
    close_consumer(consumer);
    monotonic += 10 * SECOND;
    table.spawn = spawn_and_start_closing;
    CHECK_STATUS(mpq_consumer_open(queue, &FOREVER, &consumer, &error), MPQ_CLOSED, error);
    CHECK(writer_ended);
    queue->close_started = 0;
    table.spawn = no_threads;
    consumer = open_consumer(queue);
    CHECK_STATUS(try_take(&items[0]), MPQ_CORRUPT, error);
    CHECK_EQ(stats().lost_items, 1);
    end();
}

static int opens_left;
static unsigned segment_syncs;

static int failing_open(mpq_io *io, int dirfd, const char *name, int flags, mode_t mode)
{
    if (--opens_left != 0)
        return mpq_io_system.open(io, dirfd, name, flags, mode);
    errno = EMFILE;
    return -1;
}

static int count_msync(mpq_io *io, void *address, size_t bytes)
{
    (void)io, (void)address;
    segment_syncs += bytes == args.options.segment_size;
    return 0;
}

/* Runs `scenario` once for each open() that it makes after it sets opens_left to `failing`. */
static void fail_each_open(void (*scenario)(int failing))
{
    for (int failing = 1, reached = 1; reached; failing++) {
        start(16, 0);
        table.spawn = no_threads;
        restart_consumer();
        table.open = failing_open;
        table.msync = count_msync;
        scenario(failing);
        reached = opens_left <= 0;
        opens_left = 0;
        end();
    }
}

/* Opens a handle that has not mapped the segment of the items that were put so far. */
static void reopen_unmapped(void)
{
    for (int i = 0; i < 16; i++)
        PUT(99, 4000, 0);
    detach();
    queue = open_queue(&args);
}

static void open_consumer_with_retry(int failing)
{
    opens_left = failing;
    if (mpq_consumer_open(queue, &FOREVER, &consumer, &error) != MPQ_OK)
        consumer = open_consumer(queue);
    table.open = mpq_io_system.open;
}

static void control_file_is_reused(int failing)
{
    const uint64_t epoch = queue->control->epoch;
    for (int i = 0; i < 12; i++)
        PUT(0, 4000, 0);
    detach();
    opens_left = failing;
    if (mpq_open(&args, &FOREVER, &queue, &error) != MPQ_OK)
        queue = open_queue(&args);
    CHECK_EQ(queue->control->epoch, epoch);
    table.open = mpq_io_system.open;
    consumer = open_consumer(queue);
}

static void delayed_items_are_counted(int failing)
{
    PUT(0, 4, SECOND);
    reopen_unmapped();
    opens_left = failing;
    (void)stats();
    table.open = mpq_io_system.open;
    CHECK_EQ(stats().delayed_items, 1);
    consumer = open_consumer(queue);
}

static void retry_delays_are_synced(int failing)
{
    PUT(0, 4, 0);
    PUT(1, 4, 0);
    (void)take(0);
    nack(take(1), SECOND);
    const uint64_t read_position = consumer->read_position;
    reopen_unmapped();
    mpq_store(queue->control->read_position, read_position); /* as if the consumer had died */
    segment_syncs = 0;
    open_consumer_with_retry(failing);
    CHECK_EQ(segment_syncs, 1);
}

/* Of two held items, one is corrupt and the other has a delayed copy in a later segment. */
static void copies_and_losses_are_found(int failing)
{
    static const uint8_t body[32000];
    PUT(0, 4, 0);
    PUT(1, 4, 0);
    const struct delivery original = take(0), lost = take(1);
    corrupt(lost, offsetof(struct mpq_frame, seq));
    nack(original, SECOND);
    nack(lost, SECOND);
    close_consumer(consumer);
    monotonic += 10 * SECOND;
    for (int i = 0; i < 3; i++) {
        put_ok(queue, body, sizeof body);
        if (i == 1)
            put_copy(original.seq);
    }
    close_queue(queue);
    queue = open_queue(&args);
    open_consumer_with_retry(failing);
    CHECK_EQ(consumer->delays.count, 1);
    CHECK(mpq_take_pending_loss(consumer, &error));
}

static void test_a_transient_open_failure_has_no_lasting_effect(void)
{
    fail_each_open(control_file_is_reused);
    fail_each_open(delayed_items_are_counted);
    fail_each_open(retry_delays_are_synced);
    fail_each_open(copies_and_losses_are_found);
}

int main(void)
{
    RUN(test_a_dead_letter_is_not_moved_again_after_its_commit_fails);
    RUN(test_a_batch_returns_the_items_that_it_reserved_before_a_sigbus);
    RUN(test_a_run_returns_the_items_that_it_reserved_before_a_sigbus);
    RUN(test_a_redrive_reports_the_corruption_of_a_later_item);
    RUN(test_a_failed_redrive_reports_no_item_as_moved);
    RUN(test_other_deferred_errors_do_not_hide_a_loss);
    RUN(test_a_nack_without_memory_is_finished_by_the_next_reserve);
    RUN(test_a_peek_agrees_with_a_reserve_if_corruption_follows_a_copy);
    RUN(test_an_open_does_not_advance_the_watermark_without_a_flush);
    RUN(test_a_failed_open_stops_the_cursor_writer);
    RUN(test_a_transient_open_failure_has_no_lasting_effect);
    return 0;
}
