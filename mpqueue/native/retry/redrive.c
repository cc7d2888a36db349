/* redrive.c - Return dead letters to their original queue.
 *
 * I1. Under every durability policy, copies are durable before their originals are acked. A crash
 *     in between leaves both the original and the copy, with the same item id.
 * I2. Copies are appended as one atomic batch and share one flush. */
#include "shm/control.h"
#include "shm/handle.h"
#include "shm/member.h"
#include "producer/put.h"
#include "ack/ack.h"
#include "ack/inflight.h"
#include "ack/reread.h"
#include "retry/item_copy.h"

#define BATCH_ITEMS 256u

struct copies {
    struct mpq_item_copy *items[BATCH_ITEMS];
    struct mpq_item_in in[BATCH_ITEMS];
    uint32_t count;
};

static mpq_status copy(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                       const struct mpq_copy_args *args, uint64_t *bytes,
                       struct mpq_item_copy **out, struct mpq_error *error)
{
    struct mpq_item item;
    /* Count a corrupt item as lost only if it is first in the batch. The caller reports errors only
     * for the first item, so the loss of a later item would go unreported. A later corrupt item
     * ends the batch instead, and comes first in the next call. */
    const bool first = *bytes == 0;
    mpq_status status = mpq_item_reread(consumer, seq, token, first, &item, error);
    if (status != MPQ_OK)
        return status;
    *bytes += MPQ_FRAME_EXTENT(item.ext_length, item.length);
    status = mpq_item_copy_create(consumer->queue, &item, args, out, error);
    const bool intact = mpq_item_intact(consumer, &item, 1);
    mpq_segment_release(item.segment);
    if (status == MPQ_OK && !intact) {
        consumer->queue->io->free(consumer->queue->io, *out);
        status = mpq_fail_stale(consumer, seq, false, error);
    }
    return status;
}

/* Builds in-memory copies of up to one batch of items, and stops at an item that cannot be copied.
 * Returns an error only if the first item cannot be copied. */
static mpq_status gather(struct mpq_consumer *consumer, const uint64_t *seqs,
                         const uint64_t *tokens, uint32_t count, const struct mpq_copy_args *args,
                         struct copies *copies, struct mpq_error *error)
{
    uint64_t bytes = 0;
    while (copies->count < count && copies->count < BATCH_ITEMS &&
           bytes <= consumer->queue->segment_size / 4) {
        struct mpq_item_copy **out = &copies->items[copies->count];
        const mpq_status status =
            copy(consumer, seqs[copies->count], tokens[copies->count], args, &bytes, out, error);
        if (status != MPQ_OK)
            return copies->count == 0 ? status : MPQ_OK;
        copies->in[copies->count++] = (*out)->in;
    }
    return MPQ_OK;
}

static mpq_status send(struct mpq_queue *to, const struct copies *copies,
                       const struct mpq_call *call, uint32_t *count, struct mpq_error *error)
{
    static const struct mpq_call nonblocking = {0, nullptr, nullptr},
                                 unbounded = {UINT64_MAX, nullptr, nullptr};
    uint64_t seq, ticket;
    *count = mpq_batch_fit(to, copies->in, copies->count);
    mpq_status status = mpq_put_moved(to, copies->in, *count, *count > 1 ? &nonblocking : call,
                                      &seq, &ticket, error);
    /* If the batch does not fit, retry with fewer items. Another producer may have taken the free
     * space in the queue, or the disk may have room for only part of the batch. */
    while ((status == MPQ_FULL || status == MPQ_NO_SPACE) && *count > 1) {
        *count = status == MPQ_FULL ? 1 : *count / 2;
        status = mpq_put_moved(to, copies->in, *count, *count > 1 ? &nonblocking : call, &seq,
                               &ticket, error);
    }
    if (status != MPQ_OK && status != MPQ_FLUSH)
        return status;
    return mpq_flush_puts(to, &unbounded, error);
}

mpq_status mpq_redrive(struct mpq_consumer *consumer, const uint64_t *seqs, const uint64_t *tokens,
                       uint32_t count, struct mpq_queue *to, const struct mpq_call *call,
                       uint32_t *moved, struct mpq_error *error)
{
    struct mpq_queue *from = consumer->queue;
    struct copies copies = {.count = 0};
    *moved = 0;
    mpq_status status = mpq_enter(to, call, error);
    if (status != MPQ_OK)
        return status;
    status = mpq_consumer_enter(consumer, error);
    if (status == MPQ_OK) {
        const struct mpq_copy_args args = {.target = MPQ_COPY_TO_ORIGIN,
                                           .max_attempts = mpq_load(to->control->max_attempts)};
        status = gather(consumer, seqs, tokens, count, &args, &copies, error);
        /* Stop counting as an active call on the dead-letter queue before send() waits for space. A
         * signal handler may close that queue during the wait, and the close would deadlock,
         * because it waits for all active calls. */
        mpq_exit(from);
    }
    if (status == MPQ_OK)
        status = send(to, &copies, call, moved, error);
    mpq_exit(to);
    for (uint32_t i = 0; i < copies.count; i++)
        from->io->free(from->io, copies.items[i]);
    /* Ack the dead letters that were copied. An ack fails if the delivery has ended in the
     * meantime, for example through a nack. The item then exists in both queues, with the same item
     * id. */
    if (status == MPQ_OK)
        status = mpq_ack_many(consumer, seqs, tokens, *moved, nullptr, error);
    else
        *moved = 0;
    return status == MPQ_STALE && *moved != 0 ? MPQ_OK : status;
}
