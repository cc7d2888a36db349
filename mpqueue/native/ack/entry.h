/* entry.h - The consumer's in-memory state of one scanned item. */
#ifndef MPQ_ACK_ENTRY_H
#define MPQ_ACK_ENTRY_H

#include <stdbool.h>
#include <stdint.h>

enum mpq_entry_state {
    MPQ_ENTRY_NONE,
    MPQ_ENTRY_IN_FLIGHT,
    MPQ_ENTRY_READY,
    MPQ_ENTRY_LOST, /* a corrupt item, or the first of a corrupt range, not yet counted as lost */
    MPQ_ENTRY_RESOLVED,
    MPQ_ENTRY_DELAYED,
    MPQ_ENTRY_MOVING /* being moved to the tail or the dead-letter queue, or waiting for that */
};

#define MPQ_EXPIRIES_MAX 31

struct mpq_entry {
    uint64_t seq;
    uint64_t position;
    uint32_t extent;
    uint32_t token;
    uint32_t heap_index; /* index in the heap of ready items, leases or delays, or 0 */
    uint16_t attempts; /* includes the attempts made before the item was copied to the tail */
    uint8_t state : 3; /* enum mpq_entry_state */
    /* How often the item's lease has expired, up to MPQ_EXPIRIES_MAX. Each expiry doubles the
     * duration of its later leases. */
    uint8_t expiries : 5;
    bool uncounted : 1; /* This delivery has not been counted as an attempt yet. */
    bool prefetched : 1; /* in flight, but the application has not received it yet */
    /* If the latest attempt failed, no other item can have been the cause. See attempts.c. */
    bool confirmed : 1;
    bool marked : 1; /* The frame has a mark, which must be kept up to date. */
    bool copied : 1; /* The frame is a copy of a delayed item, as made by compaction. */
    bool held : 1; /* The entry has left the ack window. A held entry is always marked. */
};
_Static_assert(sizeof(struct mpq_entry) == 32, "an entry and its heap node take 48 bytes");

/* Returns true if the entry is unresolved. If `active` is true, returns false for a delayed entry
 * as well. */
static inline bool mpq_entry_matches(const struct mpq_entry *entry, bool active)
{
    return entry->state != MPQ_ENTRY_RESOLVED && !(active && entry->state == MPQ_ENTRY_DELAYED);
}

/* Returns true if `token` identifies a delivery that can still be settled. That includes a delivery
 * whose lease has expired, until the item is redelivered. Such an item is ready or delayed, but
 * keeps its token (see retry/lease.c). */
static inline bool mpq_token_is_valid(const struct mpq_entry *entry, uint64_t seq, uint64_t token)
{
    return entry->seq == seq && entry->token == (uint32_t)token &&
           (entry->heap_index == 0 ? entry->state == MPQ_ENTRY_IN_FLIGHT : entry->token != 0);
}

#endif
