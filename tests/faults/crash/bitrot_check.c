/* bitrot_check.c - Open, drain, use and reopen a corrupt store, and check the results. */
#include <stdio.h>
#include <string.h>

#include "bitrot.h"

static const struct mpq_call forever = {UINT64_MAX, nullptr, nullptr};

static uint64_t counted(const struct mpq_stats *stats)
{
    return stats->lost_items + stats->torn_items;
}

struct seen { /* observations for one queue */
    bool opened;
    bool item[ITEMS];
    /* MPQ_CORRUPT results, items in loss events, and redeliveries of acked items */
    uint64_t events, reported, redelivered;
    struct mpq_stats stats; /* statistics taken after the queue was drained */
};

/* Returns whether max_attempts may have dead-lettered the item during this check. */
static bool is_new(const struct store *store, enum side side, uint32_t id)
{
    return side == DEAD_LETTERS && (now.how & MOVES) != 0 &&
           store->sides[DEAD_LETTERS].items[id].seq == 0 &&
           store->sides[QUEUE].items[id].seq != 0 &&
           (!store->sides[QUEUE].items[id].acked || now.redelivers[QUEUE]);
}

static void check_delivery(struct store *store, enum side side, const struct mpq_item *item,
                           uint64_t *last, struct seen *seen)
{
    const struct contents *contents = &store->sides[side];
    const struct expected *expected = contents->items;
    uint32_t id = ITEMS;
    if (item->length >= 4)
        memcpy(&id, item->body, 4);
    if (id >= store->count || item->length != store->lengths[id] ||
        !body_matches(id, item->body, item->length))
        failed("delivered an item that was never put", id, item->seq);
    if (seen->item[id])
        failed("an item was delivered twice", id, item->seq);
    seen->item[id] = true;
    if (item->seq > *last)
        *last = item->seq;
    else if (item->attempts <= 2) /* An item that has failed twice may be overtaken. */
        failed("out of order", item->seq, *last);
    if (is_new(store, side, id)) {
        if (item->seq <= contents->last_seq || item->ext_length == 0 ||
            item->origin_seq != store->sides[QUEUE].items[id].seq)
            failed("a dead letter has the wrong origin_seq", id, item->seq);
        return;
    }
    expected += id;
    if (item->seq != expected->seq)
        failed("an item has the wrong sequence number", id, item->seq);
    if (hash_of_ext(item) != expected->ext)
        failed("an item has the wrong extension", id, item->seq);
    if (item->segment->generation != expected->generation)
        failed("an item was read from the wrong segment", id, item->segment->generation);
    if (expected->acked)
        seen->redelivered++;
}

static void drain(struct store *store, enum side side, struct mpq_queue *queue,
                  struct mpq_consumer *consumer, struct seen *seen)
{
    struct mpq_error error;
    uint64_t last = 0;
    for (int idle = 0; idle < 40;) {
        struct mpq_item item;
        mpq_status status = mpq_reserve_try(consumer, &item, &error);
        if (status == MPQ_OK) {
            check_delivery(store, side, &item, &last, seen);
            mpq_segment_release(item.segment);
            if (mpq_ack(consumer, item.seq, item.token, &error) != MPQ_OK)
                failed(error.message, item.seq, 0);
        } else if (status == MPQ_CORRUPT) {
            seen->events++;
            if (seen->events > 1000)
                failed("corruption is reported endlessly", 0, 0);
        } else if (status == MPQ_EMPTY || status == MPQ_AGAIN) {
            if (mpq_depth(queue) == 0)
                return;
            idle++;
            status = mpq_reserve_wait(consumer, &forever, &error);
            if (status != MPQ_OK)
                failed(error.message, status, 0);
        } else {
            failed(error.message, status, last);
        }
    }
    failed("the remaining items are never delivered", mpq_depth(queue), last);
}

static void one_more(struct store *store, enum side side, struct mpq_queue *queue,
                     struct mpq_consumer *consumer)
{
    struct mpq_error error;
    struct mpq_item item;
    struct mpq_item_in in = {.body = "next", .length = 4};
    uint64_t seq, syncs = store->world.syncs;
    if (put_all(queue, &in, 1, &seq, &error) != MPQ_OK)
        failed(error.message, 0, 0);
    if (store->world.syncs == syncs)
        failed("a put returned without a flush", 0, 0);
    if (seq <= store->sides[side].last_seq)
        failed("a sequence number was reused", seq, 0);
    mpq_status status = MPQ_EMPTY;
    for (int i = 0; i < 40 && status == MPQ_EMPTY; i++) {
        status = mpq_reserve_try(consumer, &item, &error);
        if (status == MPQ_EMPTY && mpq_reserve_wait(consumer, &forever, &error) != MPQ_OK)
            failed(error.message, 0, 0);
    }
    if (status != MPQ_OK || item.seq != seq || item.length != 4 ||
        memcmp(item.body, "next", 4) != 0)
        failed("a new item was not delivered", status, seq);
    mpq_segment_release(item.segment);
    if (mpq_ack(consumer, item.seq, item.token, &error) != MPQ_OK)
        failed(error.message, 0, 0);
}

static void leave(struct store *store, struct mpq_queue *queue, struct mpq_consumer *consumer)
{
    struct mpq_error error;
    if (mpq_consumer_close(consumer, &error) != MPQ_OK ||
        mpq_close(queue, &no_wait, &error) != MPQ_OK)
        failed(error.message, 0, 0);
    mpq_consumer_free(consumer);
    mpq_free(queue);
    if (memory_leaks(&store->world) != 0)
        failed("resources leaked", memory_leaks(&store->world), 0);
}

static void check_reopen(struct store *store, enum side side, const struct mpq_stats *first)
{
    struct mpq_error error;
    struct mpq_consumer *consumer;
    struct mpq_item item;
    struct mpq_stats stats;
    mpq_status status;
    struct mpq_queue *queue = attach(store, side, &status, &error);
    if (queue == nullptr || mpq_consumer_open(queue, &no_wait, &consumer, &error) != MPQ_OK)
        failed(error.message, status, 1);
    status = mpq_reserve_try(consumer, &item, &error);
    /* An idle consumer first leaves the segment of an oversized item. */
    if (status == MPQ_AGAIN && mpq_reserve_wait(consumer, &no_wait, &error) == MPQ_OK)
        status = mpq_reserve_try(consumer, &item, &error);
    mpq_stats_get(queue, &stats);
    if (status != MPQ_EMPTY || stats.depth != 0 || counted(&stats) != counted(first))
        failed("the second open found a different state", status, stats.depth);
    leave(store, queue, consumer);
}

static bool refusal(mpq_status status)
{
    return status == MPQ_FORMAT || status == MPQ_NOT_A_QUEUE || status == MPQ_CORRUPT;
}

static uint64_t digest(const struct memory *world)
{
    uint64_t sum = 0;
    for (int i = 0; i < MEMORY_FILES; i++)
        if (world->files[i].used && world->files[i].links != 0)
            sum += mpq_xxh64(world->files[i].data, world->files[i].bytes,
                             mpq_xxh64(world->files[i].name, strlen(world->files[i].name), 0));
    return sum;
}

/* Repairs both queues after a dry run. Returns false if the dry run refused the files. */
static bool repaired(struct store *store, uint64_t *lost)
{
    struct memory *world = &store->world;
    struct mpq_error error;
    struct mpq_repair_report dry, report;
    const uint64_t was = digest(world);
    mpq_status status = mpq_repair_queue(MEMORY_ROOT, &world->io, true, &no_wait, &dry, &error);
    if (digest(world) != was)
        failed("a dry run of repair changed files", status, 0);
    const bool may_refuse = now.file_fault >= 0 && refusal(status);
    if (status == MPQ_OK)
        status = mpq_repair_queue(MEMORY_ROOT, &world->io, false, &no_wait, &report, &error);
    if (status != MPQ_OK && !may_refuse)
        failed(error.message, status, 0);
    if (memory_leaks(world) != 0)
        failed("repair leaked resources", memory_leaks(world), 0);
    if (status != MPQ_OK)
        return false;
    *lost = report.lost_items;
    return true;
}

static void limit_attempts(struct mpq_queue *queue)
{
    struct mpq_error error;
    struct mpq_options options;
    mpq_options_get(queue, &options);
    options.max_attempts = 2;
    if (mpq_options_set(queue, MPQ_GIVEN_MAX_ATTEMPTS, &options, &no_wait, &error) != MPQ_OK)
        failed(error.message, 0, 0);
}

static void exercise_queue(struct store *store, enum side side, struct seen *seen)
{
    struct memory *world = &store->world;
    struct mpq_error error;
    struct mpq_consumer *consumer;
    struct mpq_event_info info;
    mpq_status status;
    const uint64_t was = now.file_fault >= 0 ? digest(world) : 0;
    struct mpq_queue *queue = attach(store, side, &status, &error);
    if (queue == nullptr) {
        now.refused = true;
        if (now.file_fault < 0 || !now.hit[side] || !refusal(status))
            failed(error.message, status, 0);
        if (digest(world) != was)
            failed("a failed open changed files", status, 0);
        if (memory_leaks(world) != 0)
            failed("a failed open leaked resources", memory_leaks(world), 0);
        return;
    }
    seen->opened = true;
    if (side == QUEUE && (now.how & MOVES) != 0)
        limit_attempts(queue);
    if (mpq_consumer_open(queue, &no_wait, &consumer, &error) != MPQ_OK)
        failed(error.message, 0, 0);
    drain(store, side, queue, consumer, seen);
    mpq_stats_get(queue, &seen->stats);
    if ((mpq_events_take(queue, &info) & MPQ_EVENT_LOSS) != 0)
        seen->reported += info.lost_items;
    if (side == QUEUE && store->keyed)
        repeat_keyed_puts(store, queue, consumer, seen->item);
    one_more(store, side, queue, consumer);
    leave(store, queue, consumer);
    check_reopen(store, side, &seen->stats);
}

struct sums {
    uint64_t lost, missing; /* counted by the queue, and observed by the test */
};

static void check_counts(struct store *store, enum side side, const struct seen seen[SIDES],
                         struct sums *sums)
{
    const struct contents *contents = &store->sides[side];
    const struct mpq_stats *stats = &seen[side].stats;
    uint64_t missing = 0, moved = 0;
    for (uint32_t id = 0; id < store->count; id++) {
        const bool gone =
            side == QUEUE && seen[DEAD_LETTERS].item[id] && is_new(store, DEAD_LETTERS, id);
        const bool unacked = contents->items[id].seq != 0 && !contents->items[id].acked;
        missing += unacked && !seen[side].item[id] && !gone;
        moved += gone;
    }
    if (side == QUEUE && !now.redelivers[QUEUE] &&
        moved != stats->dead_items - contents->before.dead_items)
        failed("dead_items does not match the new dead letters", moved, stats->dead_items);
    if (side == QUEUE && now.last_batch_untraceable)
        missing -= LAST_BATCH;
    const uint64_t lost = counted(stats) - counted(&contents->before);
    /* In a destroyed range, a gap is indistinguishable from an item. */
    if (!now.unknown[side] &&
        (lost < missing || lost > missing + (now.file_fault >= 0 ? contents->gaps : 0)))
        failed("loss is not counted exactly", missing, lost);
    if (now.file_fault < 0 && stats->torn_items != contents->before.torn_items)
        failed("flushed items are counted as torn", missing, stats->torn_items);
    if (seen[side].redelivered != 0 && !now.redelivers[side])
        failed("acked items were redelivered", seen[side].redelivered, 0);
    if (stats->depth != 0 || stats->backlog_bytes != 0)
        failed("depth or backlog is not 0 after the drain", stats->depth, stats->backlog_bytes);
    if ((now.how & REPAIRED) != 0 ? seen[side].events != 0
                                  : now.file_fault < 0 && seen[side].events != missing)
        failed("wrong number of MPQ_CORRUPT reports", missing, seen[side].events);
    if ((now.how & REPAIRED) == 0 &&
        seen[side].reported != stats->lost_items - contents->before.lost_items)
        failed("loss events do not match lost_items", seen[side].reported, stats->lost_items);
    sums->lost += stats->lost_items - contents->before.lost_items;
    sums->missing += missing;
}

/* Checks each queue that the corruption, a repair or dead-lettering may have affected. */
void check_store(struct store *store)
{
    struct seen seen[SIDES] = {};
    struct sums sums = {0, 0};
    uint64_t reported = 0;
    snprintf(store->world.boot_id, sizeof store->world.boot_id, "boot-%s",
             (now.how & OTHER_BOOT) != 0 ? "b" : "a");
    store->world.clock_ns += store->held ? 2 * HOUR_NS : 0; /* The delayed items become due. */
    if ((now.how & REPAIRED) != 0 && !repaired(store, &reported))
        return;
    const bool all = now.file_fault >= 0 || (now.how & (REPAIRED | MOVES)) != 0;
    for (int side = 0; side < SIDES; side++)
        if (all || now.hit[side])
            exercise_queue(store, (enum side)side, &seen[side]);
    for (int side = 0; side < SIDES; side++)
        if (seen[side].opened)
            check_counts(store, (enum side)side, seen, &sums);
    if ((now.how & REPAIRED) != 0 && reported != sums.lost)
        failed("the repair report does not match lost_items", reported, sums.lost);
    if (now.file_fault < 0 && sums.missing > 1)
        failed("more than one item lost", sums.missing, 0);
}
