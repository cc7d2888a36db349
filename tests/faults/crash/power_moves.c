/* power_moves.c - items that move to the tail, to be tried again or behind the others, under power
 * cuts: one is there, or settled; until its ack is durable it may be there once more for each of
 * its moves. A durable item stays durable under every policy. */
#include "power.h"

#define APART 8 /* pairs of seeds: one without keys, one with them */
#define CHOSEN 5 /* of so many */

static uint64_t roll(struct run *run)
{
    run->moves_random += 0x9E3779B97F4A7C15ULL;
    return mpq_xxh64(&run->moves_random, sizeof run->moves_random, 1);
}

void moves_begin(struct run *run)
{
    run->has_moves = run->seed / 2 % APART == CHOSEN;
    run->moves_random = run->seed;
}

bool moves_move(struct run *run, const struct mpq_item *item, uint32_t id)
{
    struct oracle *oracle = &run->oracle;
    struct mpq_error error;
    if (!run->has_moves || roll(run) % 3 != 0)
        return false;
    oracle->moves[id]++;
    const bool later = roll(run) % 2 == 0;
    const mpq_status status =
        later ? mpq_nack_delayed(run->consumer, item->seq, item->token, item->attempts, 1, &error)
              : mpq_requeue(run->consumer, item->seq, item->token, &error);
    if (status == MPQ_FULL) /* it is still in hand */
        return false;
    if (status != MPQ_OK)
        fail(run, -1, error.message, id, item->seq);
    return true;
}
