/* mark.h - Encode and decode marks, which record an item's state in its own frame. */
#ifndef MPQ_LOG_MARK_H
#define MPQ_LOG_MARK_H

#include "include/mpq.h"

struct mpq_mark {
    bool present; /* If this is false, the other fields are 0. */
    bool confirmed; /* no other item can have caused the last failure; see ack/attempts.c */
    uint16_t attempts;
    uint64_t due; /* due time of a retry, in ns since 1970, or 0 */
    uint64_t number; /* the mark number of a resolved item, or 0 */
};

/* Returns the MPQ_MARK_* code in a state word, correcting a single-bit error, or 0 for no mark. */
unsigned mpq_mark_code(uint64_t state);
struct mpq_mark mpq_mark_decode(uint64_t state);

/* These functions encode a mark and return it as a frame's state word. `due` is stored only if
 * `confirmed` is true. */
uint64_t mpq_mark_held(uint16_t attempts, bool confirmed, uint64_t due);
uint64_t mpq_mark_resolved(uint64_t number);

/* Returns true if the state word of an item below the window start shows that the item is held,
 * which means that it is not resolved yet. `committed_mark_number` must come from the same consumer
 * record or cursor slot as the window start. */
bool mpq_mark_is_held(uint64_t state, uint64_t committed_mark_number);

/* Convert between the size of a hole in bytes and the state word of its first frame. Decoding
 * returns 0 for any other state word. */
uint64_t mpq_hole_encode(uint64_t bytes);
uint64_t mpq_hole_decode(uint64_t state);

#endif
