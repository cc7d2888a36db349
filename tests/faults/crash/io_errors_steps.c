/* io_errors_steps.c - Script steps for io_errors.c. Each step can be retried after an injected
 * fault. */
#include <stdio.h>
#include <string.h>

#include "io_errors.h"

static bool has_keys(const struct run *run)
{
    return run->policy % 2 == 0; /* true for the durability policies `none` and `group` */
}

mpq_status attach(struct run *run, struct mpq_queue **queue, struct mpq_error *error)
{
    struct mpq_open_args args = {.path = MEMORY_ROOT, .create = true, .io = &run->f->io};
    mpq_options_default(&args.options);
    args.options.segment_size = 65536;
    args.options.max_segments = 8;
    args.options.keep_segments = 1;
    args.options.window_items = 64;
    args.options.max_members = 2;
    args.options.interval_items = 5;
    args.options.durability = run->policy;
    args.options.key_window = has_keys(run) ? 16 : 0;
    mpq_status status = mpq_open(&args, &no_timeout, queue, error);
    if (status == MPQ_OK)
        mpq_semaphore_open(*queue, "/semaphore");
    return status;
}

static void fill(uint32_t id, uint8_t *body, uint32_t length)
{
    memset(body, (int)(id * 7 + 1), length);
    memcpy(body, &id, 4);
}

/* Puts the items twice with their ids as deduplication keys. The second put must add nothing and
 * return the same sequence number. */
static mpq_status put_keyed(struct mpq_queue *queue, struct mpq_item_in *in, uint32_t count,
                            uint32_t first, uint64_t *ticket, struct mpq_error *error)
{
    struct mpq_dedup_batch keyed;
    uint16_t exts[4][4] = {}; /* type, length, id */
    for (uint32_t i = 0; i < count; i++) {
        exts[i][0] = MPQ_EXT_KEY;
        exts[i][1] = 2;
        exts[i][2] = (uint16_t)(first + i);
        in[i].ext = exts[i];
        in[i].ext_length = sizeof exts[i];
    }
    uint64_t seq = 0, duplicate_ticket;
    for (int round = 0;; round++) {
        mpq_status status = mpq_dedup_batch_init(queue, &keyed, in, count, error);
        if (status != MPQ_OK)
            return round == 0 ? status : *ticket != 0 ? MPQ_FLUSH : MPQ_OK;
        status = mpq_put_dedup(queue, &keyed, &no_timeout, round == 0 ? ticket : &duplicate_ticket,
                               error);
        const uint64_t returned_seq = keyed.keys[0].seq;
        mpq_dedup_batch_free(queue, &keyed);
        if (round != 0 && (status == MPQ_OK || status == MPQ_FLUSH) &&
            (returned_seq != seq || keyed.new_count != 0))
            failed("a duplicate key was accepted", "", first, returned_seq);
        if (round != 0)
            return *ticket != 0 ? MPQ_FLUSH : MPQ_OK;
        if (status != MPQ_OK && status != MPQ_FLUSH)
            return status;
        seq = returned_seq;
    }
}

mpq_status put(struct run *run, struct mpq_queue *queue, uint32_t count, bool large,
               struct mpq_error *error)
{
    static uint8_t bodies[4][LENGTH_MAX];
    struct mpq_item_in in[4];
    uint64_t seq, ticket = 0;
    const uint32_t first = run->next;
    const uint32_t delay[4] = {MPQ_EXT_NOT_BEFORE | 8u << 16, (uint32_t)run->due,
                               (uint32_t)(run->due >> 32)};
    run->next += count;
    if (run->next > ITEMS)
        failed("out of ids", "", 0, 0);
    for (uint32_t i = 0; i < count; i++) {
        in[i] =
            (struct mpq_item_in){.body = bodies[i], .length = large ? 9000 : 20 + (first + i) % 50};
        in[i].length = run->length != 0 ? run->length : in[i].length;
        fill(first + i, bodies[i], in[i].length);
        if (run->due != 0) {
            in[i].ext = delay;
            in[i].ext_length = sizeof delay;
            in[i].delayed = true;
        }
    }
    const uint64_t fired = run->f->fired;
    mpq_status status = has_keys(run) && run->due == 0
                            ? put_keyed(queue, in, count, first, &ticket, error)
                            : mpq_put_batch(queue, in, count, &no_timeout, &seq, &ticket, error);
    if (status != MPQ_OK && status != MPQ_FLUSH)
        return status; /* Nothing was published. */
    memset(&run->put[first], UNKNOWN, count);
    if (status == MPQ_FLUSH)
        status = mpq_put_flush(queue, ticket, &no_timeout, error);
    if (status == MPQ_OK)
        memset(&run->put[first], KEPT, count);
    else if (status != MPQ_FLUSH_FAILED && status != MPQ_POISONED)
        failed("a put published its items but returned an error that implies it did not",
               error->message, status, first);
    if (status == MPQ_OK && ticket != 0 && run->f->fired != fired && write_back(run->f->kind) &&
        !run->f->hit_temporary && !is_poisoned(queue))
        failed("a failed writeback was not reported", "", 0, 0);
    return status;
}

mpq_status open_a(struct run *run, struct mpq_error *error)
{
    return attach(run, &run->a, error);
}

mpq_status open_b(struct run *run, struct mpq_error *error)
{
    return attach(run, &run->b, error);
}

mpq_status put_a(struct run *run, struct mpq_error *error)
{
    return put(run, run->a, 1, false, error);
}

/* Gives the header lock a dead owner, so that the put waits on the semaphore and takes over. */
mpq_status put_after_death(struct run *run, struct mpq_error *error)
{
    struct mpq_control *control = run->a->control;
    /* If these calls fail, the core cannot verify that the owner is dead and waits forever. */
    const bool provable = run->f->kind != KIND_locked && run->f->kind != KIND_fstat;
    if (mpq_load(control->owner) == 0 && provable) {
        mpq_counter_add(control->next_incarnation, 1);
        mpq_store(control->owner, mpq_load(control->next_incarnation) << 1);
    }
    return put(run, run->a, 1, false, error);
}

mpq_status put_b(struct run *run, struct mpq_error *error)
{
    return put(run, run->b, 1, false, error);
}

mpq_status put_large(struct run *run, struct mpq_error *error)
{
    return put(run, run->a, 1, true, error);
}

mpq_status put_batch(struct run *run, struct mpq_error *error)
{
    return put(run, run->a, 4, false, error);
}

static void all_kept(struct run *run)
{
    for (uint32_t i = 0; i < run->next; i++)
        if (run->ack[i] == UNKNOWN)
            run->ack[i] = KEPT;
}

static void check_reported(const struct run *run, mpq_status status, uint64_t fired)
{
    if (status == MPQ_OK && run->f->fired != fired && write_back(run->f->kind) &&
        !run->f->hit_temporary && !is_poisoned(run->a))
        failed("a failed writeback was not reported", "", 0, 0);
}

mpq_status flush(struct run *run, struct mpq_error *error)
{
    const uint64_t fired = run->f->fired;
    mpq_status status = mpq_flush(run->a, &no_timeout, error);
    check_reported(run, status, fired);
    if (status == MPQ_OK && run->consumer != nullptr)
        all_kept(run);
    return status;
}

mpq_status consume(struct run *run, struct mpq_error *error)
{
    return mpq_consumer_open(run->a, &no_timeout, &run->consumer, error);
}

void check_item(struct run *run, const struct mpq_item *item)
{
    uint32_t id = ITEMS;
    uint8_t want[LENGTH_MAX];
    if (item->length >= 20 && item->length <= LENGTH_MAX)
        memcpy(&id, item->body, 4);
    if (id >= run->next || run->put[id] == ABSENT)
        failed("delivered an item that was never accepted", "", id, item->seq);
    fill(id, want, item->length);
    if (memcmp(want, item->body, item->length) != 0)
        failed("delivered an item with an altered body", "", id, item->seq);
}

mpq_status reserve(struct run *run, struct mpq_error *error)
{
    uint32_t taken = 0;
    mpq_status status =
        mpq_reserve_many_try(run->consumer, &run->out[run->out_count], 6, 0, &taken, error);
    for (uint32_t i = 0; i < taken; i++)
        check_item(run, &run->out[run->out_count++]);
    return status == MPQ_EMPTY ? MPQ_OK : status;
}

static mpq_status ack_at(struct run *run, uint32_t at, struct mpq_error *error)
{
    uint32_t id;
    if (at >= run->out_count)
        return MPQ_OK;
    const struct mpq_item *item = &run->out[at];
    memcpy(&id, item->body, 4);
    mpq_status status = mpq_ack(run->consumer, item->seq, item->token, error);
    if (status == MPQ_OK && run->ack[id] == ABSENT)
        run->ack[id] = UNKNOWN; /* acked, but not yet durable */
    return status;
}

mpq_status ack_some(struct run *run, struct mpq_error *error)
{
    static const uint32_t order[] = {2, 0, 1, 4};
    for (int i = 0; i < 4; i++) {
        mpq_status status = ack_at(run, order[i], error);
        if (status != MPQ_OK)
            return status;
    }
    return MPQ_OK;
}

mpq_status ack_rest(struct run *run, struct mpq_error *error)
{
    mpq_status status = MPQ_OK;
    for (uint32_t i = 0; i < run->out_count && status == MPQ_OK; i++)
        status = ack_at(run, i, error);
    return status;
}

/* Removes an item from the in-flight list and moves the last entry into its place. */
void forget_item(struct run *run, uint32_t at)
{
    mpq_segment_release(run->out[at].segment);
    run->out[at] = run->out[--run->out_count];
}

static void about_to_move(struct run *run, const struct mpq_item *item)
{
    uint32_t id;
    memcpy(&id, item->body, 4);
    run->moved[id] = true;
    if (run->policy == MPQ_DURABILITY_NONE) /* The copy is no more durable than a new put. */
        run->put[id] = UNKNOWN;
}

mpq_status requeue(struct run *run, struct mpq_error *error)
{
    if (run->out_count < 4)
        return MPQ_OK;
    const struct mpq_item *item = &run->out[3];
    about_to_move(run, item);
    const mpq_status status = mpq_requeue(run->consumer, item->seq, item->token, error);
    if (status == MPQ_OK)
        forget_item(run, 3);
    return status;
}

mpq_status retry(struct run *run, struct mpq_error *error)
{
    if (run->out_count < 4)
        return MPQ_OK;
    const struct mpq_item *item = &run->out[3];
    const mpq_status status =
        mpq_nack_delayed(run->consumer, item->seq, item->token, true, 1, error);
    if (status == MPQ_OK)
        forget_item(run, 3);
    return status;
}

mpq_status sync_acks(struct run *run, struct mpq_error *error)
{
    const uint64_t fired = run->f->fired;
    mpq_status status = mpq_consumer_sync(run->consumer, error);
    check_reported(run, status, fired);
    if (status == MPQ_OK)
        all_kept(run);
    return status;
}

mpq_status checkpoint(struct run *run, struct mpq_error *error)
{
    const uint64_t fired = run->f->fired;
    mpq_status status = mpq_checkpoint(run->consumer, &no_timeout, error);
    check_reported(run, status, fired);
    if (status == MPQ_OK)
        all_kept(run);
    return status;
}

mpq_status set_option(struct run *run, struct mpq_error *error)
{
    struct mpq_options options;
    mpq_options_get(run->a, &options);
    options.capacity = 1000 + run->next;
    return mpq_options_set(run->a, MPQ_GIVEN_CAPACITY, &options, &no_timeout, error);
}

mpq_status seal(struct run *run, struct mpq_error *error)
{
    return mpq_seal(run->a, false, &no_timeout, error);
}

mpq_status unseal(struct run *run, struct mpq_error *error)
{
    return mpq_seal(run->a, true, &no_timeout, error);
}

mpq_status add_key(struct run *run, struct mpq_error *error)
{
    struct mpq_meta_info info;
    mpq_status status = mpq_meta_info_get(run->a, &info, &no_timeout, error);
    if (status != MPQ_OK)
        return status;
    const struct mpq_encryption_key *newest =
        info.encryption_key_count != 0 ? &info.encryption_keys[info.encryption_key_count - 1]
                                       : nullptr;
    const struct mpq_encryption_key key = {.id = info.encryption_key_count + 1};
    return mpq_encryption_key_add(run->a, newest, &key, info.dedup_mask, &no_timeout, error);
}

static void drop_items(struct run *run)
{
    for (uint32_t i = 0; i < run->out_count; i++)
        mpq_segment_release(run->out[i].segment);
    run->out_count = 0;
}

mpq_status close_consumer(struct run *run, struct mpq_error *error)
{
    drop_items(run);
    if (run->consumer == nullptr)
        return MPQ_OK;
    mpq_status status = mpq_consumer_close(run->consumer, error);
    mpq_consumer_free(run->consumer);
    run->consumer = nullptr;
    if (status == MPQ_OK && !is_poisoned(run->a))
        all_kept(run);
    return status;
}

mpq_status close_handle(struct mpq_queue **queue, struct mpq_error *error)
{
    if (*queue == nullptr)
        return MPQ_OK;
    mpq_status status = mpq_close(*queue, &no_timeout, error);
    mpq_free(*queue);
    *queue = nullptr;
    return status;
}

mpq_status close_a(struct run *run, struct mpq_error *error)
{
    return close_handle(&run->a, error);
}

mpq_status close_b(struct run *run, struct mpq_error *error)
{
    return close_handle(&run->b, error);
}

mpq_status reboot(struct run *run, struct mpq_error *error)
{
    (void)error;
    snprintf(run->f->world.boot_id, sizeof run->f->world.boot_id, "boot-%u", run->next);
    return MPQ_OK;
}

static mpq_status repair_as(struct run *run, bool dry, struct mpq_error *error)
{
    struct mpq_repair_report report;
    mpq_status status =
        mpq_repair_queue(MEMORY_ROOT, &run->f->io, dry, &no_timeout, &report, error);
    if (status == MPQ_OK && (report.lost_items != 0 || report.torn_items != 0))
        failed("repair reported corruption in an intact queue", "", report.lost_items,
               report.torn_items);
    return status;
}

mpq_status repair(struct run *run, struct mpq_error *error)
{
    return repair_as(run, false, error);
}

mpq_status repair_dry(struct run *run, struct mpq_error *error)
{
    return repair_as(run, true, error);
}
