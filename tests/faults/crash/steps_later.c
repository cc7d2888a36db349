/* steps_later.c - the survivor and what is put off: for an hour, by a clock that it moves. */
#include <string.h>

#include "steps.h"

#define DELAY_NS (600000 * MPQ_MS)

static const struct shared *clock_of;

static uint64_t shifted_wall(mpq_io *io)
{
    (void)io;
    return mpq_wall_ns() + clock_of->ahead_ns;
}

void later_begin(struct mpq_io *table, const struct shared *shared)
{
    clock_of = shared;
    table->wall_ns = shifted_wall;
}

/* One entry of an extension: the time, which the survivor's clock passes. */
void later_entry(struct mpq_item_in *in, uint8_t ext[16])
{
    const uint16_t head[2] = {MPQ_EXT_NOT_BEFORE, 8};
    const uint64_t due = shifted_wall(NULL) + DELAY_NS;
    memset(ext, 0, 16);
    memcpy(ext, head, sizeof head);
    memcpy(ext + sizeof head, &due, sizeof due);
    in->ext = ext;
    in->ext_length = 16;
    in->delayed = true;
}

/* Delayed ones, and more behind them than the window of acks holds. */
void before_pinned(struct run *run)
{
    run->puts_later = true;
    survivor_put(run, 4, 0);
    run->puts_later = false;
    for (int i = 0; i < 9; i++)
        survivor_put(run, 8, 0);
}

static uint32_t id_of(const struct mpq_item *item)
{
    uint32_t id;
    memcpy(&id, item->body, 4);
    return id;
}

static mpq_status next(struct run *run, struct mpq_item *item, struct mpq_error *error)
{
    return mpq_reserve_try(run->consumer, item, error);
}

/* Up to where only the delayed ones stand in the way. */
void take_pinned(void *argument)
{
    struct run *run = argument;
    struct mpq_error error;
    struct mpq_item item;
    child_consume(run);
    mpq_status status;
    while ((status = next(run, &item, &error)) == MPQ_OK) {
        run->shared->ack[id_of(&item)] = ASKED;
        mpq_segment_release(item.segment);
        if (mpq_ack(run->consumer, item.seq, item.token, &error) != MPQ_OK)
            complain(run, MPQ_INTERNAL, &error);
        run->shared->ack[id_of(&item)] = RETURNED;
    }
    if (status != MPQ_AGAIN && status != MPQ_EMPTY)
        complain(run, status, &error);
}

/* Whom a death in its move has left twice, a later move does not make one. */
static void moved(struct run *run, uint32_t id, uint8_t before)
{
    run->shared->moved[id] = before == ASKED ? ASKED : RETURNED;
}

void op_unpin(void *argument)
{
    struct run *run = argument;
    struct mpq_error error;
    const uint32_t count = run->next - run->base;
    uint8_t before[IDS];
    memcpy(before, &run->shared->moved[run->base], count);
    memset(&run->shared->moved[run->base], ASKED, count);
    mpq_status status = mpq_reserve_wait(run->consumer, &forever, &error);
    if (status != MPQ_OK)
        complain(run, status, &error);
    for (uint32_t i = 0; i < count; i++)
        moved(run, run->base + i, before[i]);
}

/* One is to be tried later, one goes behind the others. */
void op_retry(void *argument)
{
    struct run *run = argument;
    struct mpq_error error;
    for (uint32_t i = 0; i < 3 && i < run->taken; i += 2) {
        const struct mpq_item *item = &run->items[i];
        const uint8_t before = run->shared->moved[id_of(item)];
        run->shared->moved[id_of(item)] = ASKED;
        mpq_status status =
            i == 0 ? mpq_nack_delayed(run->consumer, item->seq, item->token, 1, DELAY_NS, &error)
                   : mpq_requeue(run->consumer, item->seq, item->token, &error);
        if (status != MPQ_OK)
            complain(run, status, &error);
        moved(run, id_of(item), before);
    }
}

void op_put_later(void *argument)
{
    struct run *run = argument;
    run->puts_later = true;
    op_put(run);
}
