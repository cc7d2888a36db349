/* entry.h - The consumer's in-memory state of one item that it has read from the queue. */
#ifndef MPQ_ACK_ENTRY_H
#define MPQ_ACK_ENTRY_H

#include <stdint.h>

enum mpq_entry_state {
    MPQ_ENTRY_NONE,
    MPQ_ENTRY_IN_FLIGHT,
    MPQ_ENTRY_READY,
    /* The item is corrupt, or is the first of a corrupt range, and is not yet counted as lost. */
    MPQ_ENTRY_LOST,
    MPQ_ENTRY_RESOLVED,
    MPQ_ENTRY_DELAYED,
    /* The item is being moved to the tail or the dead-letter queue, or is waiting for its move. */
    MPQ_ENTRY_MOVING
};

#define MPQ_EXPIRIES_MAX 31
/* The largest node_index. mpq_array_reserve() allows a tree or heap at most 2^31 nodes. */
#define MPQ_NODE_INDEX_MAX 0x7FFFFFFFu

struct mpq_entry {
    uint64_t seq;
    uint64_t position;
    uint32_t extent;
    uint32_t token;
    uint32_t node_index : 31; /* index in the ready tree, the lease heap or the delay heap, or 0 */
    uint32_t nack_pending : 1; /* A nack of this delivery ran out of memory (see retry/nack.c). */
    /* The item's attempt count, including any attempts made before it was copied to the tail. */
    uint16_t attempts;
    uint8_t state : 3; /* enum mpq_entry_state */
    /* How often the item's lease has expired, up to MPQ_EXPIRIES_MAX. Each expiry doubles the
     * duration of its later leases. */
    uint8_t expiries : 5;
    /* True if the current delivery is not included in `attempts`, because it has not been counted
     * yet or because mpq_attempts_refund() subtracted it. */
    bool uncounted : 1;
    bool prefetched : 1; /* The item is reserved, but the application has not received it yet. */
    /* True if a failure of the latest attempt is blamed on this item alone. See attempts.c. */
    bool attributed : 1;
    /* True if the item's frame header has a mark, which stores its attempt count and due time. The
     * mark must be rewritten when either value changes. */
    bool marked : 1;
    /* The item's frame is a copy that has a due time. Compaction makes such copies to free the file
     * of the original. An imported item with a due time also has this flag. */
    bool copied : 1;
    /* The ack window (the bitmap of recent acks) has moved past this item, so an ack must be
     * recorded in the item's own header. If this is set, so is `marked`. */
    bool held : 1;
    /* How often the item was released with a delay, up to 2. See fairness.c. */
    uint8_t postponements : 2;
};
static_assert(sizeof(struct mpq_entry) == 32, "an entry and its heap node take 48 bytes");

/* Returns true if the item is still in the queue, rather than acked, skipped or lost. If `active`
 * is true, returns false for a delayed item too. */
static inline bool mpq_entry_matches(const struct mpq_entry *entry, bool active)
{
    return entry->state != MPQ_ENTRY_RESOLVED && !(active && entry->state == MPQ_ENTRY_DELAYED);
}

/* Returns true if the delivery that `token` identifies can still be acked or nacked. This remains
 * possible after the lease expires, until the item is redelivered (see retry/lease.c). */
static inline bool mpq_token_is_valid(const struct mpq_entry *entry, uint64_t seq, uint64_t token)
{
    return entry->seq == seq && entry->token == (uint32_t)token &&
           (entry->node_index == 0 ? entry->state == MPQ_ENTRY_IN_FLIGHT : entry->token != 0);
}

#endif
