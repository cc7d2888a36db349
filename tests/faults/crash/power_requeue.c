/* power_requeue.c - Check requeued and delayed items across power loss.
 *
 * Both operations copy the item to the tail. A crash may leave one duplicate per copy, but a
 * durable item stays durable under every policy.
 */
#include "power.h"

#define SEED_PERIOD 8 /* in pairs of seeds, one with and one without deduplication */
#define CHOSEN 5 /* the pair in each period that copies items */

static uint64_t roll(struct run *run)
{
    run->moves_random += 0x9E3779B97F4A7C15ULL;
    return mpq_xxh64(&run->moves_random, sizeof run->moves_random, 1);
}

void moves_begin(struct run *run)
{
    run->has_moves = run->seed / 2 % SEED_PERIOD == CHOSEN;
    run->moves_random = run->seed;
}

bool moves_move(struct run *run, const struct mpq_item *item, uint32_t id)
{
    struct oracle *oracle = &run->oracle;
    struct mpq_error error;
    if (!run->has_moves || roll(run) % 3 != 0)
        return false;
    oracle->moves[id]++;
    const bool delayed = roll(run) % 2 == 0;
    const mpq_status status =
        delayed ? mpq_nack_delayed(run->consumer, item->seq, item->token, item->attempts, 1, &error)
                : mpq_requeue(run->consumer, item->seq, item->token, &error);
    if (status == MPQ_FULL) /* The item is still in flight. */
        return false;
    if (status != MPQ_OK)
        fail(run, -1, error.message, id, item->seq);
    return true;
}
