/* timer.h - Deadlines of entries: lease expiry and the due time of delayed items. The caller holds
 * consumer->mutex. */
#ifndef MPQ_ACK_TIMER_H
#define MPQ_ACK_TIMER_H

#include "include/mpq.h"
#include "base/util.h"
#include "ack/inflight.h"

/* Returns true if `token` identifies the current delivery and its lease has not expired. */
bool mpq_entry_is_in_flight(const struct mpq_consumer *consumer, const struct mpq_entry *entry,
                            uint64_t seq, uint64_t token);

/* Allocates the heap if necessary. Call before mpq_timer_set(). Returns false if out of memory. */
bool mpq_timers_init(struct mpq_consumer *consumer);

/* Sets or replaces the entry's deadline, `ns` nanoseconds from now. */
void mpq_timer_set(struct mpq_consumer *consumer, struct mpq_entry *entry, uint64_t ns);

/* Replaces the entry's deadline with that of `other`, so that both expire together. Both deadlines
 * must exist. */
void mpq_timer_align(struct mpq_consumer *consumer, struct mpq_entry *entry,
                     const struct mpq_entry *other);

/* Removes the entry's deadline, which must exist. */
void mpq_timer_stop(struct mpq_consumer *consumer, struct mpq_entry *entry);

/* Returns the nanoseconds until the entry's deadline, which must exist, or 0 if it has passed. */
uint64_t mpq_timer_remaining(const struct mpq_consumer *consumer, const struct mpq_entry *entry);

/* Returns the nanoseconds until the earliest deadline, or UINT64_MAX if there is none. */
uint64_t mpq_timers_next_timeout(const struct mpq_consumer *consumer);

/* Returns an entry whose deadline has passed, or NULL. *now caches the time between calls and must
 * initially be 0. */
struct mpq_entry *mpq_timers_next_expired(struct mpq_consumer *consumer, uint64_t *now);

static inline bool mpq_lease_is_expired(const struct mpq_consumer *consumer,
                                        const struct mpq_entry *entry)
{
    return MPQ_UNLIKELY(entry->timer != 0) && mpq_timer_remaining(consumer, entry) == 0;
}

/* Ends the delay of an entry in state MPQ_ENTRY_DELAYED. The caller sets the new state. */
void mpq_delay_end(struct mpq_consumer *consumer, struct mpq_entry *entry);

#endif
