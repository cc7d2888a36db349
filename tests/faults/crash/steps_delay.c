/* steps_delay.c - Scenarios with delayed items. The survivor advances the clock to make them
 * due. */
#include <string.h>

#include "steps.h"

#define DELAY_NS (600000 * MPQ_MS)

static const struct shared *clock_of;

static uint64_t shifted_wall(mpq_io *io)
{
    (void)io;
    return mpq_wall_ns() + clock_of->ahead_ns;
}

void delay_begin(struct mpq_io *table, const struct shared *shared)
{
    clock_of = shared;
    table->wall_ns = shifted_wall;
}

/* Adds an extension entry that delays the item by DELAY_NS. */
void delay_entry(struct mpq_item_in *in, uint8_t ext[16])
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

/* Puts delayed items, followed by more ready items than fit in the ack window. */
void before_pinned(struct run *run)
{
    run->puts_delayed = true;
    survivor_put(run, 4, 0);
    run->puts_delayed = false;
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

/* Acks ready items until the delayed items block the ack window. */
void take_pinned(void *argument)
{
    struct run *run = argument;
    struct mpq_error error;
    struct mpq_item item;
    child_consume(run);
    mpq_status status;
    while ((status = next(run, &item, &error)) == MPQ_OK) {
        run->shared->ack[id_of(&item)] = ATTEMPTED;
        mpq_segment_release(item.segment);
        if (mpq_ack(run->consumer, item.seq, item.token, &error) != MPQ_OK)
            report_failure(run, MPQ_INTERNAL, &error);
        run->shared->ack[id_of(&item)] = RETURNED;
    }
    if (status != MPQ_AGAIN && status != MPQ_EMPTY)
        report_failure(run, status, &error);
}

/* Records a completed move. A duplicate left by an earlier kill is still allowed. */
static void moved(struct run *run, uint32_t id, uint8_t before)
{
    run->shared->moved[id] = before == ATTEMPTED ? ATTEMPTED : RETURNED;
}

void op_relocate(void *argument)
{
    struct run *run = argument;
    struct mpq_error error;
    const uint32_t count = run->next - run->base;
    uint8_t before[IDS];
    memcpy(before, &run->shared->moved[run->base], count);
    memset(&run->shared->moved[run->base], ATTEMPTED, count);
    mpq_status status = mpq_reserve_wait(run->consumer, &forever, &error);
    if (status != MPQ_OK)
        report_failure(run, status, &error);
    for (uint32_t i = 0; i < count; i++)
        moved(run, run->base + i, before[i]);
}

/* Nacks one item with a delay and requeues another. */
void op_retry(void *argument)
{
    struct run *run = argument;
    struct mpq_error error;
    for (uint32_t i = 0; i < 3 && i < run->taken; i += 2) {
        const struct mpq_item *item = &run->items[i];
        const uint8_t before = run->shared->moved[id_of(item)];
        run->shared->moved[id_of(item)] = ATTEMPTED;
        mpq_status status =
            i == 0 ? mpq_nack_delayed(run->consumer, item->seq, item->token, 1, DELAY_NS, &error)
                   : mpq_requeue(run->consumer, item->seq, item->token, &error);
        if (status != MPQ_OK)
            report_failure(run, status, &error);
        moved(run, id_of(item), before);
    }
}

void op_put_delayed(void *argument)
{
    struct run *run = argument;
    run->puts_delayed = true;
    op_put(run);
}
