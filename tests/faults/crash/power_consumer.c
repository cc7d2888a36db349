/* power_consumer.c - The consumer's operations before the power cut.
 *
 * Each run combines some of these features:
 * - Slow items stay in flight until the window is full or they pin segments, and become held.
 *   Their segments are then trimmed.
 * - Delayed puts and delayed nacks detach segments, which leads to compaction.
 * - The disk is nearly full, so compaction starts early and must use a smaller segment.
 * - A requeue copies an item to the tail. A crash may leave one duplicate per copy, but a durable
 *   item stays durable under every policy.
 * - The consumer is killed, and its successor takes over marks and acks that were never synced.
 *
 * Before the power cut, no item may be delivered early or after its ack, and the queue may appear
 * empty only if no item is ready. */
#include <string.h>

#include "shm/sigbus.h"

#include "power.h"

static bool one_in(struct run *run, unsigned n)
{
    return shadow_random(run->world) % n == 0;
}

static void must(const struct run *run, mpq_status status, const struct mpq_error *error)
{
    if (status != MPQ_OK)
        fail(run, -1, error->message, status, 0);
}

void consumer_begin(struct run *run)
{
    run->has_slow_items = one_in(run, 2);
    run->has_delays = one_in(run, 2);
    run->has_kills = one_in(run, 2);
    run->has_moves = !run->has_dead_letters && one_in(run, 5);
    run->world->low = !run->has_dead_letters && one_in(run, 3);
    run->has_delays |= run->world->low;
    run->moving = -1;
}

void delay_until(uint64_t due, struct mpq_item_in *item, uint8_t ext[24])
{
    const uint16_t head[2] = {MPQ_EXT_NOT_BEFORE, sizeof due};
    due += SHADOW_WALL_NS;
    memcpy(ext + item->ext_length, head, sizeof head);
    memcpy(ext + item->ext_length + sizeof head, &due, sizeof due);
    item->ext = ext;
    item->ext_length += 16;
    item->delayed = true;
}

/* A delay ends midway between two ticks, so the oracle need not know the exact time. */
uint64_t consumer_delay(struct run *run)
{
    if (!run->has_delays || !one_in(run, 16))
        return 0;
    return (one_in(run, 2) ? 100 : shadow_random(run->world) % 4) * TICK_NS + TICK_NS / 2;
}

/* Moves the power cut to one of the next few crash points. */
static void cut_soon(struct run *run)
{
    run->world->crash_at = run->world->calls + 1 + shadow_random(run->world) % 12;
}

static void acks_durable(struct oracle *oracle)
{
    for (uint32_t i = 0; i < oracle->items; i++) {
        if (oracle->ack[i] == ATTEMPTED)
            oracle->ack[i] = DURABLE;
        if (oracle->delay[i] == ATTEMPTED)
            oracle->delay[i] = DURABLE;
        if (oracle->dead[i] == DURABLE)
            oracle->dead[i] = RESOLVED;
    }
}

/* The oracle does not know which of the delayed items a compaction selects. The consumer itself may
 * have delayed an item that was in flight during several kills. */
static void note_compaction(struct run *run, bool interrupted)
{
    run->compactions++;
    for (uint32_t id = 0; id < run->oracle.items; id++)
        if (run->oracle.due[id] > run->world->clock_ns || run->oracle.separable[id]) {
            /* The duplicates that earlier kills left are copied too. */
            const unsigned moves = run->oracle.moves[id];
            const unsigned copies = run->oracle.duplicated[id] ? moves + 1 : 1;
            run->oracle.moves[id] = moves + copies < 200 ? moves + copies : 200;
            run->oracle.duplicated[id] |= interrupted;
        }
}

void consumer_interrupted(struct run *run)
{
    if (run->compacting)
        note_compaction(run, true);
    if (run->moving >= 0) {
        run->oracle.moves[run->moving] += run->has_dead_letters;
        run->oracle.duplicated[run->moving] = true;
    }
    /* The consumer dead-letters exhausted items by itself, and a redrive returns both copies. */
    for (uint32_t id = 0; run->options.max_attempts != 0 && id < run->oracle.items; id++)
        if (run->waiting && run->oracle.deliveries[id] >= run->options.max_attempts) {
            run->oracle.moves[id]++;
            run->oracle.duplicated[id] = true;
        }
    run->compacting = run->waiting = false;
    run->moving = -1;
}

void consumer_open(struct run *run)
{
    struct mpq_error error;
    mpq_status status = MPQ_OK;
    if (run->home == nullptr)
        run->home = attach(run->world, &run->options, 0, &status, &error);
    must(run, status, &error);
    must(run, mpq_consumer_open(run->home, &no_timeout, &run->consumer, &error), &error);
    memset(run->in_flight, 0, sizeof run->in_flight);
    run->slow_count = 0;
}

void consumer_reopen(struct run *run)
{
    struct mpq_error error;
    if (run->has_slow_items && !one_in(run, 4)) /* Give slow items time to become held. */
        return;
    must(run, mpq_consumer_close(run->consumer, &error), &error);
    mpq_consumer_free(run->consumer);
    acks_durable(&run->oracle);
    consumer_open(run);
}

void consumer_checkpoint(struct run *run)
{
    struct mpq_error error;
    must(run, mpq_checkpoint(run->consumer, &no_timeout, &error), &error);
    all_durable(&run->oracle, run->oracle.items);
    acks_durable(&run->oracle);
}

static void sync_acks(struct run *run)
{
    struct mpq_error error;
    must(run, mpq_consumer_sync(run->consumer, &error), &error);
    acks_durable(&run->oracle);
}

void consumer_perform(struct run *run, void (*operation)(struct run *run))
{
    struct shadow *world = run->world;
    const bool will_be_killed = run->has_kills && run->consumer != nullptr && one_in(run, 16);
    world->process = 1;
    run->acked_marked = false;
    if (will_be_killed)
        world->kill_at = world->calls + 1 + shadow_random(world) % 6;
    if (setjmp(world->kill) == 0)
        operation(run);
    if (world->kill_at != 0) { /* If the operation has returned, the process dies after it. */
        mpq_guard_top = nullptr;
        shadow_kill(world);
        consumer_interrupted(run);
        for (uint32_t id = 0; id < run->oracle.items; id++) /* It may have died in a reserve. */
            run->oracle.separable[id] |= ++run->oracle.attempts[id] >= 3;
        run->home = nullptr;
        run->kills++;
        consumer_open(run);
        const bool at_once = run->acked_marked && one_in(run, 2);
        if (at_once || one_in(run, 2))
            sync_acks(run);
        if (at_once) /* The successor has synced acks whose marks it has not read yet. */
            world->crash_at = world->calls + 1;
        else if (one_in(run, 8))
            cut_soon(run);
    }
    world->process = 0;
}

/* Lets the consumer compact a segment, dead-letter items, or flush what a dead process left. */
static void wait_for_work(struct run *run)
{
    struct mpq_error error;
    const struct mpq_control *control = run->home->control;
    const uint64_t moved = mpq_load(control->moved_items);
    run->compacting = run->has_delays && mpq_load(control->held_segments) != 0;
    if (run->compacting && one_in(run, 4))
        cut_soon(run);
    else if (run->compacting && run->has_kills && one_in(run, 3))
        run->world->kill_at = run->world->calls + 1 + shadow_random(run->world) % 4;
    run->waiting = true;
    must(run, mpq_reserve_wait(run->consumer, &no_timeout, &error), &error);
    run->compacting = run->waiting = false;
    if (mpq_load(control->moved_items) != moved)
        note_compaction(run, false);
}

static void check_nothing_ready(const struct run *run)
{
    const struct oracle *oracle = &run->oracle;
    if (run->options.max_attempts != 0) /* Any item may be a dead letter or wait for a suspect. */
        return;
    for (uint32_t id = 0; id < oracle->items; id++) {
        const bool visible = oracle->put[id] == DURABLE || run->durability < MPQ_DURABILITY_GROUP;
        if (visible && !oracle->separable[id] && oracle->ack[id] == NOTHING &&
            oracle->dead[id] == NOTHING && !run->in_flight[id] &&
            oracle->due[id] <= run->world->clock_ns && !oracle->duplicated[id])
            fail(run, -1, "a ready item was not delivered", id, oracle->seq[id]);
    }
}

static struct delivery receive(struct run *run, const struct mpq_item *item)
{
    struct oracle *oracle = &run->oracle;
    const uint32_t id = id_of(item);
    if (!body_matches(run->seed, id, item->body, item->length))
        fail(run, -1, "delivered an altered item before the crash", id, item->seq);
    mpq_segment_release(item->segment);
    if (!oracle->duplicated[id]) {
        if (oracle->ack[id] != NOTHING || run->in_flight[id])
            fail(run, -1, "delivered an item that is acked or in flight", id, item->seq);
        if (oracle->due[id] > run->world->clock_ns)
            fail(run, -1, "delivered an item before its due time", id, item->seq);
    }
    oracle->delay[id] = NOTHING;
    oracle->deliveries[id]++;
    oracle->attempts[id] = item->attempts;
    oracle->separable[id] = false;
    run->in_flight[id] = true;
    return (struct delivery){item->seq, item->token, id};
}

/* Randomly dead-letters or requeues the item. Returns whether it did. */
static bool move(struct run *run, const struct delivery *item)
{
    struct mpq_error error;
    run->moving = (int)item->id;
    bool moved = dead_letters_move(run, item);
    if (run->has_moves && one_in(run, 5)) {
        run->oracle.moves[item->id]++;
        const mpq_status status = mpq_requeue(run->consumer, item->seq, item->token, &error);
        moved = !is_refused(run, status); /* Otherwise the item is still in flight. */
        if (moved)
            must(run, status, &error);
    }
    run->moving = -1;
    return moved;
}

/* A redelivered item has a mark even while it is within the ack window. */
static bool is_marked(const struct run *run, const struct delivery *item)
{
    return run->oracle.deliveries[item->id] > 1;
}

/* Moves, nacks or keeps the item, or returns true if the caller should ack it. */
static bool handle(struct run *run, const struct delivery *item)
{
    struct mpq_error error;
    const uint64_t delay = consumer_delay(run);
    run->in_flight[item->id] = false;
    if (move(run, item))
        return false;
    const uint32_t limit = run->options.max_attempts; /* No delay applies at the limit. */
    if (delay != 0 && (limit == 0 || run->oracle.deliveries[item->id] < limit)) {
        run->oracle.due[item->id] = run->world->clock_ns + delay;
        run->oracle.delay[item->id] = ATTEMPTED;
        must(run, mpq_nack_delayed(run->consumer, item->seq, item->token, true, delay, &error),
             &error);
    } else if (one_in(run, 6)) {
        must(run, mpq_nack(run->consumer, item->seq, item->token, &error), &error);
    } else if (run->has_slow_items && run->slow_count < SLOW_MAX &&
               one_in(run, is_marked(run, item) ? 3 : 16)) {
        run->slow[run->slow_count++] = *item;
        run->in_flight[item->id] = true;
    } else {
        return true;
    }
    return false;
}

void consumer_consume(struct run *run)
{
    struct mpq_error error;
    struct mpq_item items[16];
    struct delivery batch[16 + SLOW_MAX];
    uint64_t seqs[16 + SLOW_MAX], tokens[16 + SLOW_MAX];
    uint32_t count = 0, acks = 0;
    if (run->has_delays && one_in(run, 10))
        run->world->clock_ns += TICK_NS;
    /* At times, the disk has no room for a whole segment. Puts then soon fill the last one. */
    if (run->world->low && one_in(run, run->world->max_file == 0 ? 4 : 16))
        run->world->max_file = run->world->max_file == 0 ? run->options.segment_size - 1 : 0;
    const uint32_t want = 1 + (uint32_t)(shadow_random(run->world) % 16);
    const mpq_status status = mpq_reserve_many_try(run->consumer, items, want, 0, &count, &error);
    if (status == MPQ_AGAIN)
        wait_for_work(run);
    else if (status == MPQ_EMPTY)
        check_nothing_ready(run);
    else
        must(run, status, &error);
    for (uint32_t i = 0; i < count; i++)
        batch[i] = receive(run, &items[i]);
    /* A consumer that is about to die resolves its marked items, and leaves their marks
     * unsynced. */
    for (uint32_t i = run->slow_count; i-- > 0;)
        if (one_in(run, run->world->kill_at != 0 && is_marked(run, &run->slow[i]) ? 1 : 30)) {
            batch[count++] = run->slow[i];
            run->slow[i] = run->slow[--run->slow_count];
        }
    for (uint32_t i = 0; i < count; i++)
        if (handle(run, &batch[i]))
            batch[acks++] = batch[i];
    for (uint32_t i = 0; i < acks; i++) { /* An ack has no crash point, so no kill interrupts it. */
        seqs[i] = run->oracle.acked_seq[batch[i].id] = batch[i].seq;
        tokens[i] = batch[i].token;
        run->acked_marked |= run->has_slow_items && is_marked(run, &batch[i]);
        run->oracle.ack[batch[i].id] = ATTEMPTED;
    }
    must(run, mpq_ack_many(run->consumer, seqs, tokens, acks, nullptr, &error), &error);
    if (mpq_ack_needs_sync(run->consumer) || one_in(run, 6))
        sync_acks(run);
}
