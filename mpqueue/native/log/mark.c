/* mark.c - Encode and decode marks. include/layout.h describes their bits.
 *
 * A mark is one aligned word, so neither a crash nor a power cut can tear it. The frame's checksums
 * do not cover it, so it has its own check bits.
 *
 * I1. A single-bit error in a mark never turns a resolved item into a held (unresolved) one. The
 *     reverse can happen only to an item that is being resolved anyway, that is, one whose
 *     MPQ_MARK_RESOLVED mark is written but whose mark number is not yet committed.
 * I2. If the check bits do not match, the attempts and the due time are ignored. A held item is
 *     then delivered early instead of being delayed indefinitely or dead-lettered. */
#include "log/mark.h"

#include "base/util.h"

#define PAYLOAD_SHIFT 12
#define ATTEMPTS_BITS 16
#define DUE_MAX ((1ULL << (64 - PAYLOAD_SHIFT - ATTEMPTS_BITS)) - 1)

/* Builds a state word. The check bits are the XOR of the payload's 4-bit groups. */
static uint64_t encode(unsigned code, uint64_t payload)
{
    uint64_t check = payload;
    for (unsigned shift = 32; shift >= 4; shift /= 2)
        check ^= check >> shift;
    return payload << PAYLOAD_SHIFT | (check & 0xF) << 8 | code;
}

unsigned mpq_mark_code(uint64_t state)
{
    static const uint8_t codes[] = {MPQ_MARK_DELAYED, MPQ_MARK_HELD, MPQ_MARK_RESOLVED};
    for (unsigned i = 0; i < sizeof codes; i++) {
        const unsigned different = MPQ_STATE_CODE(state) ^ codes[i];
        if ((different & (different - 1)) == 0)
            return codes[i];
    }
    return 0;
}

struct mpq_mark mpq_mark_decode(uint64_t state)
{
    const unsigned code = mpq_mark_code(state);
    const uint64_t payload = state >> PAYLOAD_SHIFT;
    struct mpq_mark mark = {.present = code != 0};
    if (code == 0 || code == MPQ_MARK_DELAYED || encode(0, payload) >> 8 != state >> 8)
        return mark;
    if (code == MPQ_MARK_RESOLVED) {
        mark.number = payload;
        return mark;
    }
    const uint64_t units = payload >> ATTEMPTS_BITS;
    mark.attempts = (uint16_t)payload;
    mark.attributed = units != 0;
    mark.due = units > 1 ? units << MPQ_MARK_DUE_SHIFT : 0;
    return mark;
}

uint64_t mpq_mark_held(uint16_t attempts, bool attributed, uint64_t due)
{
    /* Round the due time up to a whole unit of 2^MPQ_MARK_DUE_SHIFT ns. An exact multiple stays
     * unchanged, so that decoding a mark and encoding it again does not postpone the item. */
    const uint64_t rounded = due == 0 ? 1 : ((due - 1) >> MPQ_MARK_DUE_SHIFT) + 1;
    const uint64_t units = attributed ? mpq_min64(rounded, DUE_MAX) : 0;
    return encode(MPQ_MARK_HELD, units << ATTEMPTS_BITS | attempts);
}

uint64_t mpq_mark_resolved(uint64_t number)
{
    return encode(MPQ_MARK_RESOLVED, number);
}

bool mpq_mark_is_held(uint64_t state, uint64_t committed_mark_number)
{
    const unsigned code = mpq_mark_code(state);
    return code == MPQ_MARK_RESOLVED ? mpq_mark_decode(state).number > committed_mark_number
                                     : code != 0;
}

uint64_t mpq_hole_encode(uint64_t bytes)
{
    return encode(MPQ_HOLE, bytes / MPQ_FRAME_ALIGN);
}

uint64_t mpq_hole_decode(uint64_t state)
{
    const uint64_t units = state >> PAYLOAD_SHIFT;
    return encode(MPQ_HOLE, units) == state ? units * MPQ_FRAME_ALIGN : 0;
}
