/* timer.h - Deadlines of entries: lease expiry and the due time of delayed items. The caller holds
 * consumer->mutex. */
#ifndef MPQ_ACK_TIMER_H
#define MPQ_ACK_TIMER_H

#include "include/mpq.h"
#include "base/util.h"
#include "ack/inflight.h"

/* The hand-out with this token still has it. */
bool mpq_entry_is_in_flight(const struct mpq_consumer *consumer, const struct mpq_entry *entry,
                            uint64_t seq, uint64_t token);

/* Before the first one is set. False: out of memory. */
bool mpq_timers_init(struct mpq_consumer *consumer);

/* `ns` from now, whether it has one or not. */
void mpq_timer_set(struct mpq_consumer *consumer, struct mpq_entry *entry, uint64_t ns);

/* It has one: there is none any more. */
void mpq_timer_stop(struct mpq_consumer *consumer, struct mpq_entry *entry);

/* It has one: time until then, 0 when it has come. */
uint64_t mpq_timer_remaining(const struct mpq_consumer *consumer, const struct mpq_entry *entry);

/* Time until the first one; UINT64_MAX when there is none. */
uint64_t mpq_timers_next_timeout(const struct mpq_consumer *consumer);

/* An entry whose moment has come, or NULL. *now: 0, or what the last of these calls left there. */
struct mpq_entry *mpq_timers_next_expired(struct mpq_consumer *consumer, uint64_t *now);

static inline bool mpq_lease_is_expired(const struct mpq_consumer *consumer,
                                        const struct mpq_entry *entry)
{
    return MPQ_UNLIKELY(entry->timer != 0) && mpq_timer_remaining(consumer, entry) == 0;
}

/* It is in that state, and the caller sets another one. */
void mpq_delay_end(struct mpq_consumer *consumer, struct mpq_entry *entry);

#endif
