/* frame.h - Read, verify and write a single frame. */
#ifndef MPQ_LOG_FRAME_H
#define MPQ_LOG_FRAME_H

#include <stdatomic.h>

#include "base/checksum.h"
#include "shm/handle.h"
#include "shm/meta.h"

enum mpq_frame_result {
    MPQ_FRAME_VALID, /* header whole (as read or with one flipped bit undone) */
    MPQ_FRAME_END, /* too little room left in the segment for a header */
    MPQ_FRAME_CORRUPT, /* no header here */
};

struct mpq_frame_info {
    struct mpq_frame header; /* state as loaded (acquire) */
    uint64_t extent;
    unsigned code; /* decoded state; PAD by flag */
    bool corrected; /* one bit of the header was wrong */
};

static inline uint64_t mpq_header_seed(uint64_t hash_seed, uint64_t generation, uint64_t offset)
{
    return hash_seed + generation * MPQ_SEED_GENERATION + offset * MPQ_SEED_OFFSET;
}

static inline uint64_t mpq_body_seed(uint64_t header_seed, uint64_t seq)
{
    return header_seed + seq * MPQ_SEED_SEQ;
}

/* As many lines as an item of 100 bytes has. Any address will do: it never faults. */
static MPQ_INLINE void mpq_prefetch_frame(const uint8_t *at)
{
    __builtin_prefetch(at);
    __builtin_prefetch(at + 64);
    __builtin_prefetch(at + 128);
}

/* The usual frame: seq, published, without a due time, its header whole, ending by `end`. *header
 * is filled then. No says nothing: mpq_frame_read tells what lies there. */
static MPQ_INLINE bool mpq_frame_read_fast(const struct mpq_queue *queue,
                                           const struct mpq_segment *segment, uint64_t offset,
                                           uint64_t end, uint64_t seq, struct mpq_frame *header)
{
    if (offset + MPQ_FRAME_HEADER > end)
        return false;
    struct mpq_frame *frame = (void *)(segment->base + offset);
    /* SYNC publish: acquire here, release in mpq_claim_publish */
    const uint64_t state = atomic_load_explicit(mpq_frame_state(frame), memory_order_acquire);
    if (MPQ_STATE_CODE(state) != MPQ_READY)
        return false;
    /* Word by word, so that they stay in registers. */
    const uint64_t sizes = xxh64_load64((uint8_t *)frame + offsetof(struct mpq_frame, length));
    const uint64_t words[3] = {frame->seq, sizes, frame->enqueued_at};
    *header = (struct mpq_frame){
        .state = state,
        .seq = words[0],
        .length = (uint32_t)sizes,
        .ext_length = (uint16_t)(sizes >> 32),
        .flags = (uint16_t)(sizes >> 48),
        .enqueued_at = words[2],
        .header_hash = frame->header_hash,
        .body_hash = frame->body_hash,
    };
    return header->seq == seq && seq <= MPQ_SEQ_MAX && header->ext_length % 8 == 0 &&
           (header->flags & (MPQ_FLAG_PAD | MPQ_FLAG_DELAYED)) == 0 &&
           MPQ_FRAME_EXTENT(header->ext_length, header->length) <= end - offset &&
           mpq_xxh64_24(words, mpq_header_seed(queue->hash_seed, segment->generation, offset)) ==
               header->header_hash;
}

/* The nearest code within one flipped bit, else 0xFF. */
unsigned mpq_state_decode(uint64_t state);

/* Looks at an offset. last_seq: frames must have a seq >= min_seq (pads too). */
enum mpq_frame_result mpq_frame_read(const struct mpq_queue *queue,
                                     const struct mpq_segment *segment, uint64_t offset,
                                     uint64_t min_seq, struct mpq_frame_info *seen);
bool mpq_body_is_valid(const struct mpq_queue *queue, const struct mpq_segment *segment,
                       uint64_t offset, const struct mpq_frame *header);

/* From offset on, in steps of 32: the next frame with seq >= min_seq that is an item, a gap with a
 * whole header, or (live) a claim; limit bounds the scan. Returns its offset or 0. */
uint64_t mpq_frame_scan(const struct mpq_queue *queue, const struct mpq_segment *segment,
                        uint64_t offset, uint64_t limit, uint64_t min_seq, bool live,
                        struct mpq_frame_info *seen);

/* Its two halves: the next place ahead of `before` whose seq makes sense, or 0, which rules out
 * nearly all; and whether such a frame lies there. */
uint64_t mpq_frame_next_candidate(const struct mpq_segment *segment, uint64_t offset,
                                  uint64_t before, uint64_t min_seq);
bool mpq_frame_check_candidate(const struct mpq_queue *queue, const struct mpq_segment *segment,
                               uint64_t offset, uint64_t limit, uint64_t min_seq, bool live,
                               struct mpq_frame_info *seen);

/* Padding that ends exactly at `end`, where such a frame begins: its offset, or 0, and its seq, the
 * first of those that whoever wrote it settled. Damage ahead of it took none of them. */
uint64_t mpq_frame_pads_before(const struct mpq_queue *queue, const struct mpq_segment *segment,
                               uint64_t from, uint64_t end, uint64_t min_seq, uint64_t *seq);

static MPQ_INLINE void mpq_frame_header_write(const struct mpq_queue *queue,
                                              const struct mpq_segment *segment, uint64_t offset,
                                              const struct mpq_frame *header)
{
    struct mpq_frame *frame = (void *)(segment->base + offset);
    /* Hashed and stored from registers: a load of what narrower stores have just left waits for
     * them. body_hash comes with the body. */
    const uint64_t sizes =
        header->length | (uint64_t)header->ext_length << 32 | (uint64_t)header->flags << 48;
    const uint64_t words[3] = {header->seq, sizes, header->enqueued_at};
    const uint64_t seed = mpq_header_seed(queue->hash_seed, segment->generation, offset);
    frame->seq = header->seq;
    frame->length = header->length;
    frame->ext_length = header->ext_length;
    frame->flags = header->flags;
    frame->enqueued_at = header->enqueued_at;
    frame->header_hash = mpq_xxh64_24(words, seed);
    mpq_store(*mpq_frame_state(frame), header->state);
}

/* A dead claimant's frame, and the rest of its batch, become gaps: last to first. False: it had
 * published them, and nothing was changed. */
bool mpq_mark_claim_as_gap(struct mpq_queue *queue, struct mpq_segment *segment, uint64_t offset,
                           const struct mpq_frame_info *seen);

#endif
