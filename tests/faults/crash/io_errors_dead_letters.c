/* io_errors_dead_letters.c - Script steps that dead-letter and redrive items.
 *
 * After any failure, the item must be in the queue or in the dead-letter queue. A final redrive and
 * drain must therefore deliver every item.
 */
#include <string.h>

#include "io_errors.h"

#define DEAD_LETTERS 16

mpq_status dead_letter(struct run *run, struct mpq_error *error)
{
    uint32_t id;
    if (run->out_count == 0)
        return MPQ_OK;
    const struct mpq_item *item = &run->out[0];
    memcpy(&id, item->body, 4);
    const mpq_status status =
        mpq_dead_letter(run->consumer, item->seq, item->token, "bad", 3, error);
    run->moved[id] = true;
    if (status == MPQ_OK)
        forget_item(run, 0);
    return status;
}

static mpq_status send_all(struct run *run, struct mpq_consumer *consumer, struct mpq_error *error)
{
    struct mpq_item dead_letters[DEAD_LETTERS];
    uint64_t seqs[DEAD_LETTERS], tokens[DEAD_LETTERS];
    uint32_t count = 0, moved = 0;
    mpq_status status =
        mpq_reserve_many_try(consumer, dead_letters, DEAD_LETTERS, 0, &count, error);
    for (uint32_t i = 0; i < count; i++) {
        check_item(run, &dead_letters[i]);
        seqs[i] = dead_letters[i].seq;
        tokens[i] = dead_letters[i].token;
        mpq_segment_release(dead_letters[i].segment);
    }
    for (uint32_t at = 0; at < count && status == MPQ_OK; at += moved)
        status = mpq_redrive(consumer, seqs + at, tokens + at, count - at, run->a, &no_timeout,
                             &moved, error);
    if (status == MPQ_AGAIN && (status = mpq_reserve_wait(consumer, &no_timeout, error)) == MPQ_OK)
        return send_all(run, consumer, error);
    return status == MPQ_EMPTY ? MPQ_OK : status;
}

mpq_status redrive_all(struct run *run, struct mpq_error *error)
{
    const struct mpq_open_args args = {.path = MEMORY_ROOT "/dead", .io = &run->f->io};
    struct mpq_queue *dead;
    struct mpq_consumer *consumer;
    struct mpq_error closing; /* Ignored: lost acks only duplicate dead letters. */
    if (memory_find(&run->f->world, "dead/meta") == nullptr)
        return MPQ_OK;
    mpq_status status = mpq_open(&args, &no_timeout, &dead, error);
    if (status != MPQ_OK)
        return status;
    mpq_semaphore_open(dead, nullptr);
    status = mpq_consumer_open(dead, &no_timeout, &consumer, error);
    if (status == MPQ_OK) {
        status = send_all(run, consumer, error);
        (void)mpq_consumer_close(consumer, &closing);
        mpq_consumer_free(consumer);
    }
    (void)close_handle(&dead, &closing);
    return status;
}
