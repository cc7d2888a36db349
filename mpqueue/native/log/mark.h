/* mark.h - Encode and decode marks. A mark is a word in an item's header that stores either its
 * attempt count and the due time of its retry, or the fact that it was resolved. */
#ifndef MPQ_LOG_MARK_H
#define MPQ_LOG_MARK_H

#include "include/mpq.h"

struct mpq_mark {
    bool present; /* The state word is a mark. If not, the other fields are 0. */
    /* No other item can have caused this item's last failure; see ack/attempts.c. */
    bool attributed;
    uint16_t attempts;
    uint64_t due; /* due time of a retry, in ns since 1970, or 0 */
    uint64_t number; /* the mark number of a resolved item (see ack/held.c), or 0 */
};

/* Returns the MPQ_MARK_* code in a state word, correcting a single-bit error, or 0 for no mark. */
unsigned mpq_mark_code(uint64_t state);
struct mpq_mark mpq_mark_decode(uint64_t state);

/* These functions return the state word that marks an item as held or as resolved, respectively.
 * The due time of a retry, `due`, is stored only if `attributed` is true. It is rounded up to a
 * multiple of 2^MPQ_MARK_DUE_SHIFT ns. */
uint64_t mpq_mark_held(uint16_t attempts, bool attributed, uint64_t due);
uint64_t mpq_mark_resolved(uint64_t number);

/* Returns true if the frame's state word shows that its item is held (unresolved). Use this only
 * for items below the window start. Every unresolved item there has a mark, so a frame without a
 * mark is resolved.
 *
 * An MPQ_MARK_RESOLVED mark contains a serial number, and takes effect only once the consumer has
 * committed that number. If the number exceeds `committed_mark_number`, the item is therefore still
 * held. Read `committed_mark_number` and the window start from the same snapshot of the consumer
 * record. */
bool mpq_mark_is_held(uint64_t state, uint64_t committed_mark_number);

/* A hole is a series of resolved frames whose disk blocks were freed. The state word of its first
 * frame stores the hole's size. These functions convert between that size in bytes and the state
 * word. Decoding returns 0 if the word does not describe a hole. */
uint64_t mpq_hole_encode(uint64_t bytes);
uint64_t mpq_hole_decode(uint64_t state);

#endif
