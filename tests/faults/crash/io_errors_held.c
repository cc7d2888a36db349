/* io_errors_held.c - Script steps that hold items and compact their segments. */
#include <string.h>

#include "shm/control.h"
#include "log/segment.h"

#include "io_errors.h"

static uint32_t id_of(const struct mpq_item *item)
{
    uint32_t id;
    memcpy(&id, item->body, 4);
    return id;
}

mpq_status put_delayed(struct run *run, struct mpq_error *error)
{
    run->due = run->f->io.wall_ns(&run->f->io) + DELAY_NS;
    run->moved[run->next] = true; /* A compaction may copy any delayed item. */
    const mpq_status status = put(run, run->a, 1, false, error);
    run->due = 0;
    return status;
}

/* Puts an item so large that no two share a segment. */
mpq_status put_segment(struct run *run, struct mpq_error *error)
{
    /* A fault can postpone reclamation, and no background thread runs here to retry it. */
    const uint64_t next = MPQ_POSITION_GEN(mpq_tail_position(run->a->control)) + 1;
    if (run->f->fired != 0 && !mpq_ring_has_space(run->a, next))
        return MPQ_OK;
    run->length = LENGTH_MAX;
    const mpq_status status = put(run, run->a, 1, false, error);
    run->length = 0;
    return status;
}

/* Puts more items than fit in the ack window. */
mpq_status put_window(struct run *run, struct mpq_error *error)
{
    mpq_status status = MPQ_OK;
    while (status == MPQ_OK && run->next < 66)
        status = put(run, run->a, 4, false, error);
    return status;
}

/* Reserves an item and leaves it in flight. */
mpq_status keep_one(struct run *run, struct mpq_error *error)
{
    const mpq_status status = mpq_reserve_try(run->consumer, &run->out[run->out_count], error);
    if (status == MPQ_OK)
        check_item(run, &run->out[run->out_count++]);
    return status == MPQ_EMPTY || status == MPQ_AGAIN ? MPQ_OK : status;
}

/* Delays the second item in flight, after reserving it if necessary. */
mpq_status delay_one(struct run *run, struct mpq_error *error)
{
    mpq_status status = run->out_count < 2 ? keep_one(run, error) : MPQ_OK;
    if (status != MPQ_OK || run->out_count < 2)
        return status;
    const struct mpq_item *item = &run->out[1];
    run->moved[id_of(item)] = true;
    status = mpq_nack_delayed(run->consumer, item->seq, item->token, true, DELAY_NS, error);
    if (status == MPQ_OK)
        forget_item(run, 1);
    return status;
}

mpq_status ack_ready(struct run *run, struct mpq_error *error)
{
    struct mpq_item item;
    mpq_status status;
    while ((status = mpq_reserve_try(run->consumer, &item, error)) == MPQ_OK) {
        check_item(run, &item);
        run->ack[id_of(&item)] = UNKNOWN;
        mpq_segment_release(item.segment);
        if (mpq_ack(run->consumer, item.seq, item.token, error) != MPQ_OK)
            failed("an ack failed", error->message, item.seq, 0);
    }
    return status == MPQ_EMPTY || status == MPQ_AGAIN ? MPQ_OK : status;
}

/* A compaction does not report its failure, because the consumer retries it later. */
mpq_status compact(struct run *run, struct mpq_error *error)
{
    static const struct mpq_call no_wait = {0, nullptr, nullptr};
    const mpq_status status = mpq_reserve_wait(run->consumer, &no_wait, error);
    if (run->f->fired == 0 && mpq_load(run->a->control->moved_items) == 0)
        failed("nothing was compacted", "", status, 0);
    return status == MPQ_TIMEOUT ? MPQ_OK : status;
}
