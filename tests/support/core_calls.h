/* core_calls.h - Shorter forms of the core calls that test programs use most often. */
#ifndef CORE_CALLS_H
#define CORE_CALLS_H

#include "include/mpq.h"

[[nodiscard]] static inline mpq_status mpq_put(struct mpq_queue *queue,
                                               const struct mpq_item_in *item,
                                               const struct mpq_call *call, uint64_t *seq,
                                               uint64_t *ticket, struct mpq_error *error)
{
    return mpq_put_batch(queue, item, 1, call, seq, ticket, error);
}

[[nodiscard]] static inline mpq_status
mpq_reserve_try(struct mpq_consumer *consumer, struct mpq_item *item, struct mpq_error *error)
{
    return mpq_reserve_into(consumer, nullptr, nullptr, item, error);
}

[[nodiscard]] static inline mpq_status mpq_reserve_many_try(struct mpq_consumer *consumer,
                                                            struct mpq_item *items, uint32_t count,
                                                            uint64_t max_bytes, uint32_t *taken,
                                                            struct mpq_error *error)
{
    return mpq_reserve_many_into(consumer, nullptr, items, count, max_bytes, false, taken, error);
}

#endif
