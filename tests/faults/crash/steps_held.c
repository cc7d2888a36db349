/* steps_held.c - Scenarios with delayed and held items. The survivor advances the clock to make
 * the delayed items due. */
#include <errno.h>
#include <string.h>

#include "log/segment.h"
#include "ack/inflight.h"
#include "retry/compaction.h"

#include "steps.h"

#define DELAY_NS (600000 * MPQ_MS)

static const struct shared *clock_of;

static uint64_t shifted_wall(mpq_io *io)
{
    (void)io;
    return mpq_wall_ns() + clock_of->ahead_ns;
}

static bool disk_is_full;

static int full_statfs(mpq_io *io, int fd, struct statfs *out)
{
    const int rc = mpq_io_system.statfs(io, fd, out);
    if (disk_is_full)
        out->f_bavail = 0;
    return rc;
}

/* A full disk still has room for half a segment. */
static int full_allocate(mpq_io *io, int fd, uint64_t bytes)
{
    if (!disk_is_full || bytes <= 32768)
        return mpq_io_system.allocate(io, fd, bytes);
    errno = ENOSPC;
    return -1;
}

void delay_begin(struct mpq_io *table, const struct shared *shared)
{
    clock_of = shared;
    table->wall_ns = shifted_wall;
    table->statfs = full_statfs;
    table->allocate = full_allocate;
}

/* Adds an extension entry that delays the item by DELAY_NS. */
void delay_entry(struct mpq_item_in *in, uint8_t ext[16])
{
    const uint16_t head[2] = {MPQ_EXT_NOT_BEFORE, 8};
    const uint64_t due = shifted_wall(nullptr) + DELAY_NS;
    memset(ext, 0, 16);
    memcpy(ext, head, sizeof head);
    memcpy(ext + sizeof head, &due, sizeof due);
    in->ext = ext;
    in->ext_length = 16;
    in->delayed = true;
}

static void put_delayed(struct run *run, uint32_t count)
{
    run->puts_delayed = true;
    survivor_put(run, count, 0);
    run->puts_delayed = false;
}

void before_delayed(struct run *run)
{
    put_delayed(run, 2);
    before_few(run);
}

/* Puts a few more items than fit in the ack window. */
void before_full_window(struct run *run)
{
    for (int i = 0; i < 9; i++)
        survivor_put(run, 8, 0);
}

/* Puts items in four segments or more. */
void before_pinned(struct run *run)
{
    survivor_put(run, 3, 0);
    for (int i = 0; i < 10; i++)
        survivor_put(run, 1, 15000);
}

/* Returns false if no item is ready. The caller's process may be the survivor or a child. */
static bool reserve(struct run *run, struct mpq_item *item)
{
    struct mpq_error error;
    const mpq_status status = mpq_reserve_try(run->consumer, item, &error);
    if (status != MPQ_OK && status != MPQ_EMPTY && status != MPQ_AGAIN)
        report_failure(run, status, &error);
    if (status == MPQ_OK)
        mpq_segment_release(item->segment);
    return status == MPQ_OK;
}

/* Consumes until `stop` holds. Keeps the first `slow` items in flight and acks the others. */
static void consume(struct run *run, uint32_t slow, bool (*stop)(const struct mpq_consumer *))
{
    struct mpq_item item;
    for (run->taken = 0; (stop == nullptr || !stop(run->consumer)) && reserve(run, &item);)
        if (run->taken < slow)
            run->items[run->taken++] = item;
        else
            ack_one(run, &item);
}

/* Lets the survivor consume all ready items but the first `slow`, and reclaim segments. Returns
 * true if a compaction is due. */
static bool survivor_consume(struct run *run, uint32_t slow)
{
    struct mpq_error error;
    if (mpq_consumer_open(run->home, &forever, &run->consumer, &error) != MPQ_OK)
        failed("the survivor cannot consume: %s", error.message);
    consume(run, slow, nullptr);
    if (mpq_checkpoint(run->consumer, &forever, &error) != MPQ_OK)
        failed("the survivor's checkpoint: %s", error.message);
    mpq_mutex_lock(&run->consumer->mutex);
    const bool due = mpq_compaction_due(run->consumer);
    mpq_mutex_unlock(&run->consumer->mutex);
    if (mpq_consumer_close(run->consumer, &error) != MPQ_OK)
        failed("the survivor's consumer: %s", error.message);
    mpq_consumer_free(run->consumer);
    return due;
}

/* Leaves three held items in a detached segment, which is followed by a freed one. */
void before_held(struct run *run)
{
    before_pinned(run);
    survivor_consume(run, 3);
    put_delayed(run, 1);
    if (mpq_load(run->home->control->held_segments) == 0)
        failed("no segment is detached");
}

/* Leaves delayed items in so many segments that the next consumer must compact one. */
void before_sparse(struct run *run)
{
    do {
        put_delayed(run, 2);
        survivor_put(run, 1, 20000);
    } while (!survivor_consume(run, 0));
}

/* Leaves delayed items in a detached segment, which only a full disk makes worth compacting. */
void before_one_sparse(struct run *run)
{
    put_delayed(run, 2);
    before_pinned(run);
    survivor_consume(run, 0);
}

static bool is_about_to_hold(const struct mpq_consumer *consumer)
{
    return !mpq_in_window(consumer, consumer->read_seq) ||
           MPQ_POSITION_GEN(consumer->read_position) >
               MPQ_POSITION_GEN(consumer->record.window_position);
}

/* Keeps two items in flight, and consumes until they fill the window or are a segment behind. */
void fill_window(void *argument)
{
    struct run *run = argument;
    child_consume(run);
    consume(run, 2, is_about_to_hold);
}

static bool has_held(const struct mpq_consumer *consumer)
{
    return consumer->record.held_items != 0;
}

/* Consumes until the window start passes the items in flight, then resolves one of them. */
void op_hold(void *argument)
{
    struct run *run = argument;
    const uint32_t slow = run->taken;
    consume(run, 0, has_held);
    if (slow != 0)
        ack_one(run, &run->items[slow - 1]);
}

/* Keeps two items in flight and acks the others, so that the next checkpoint detaches a segment. */
void take_held(void *argument)
{
    struct run *run = argument;
    child_consume(run);
    consume(run, 2, nullptr);
}

void take_held_on_full_disk(void *argument)
{
    disk_is_full = true;
    take_held(argument);
}

/* Fills the disk and the allocated segments, so that compaction needs a new, smaller segment. */
void fill_disk(void *argument)
{
    struct run *run = argument;
    struct mpq_error error;
    disk_is_full = true;
    child_consume(run);
    for (uint32_t id = run->mine; id < run->mine + 3; id++) {
        const uint64_t tail = mpq_tail_position(run->queue->control);
        const uint64_t bytes = mpq_load(mpq_ring_at(run->queue, MPQ_POSITION_GEN(tail))->bytes);
        uint64_t left = bytes - MPQ_POSITION_OFF(tail);
        if (left < 64)
            left = run->queue->segment_size - MPQ_SEGMENT_FIRST;
        const mpq_status status =
            put(run, run->queue, id, 1, (uint32_t)left - MPQ_FRAME_HEADER, &error);
        if (status == MPQ_NO_SPACE)
            return;
        if (status != MPQ_OK)
            report_failure(run, status, &error);
    }
}

/* Detaches and trims the segment of the items in flight. */
void op_trim(void *argument)
{
    struct run *run = argument;
    op_checkpoint(run);
    if (mpq_segment_trimmed_bytes(run->queue, run->consumer->held.segments[0].generation) == 0)
        report_failure(run, MPQ_INTERNAL, &(struct mpq_error){.message = "nothing was trimmed"});
}

/* Reserves the items before the corrupt range and leaves the last one in flight. The range is
 * longer than the ack window, so that item becomes held while the loss is recorded. */
void take_until_lost(void *argument)
{
    struct run *run = argument;
    struct mpq_item item;
    child_consume(run);
    for (uint32_t id = run->base; run->shared->put[id] != CORRUPTED; id++)
        if (run->shared->ack[id] == NOT && reserve(run, &item) &&
            run->shared->put[id + 1] != CORRUPTED)
            ack_one(run, &item);
}

/* Records a completed move. A duplicate left by an earlier kill is still allowed. */
static void moved(struct run *run, uint32_t id, uint8_t before)
{
    run->shared->moved[id] = before == ATTEMPTED ? ATTEMPTED : RETURNED;
}

/* Compacts a segment, unless an earlier child has already done so. */
void op_compact(void *argument)
{
    static const struct mpq_call no_wait = {0, nullptr, nullptr};
    struct run *run = argument;
    struct mpq_error error;
    const uint32_t count = run->next - run->base;
    uint8_t before[IDS];
    memcpy(before, &run->shared->moved[run->base], count);
    memset(&run->shared->moved[run->base], ATTEMPTED, count);
    const mpq_status status = mpq_reserve_wait(run->consumer, &no_wait, &error);
    if (status != MPQ_OK && status != MPQ_TIMEOUT)
        report_failure(run, status, &error);
    if (mpq_load(run->queue->control->moved_items) == 0)
        report_failure(run, MPQ_INTERNAL, &(struct mpq_error){.message = "nothing was compacted"});
    for (uint32_t i = 0; i < count; i++)
        moved(run, run->base + i, before[i]);
}

/* Retries one item in place and requeues another. Only the requeue may leave a duplicate. */
void op_retry(void *argument)
{
    struct run *run = argument;
    struct mpq_error error;
    const struct mpq_item *item = run->items;
    if (run->taken < 3)
        return;
    mpq_status status =
        mpq_nack_delayed(run->consumer, item->seq, item->token, true, DELAY_NS, &error);
    if (status != MPQ_OK)
        report_failure(run, status, &error);
    item += 2;
    const uint8_t before = run->shared->moved[id_of(item)];
    run->shared->moved[id_of(item)] = ATTEMPTED;
    status = mpq_requeue(run->consumer, item->seq, item->token, &error);
    if (status != MPQ_OK)
        report_failure(run, status, &error);
    moved(run, id_of(item), before);
}

void op_put_delayed(void *argument)
{
    struct run *run = argument;
    run->puts_delayed = true;
    op_put(run);
}
