/* power_dead_letters.c - Check dead letters across power loss.
 *
 * - Under every policy, a dead letter is durable when mpq_dead_letter() returns.
 * - The original is not redelivered once its ack is durable.
 * - An item is dead-lettered only explicitly or after max_attempts deliveries.
 * - A dead letter appears at most twice, plus once for each redrive.
 * - Dead-lettering works after the crash, whatever state dead/ was left in.
 */
#include <stdio.h>
#include <string.h>

#include "power.h"

#define SEED_PERIOD 8 /* in pairs of seeds, one with and one without deduplication */
#define CHOSEN 3 /* the pair in each period that uses dead letters */
#define ATTEMPTS 2

static uint64_t roll(struct run *run)
{
    run->dead_letters_random += 0x9E3779B97F4A7C15ULL;
    return mpq_xxh64(&run->dead_letters_random, sizeof run->dead_letters_random, 0);
}

void dead_letters_begin(struct run *run)
{
    const uint64_t pair = run->seed / 2;
    run->has_dead_letters = pair % SEED_PERIOD == CHOSEN;
    run->dead_letters_random = run->seed;
    if (run->has_dead_letters && pair / SEED_PERIOD % 2 == 0)
        run->options.max_attempts = ATTEMPTS;
}

/* A crash can come after the release of a key and before the oracle counts the last delivery. */
bool may_be_released(const struct run *run, uint32_t id)
{
    const uint32_t limit = run->options.max_attempts;
    return run->oracle.dead[id] != NOTHING ||
           (limit != 0 && run->oracle.deliveries[id] + 1 >= limit);
}

bool dead_letters_move(struct run *run, const struct delivery *item)
{
    struct oracle *oracle = &run->oracle;
    struct mpq_error error;
    const uint32_t id = item->id;
    if (!run->has_dead_letters || roll(run) % 6 != 0)
        return false;
    oracle->dead[id] = ATTEMPTED;
    if (mpq_dead_letter(run->consumer, item->seq, item->token, "power", 5, &error) != MPQ_OK)
        fail(run, -1, error.message, id, item->seq);
    oracle->dead[id] = DURABLE;
    return true;
}

/* Returns NULL if the dead-letter queue does not exist. */
static struct mpq_queue *open_dead_letters(const struct run *run, struct shadow *world, int state)
{
    struct mpq_error error;
    struct mpq_queue *queue;
    char path[300];
    snprintf(path, sizeof path, "%s/dead", world->root);
    struct mpq_open_args args = {.path = path, .io = &world->io};
    mpq_options_default(&args.options);
    mpq_status status = mpq_open(&args, &no_timeout, &queue, &error);
    if (status == MPQ_NOT_A_QUEUE)
        return nullptr;
    if (status != MPQ_OK)
        fail(run, state, error.message, status, 0);
    mpq_semaphore_open(queue, nullptr);
    return queue;
}

static void close_dead_letters(const struct run *run, int state, struct mpq_queue *queue)
{
    struct mpq_error error;
    if (mpq_close(queue, &no_timeout, &error) != MPQ_OK)
        fail(run, state, error.message, 0, 0);
    mpq_free(queue);
}

/* The dead letter is durable, so the item must survive in one of the two queues. */
static mpq_status redrive(struct run *run, struct mpq_consumer *consumer,
                          const struct mpq_item *item, uint32_t id, struct mpq_error *error)
{
    static const struct mpq_call no_wait = {0, nullptr, nullptr};
    uint32_t moved;
    run->oracle.put[id] = DURABLE;
    run->oracle.dead[id] = ATTEMPTED;
    run->oracle.moves[id]++;
    const mpq_status status = mpq_redrive(consumer, &item->seq, &item->token, 1, run->producers[0],
                                          &no_wait, &moved, error);
    return status == MPQ_FULL ? MPQ_OK : status;
}

void dead_letters_drop(struct run *run)
{
    struct mpq_error error = {.message = "no item was delivered"};
    struct mpq_consumer *consumer;
    struct mpq_item item;
    if (!run->has_dead_letters || roll(run) % 4 != 0)
        return;
    struct mpq_queue *queue = open_dead_letters(run, run->world, -1);
    if (queue == nullptr)
        return;
    if (mpq_consumer_open(queue, &no_timeout, &consumer, &error) != MPQ_OK)
        fail(run, -1, error.message, 0, 0);
    mpq_status status = mpq_reserve_try(consumer, &item, &error);
    if (status == MPQ_OK) {
        const uint32_t id = id_of(&item);
        mpq_segment_release(item.segment);
        if (roll(run) % 2 == 0) {
            status = redrive(run, consumer, &item, id, &error);
        } else {
            run->oracle.dropped[id] = true;
            status = mpq_ack(consumer, item.seq, item.token, &error);
        }
    }
    if (status != MPQ_OK && status != MPQ_EMPTY)
        fail(run, -1, error.message, status, 0);
    if (mpq_consumer_close(consumer, &error) != MPQ_OK)
        fail(run, -1, error.message, 0, 0);
    mpq_consumer_free(consumer);
    close_dead_letters(run, -1, queue);
}

/* ---- After the crash */

static bool move_one(const struct run *run, int state, struct mpq_queue *queue,
                     struct mpq_consumer *consumer)
{
    struct mpq_error error = {.message = "no item was delivered"};
    struct mpq_item item;
    uint64_t seq;
    if (!put_one(run, state, queue, consumer, "move", &seq))
        return false;
    mpq_status status = mpq_reserve_try(consumer, &item, &error);
    if (status != MPQ_OK)
        fail(run, state, error.message, status, seq);
    mpq_segment_release(item.segment);
    if (mpq_dead_letter(consumer, item.seq, item.token, "more", 4, &error) != MPQ_OK)
        fail(run, state, error.message, item.seq, seq);
    return true;
}

static void check_dead_letter(const struct run *run, int state, const struct mpq_item *item,
                              uint8_t *dead_letters)
{
    const struct oracle *oracle = &run->oracle;
    const uint32_t id = id_of(item);
    if (id >= oracle->items || oracle->put[id] == NOTHING)
        fail(run, state, "found a dead letter for an item that was never put", id, item->seq);
    if (!body_matches(run->seed, id, item->body, item->length) || item->ext_length == 0)
        fail(run, state, "a dead letter was altered", id, item->seq);
    if (oracle->seq[id] != 0 && item->origin_seq != oracle->seq[id])
        fail(run, state, "a dead letter has the wrong origin_seq", id, item->origin_seq);
    /* The crash may have happened before the oracle counted the last delivery. */
    const bool exhausted =
        run->options.max_attempts != 0 && oracle->deliveries[id] + 1 >= run->options.max_attempts;
    const bool acked = oracle->ack[id] == DURABLE && !oracle->duplicated[id];
    if (acked || (oracle->dead[id] == NOTHING && !exhausted))
        fail(run, state, "an item was dead-lettered without cause", id, item->seq);
    if (++dead_letters[id] > 2 + oracle->moves[id])
        fail(run, state, "an item has too many dead letters", id, item->seq);
}

static void read_dead_letters(const struct run *run, int state, struct mpq_queue *queue, bool moved,
                              uint8_t *dead_letters)
{
    struct mpq_error error = {.message = "no item was delivered"};
    struct mpq_consumer *consumer;
    uint64_t last = 0, others = 0;
    if (mpq_consumer_open(queue, &no_timeout, &consumer, &error) != MPQ_OK)
        fail(run, state, error.message, 0, 0);
    for (;;) {
        struct mpq_item item;
        mpq_status status = mpq_reserve_try(consumer, &item, &error);
        if (status == MPQ_AGAIN && mpq_reserve_wait(consumer, &no_timeout, &error) == MPQ_OK)
            status = mpq_reserve_try(consumer, &item, &error);
        if (status == MPQ_EMPTY)
            break;
        if (status != MPQ_OK)
            fail(run, state, error.message, status, last);
        if (item.seq <= last)
            fail(run, state, "dead letters were delivered out of order", item.seq, last);
        last = item.seq;
        if (item.length == 4 && memcmp(item.body, "move", 4) == 0)
            others++;
        else
            check_dead_letter(run, state, &item, dead_letters);
        mpq_segment_release(item.segment);
        if (mpq_ack(consumer, item.seq, item.token, &error) != MPQ_OK)
            fail(run, state, error.message, 0, 0);
    }
    if (others != moved)
        fail(run, state, "the dead letter added after the crash was not delivered exactly once",
             others, moved);
    if (mpq_consumer_close(consumer, &error) != MPQ_OK)
        fail(run, state, error.message, 0, 0);
    mpq_consumer_free(consumer);
}

/* Returns the number of recoveries of the dead-letter queue. */
static uint64_t check_counters(const struct run *run, int state, struct mpq_queue *queue)
{
    struct mpq_stats stats;
    mpq_stats_get(queue, &stats);
    if (stats.lost_items != 0 || stats.depth != 0)
        fail(run, state, "dead letters were lost or remain after the drain", stats.lost_items,
             stats.depth);
    return stats.recoveries;
}

void dead_letters_drain(const struct run *run, struct shadow *after, int state,
                        struct mpq_queue *queue, struct mpq_consumer *consumer,
                        uint8_t *dead_letters)
{
    memset(dead_letters, 0, ITEMS_MAX);
    if (!run->has_dead_letters)
        return;
    const bool moved = move_one(run, state, queue, consumer);
    struct mpq_queue *dead = open_dead_letters(run, after, state);
    if (dead != nullptr) {
        read_dead_letters(run, state, dead, moved, dead_letters);
        const uint64_t recoveries = check_counters(run, state, dead);
        close_dead_letters(run, state, dead);
        dead = open_dead_letters(run, after, state);
        if (dead == nullptr || check_counters(run, state, dead) != recoveries)
            fail(run, state, "the second open of the dead-letter queue found a different state", 0,
                 0);
        close_dead_letters(run, state, dead);
    } else if (moved) {
        fail(run, state, "the dead-letter queue is missing", 0, 0);
    }
    for (uint32_t id = 0; id < run->oracle.items; id++)
        if (run->oracle.dead[id] >= DURABLE && !run->oracle.dropped[id] && dead_letters[id] == 0)
            fail(run, state, "a dead letter was lost", id, run->oracle.seq[id]);
}
