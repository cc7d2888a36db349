/* bitrot_dedup.c - Check deduplication after corruption. */
#include <stdio.h>

#include "shm/control.h"

#include "bitrot.h"

static uint64_t put_key(struct mpq_queue *queue, uint32_t key)
{
    struct mpq_error error;
    struct mpq_item_in in = {.body = "again", .length = 5};
    uint64_t seq = 0;
    if (put_keyed(queue, &in, 1, key, &seq, &error) != MPQ_OK)
        failed(error.message, key, 0);
    return seq;
}

static void take(struct mpq_queue *queue, struct mpq_consumer *consumer, uint64_t count)
{
    const struct mpq_call forever = {UINT64_MAX, nullptr, nullptr};
    struct mpq_error error;
    struct mpq_item item;
    while (count > 0) {
        mpq_status status = mpq_reserve_try(consumer, &item, &error);
        if (status == MPQ_OK) {
            mpq_segment_release(item.segment);
            status = mpq_ack(consumer, item.seq, item.token, &error);
            count--;
        } else if (status == MPQ_AGAIN) {
            status = mpq_reserve_wait(consumer, &forever, &error);
        }
        if (status != MPQ_OK)
            failed("an accepted item was not delivered", status, count);
    }
    if (mpq_depth(queue) != 0)
        failed("the queue holds more items than were accepted", mpq_depth(queue), 0);
}

/* The deduplication table in the control file has no checksums and is rebuilt after a reboot.
 * Corruption there may lose keys or change a sequence number, but must never reject a new key. */
void repeat_keyed_puts(struct store *store, struct mpq_queue *queue, struct mpq_consumer *consumer,
                       const bool *delivered)
{
    const struct contents *contents = &store->sides[QUEUE];
    struct mpq_stats stats;
    uint64_t forgotten = 0, released = 0;
    const uint64_t before = mpq_tail_read(queue->control).next_seq;
    mpq_stats_get(queue, &stats);
    for (uint32_t id = 0; id < store->count; id++) {
        const uint64_t seq = put_key(queue, id);
        const bool duplicate = seq <= contents->last_seq;
        if (duplicate && seq != contents->items[id].seq && !now.redelivers[QUEUE])
            failed("a duplicate put did not return the original sequence number", id, seq);
        if (duplicate)
            continue;
        const bool moved = (now.how & MOVES) != 0 && !contents->items[id].acked && !delivered[id];
        if (moved || store->sides[DEAD_LETTERS].items[id].seq != 0)
            released++;
        else
            forgotten++;
        if (put_key(queue, id) != seq && !now.redelivers[QUEUE])
            failed("a key is accepted twice", id, seq);
    }
    if (now.file_fault < 0 && !now.redelivers[QUEUE] &&
        (stats.keys_corrupt > 1 || forgotten > stats.keys_corrupt))
        failed("more than one key was lost, or the loss was not counted", forgotten,
               stats.keys_corrupt);
    if (put_key(queue, ITEMS) <= contents->last_seq)
        failed("a new key was treated as a duplicate", 0, 0);
    const uint64_t accepted = mpq_tail_read(queue->control).next_seq - before;
    if (accepted != forgotten + released + 1 && !now.redelivers[QUEUE])
        failed("the number of new sequence numbers differs from the number of items added",
               accepted, forgotten + released + 1);
    take(queue, consumer, accepted);
}
