/* frame.h - Read, verify and write a frame, which is the stored form of one item. */
#ifndef MPQ_LOG_FRAME_H
#define MPQ_LOG_FRAME_H

#include <stdatomic.h>

#include "base/checksum.h"
#include "shm/handle.h"
#include "shm/meta.h"

enum mpq_frame_result {
    MPQ_FRAME_VALID, /* the header is valid, possibly after correcting one bit */
    MPQ_FRAME_END, /* the rest of the segment is too small for a header */
    MPQ_FRAME_CORRUPT, /* there is no valid header at this offset */
};

struct mpq_frame_info {
    struct mpq_frame header; /* a copy of the header; `state` was loaded with acquire ordering */
    uint64_t extent;
    /* The code in the state word, such as MPQ_READY; MPQ_PAD for padding and holes. */
    unsigned code;
};

static inline uint64_t mpq_header_seed(uint64_t hash_seed, uint64_t generation, uint64_t offset)
{
    return hash_seed + generation * MPQ_SEED_GENERATION + offset * MPQ_SEED_OFFSET;
}

static inline uint64_t mpq_body_seed(uint64_t header_seed, uint64_t seq)
{
    return header_seed + seq * MPQ_SEED_SEQ;
}

/* Starts loading enough memory for a 100-byte item into the CPU cache. An invalid address is
 * harmless. */
MPQ_INLINE void mpq_prefetch_frame(const uint8_t *at)
{
    __builtin_prefetch(at);
    __builtin_prefetch(at + 64);
    __builtin_prefetch(at + 128);
}

/* The fast path for reading a frame header into *header. Returns true if the frame has sequence
 * number `seq` and a valid header, is in state MPQ_READY, and does not extend past offset `end`.
 * Padding, delayed items and frames with a mark do not qualify. The body is not verified. If the
 * result is false, use mpq_frame_read to classify the frame. */
MPQ_INLINE bool mpq_frame_read_fast(const struct mpq_queue *queue,
                                    const struct mpq_segment *segment, uint64_t offset,
                                    uint64_t end, uint64_t seq, struct mpq_frame *header)
{
    if (offset + MPQ_FRAME_HEADER > end)
        return false;
    struct mpq_frame *frame = (void *)(segment->base + offset);
    /* Memory ordering (publish): this acquire pairs with the release in mpq_claim_publish. */
    const uint64_t state = atomic_load_explicit(mpq_frame_state(frame), memory_order_acquire);
    if (MPQ_STATE_CODE(state) != MPQ_READY)
        return false;
    /* Load the fields word by word, so that they stay in registers. */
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

/* Returns the code in a frame's state word, such as MPQ_CLAIMED or MPQ_READY, correcting a
 * single-bit error. A frame with a mark is reported as MPQ_READY. Returns 0xFF for an invalid code,
 * and also for MPQ_HOLE. */
unsigned mpq_state_decode(uint64_t state);

/* Reads and verifies the header at `offset`. A sequence number below `min_seq` counts as
 * corrupt. */
enum mpq_frame_result mpq_frame_read(const struct mpq_queue *queue,
                                     const struct mpq_segment *segment, uint64_t offset,
                                     uint64_t min_seq, struct mpq_frame_info *info);
bool mpq_body_is_valid(const struct mpq_queue *queue, const struct mpq_segment *segment,
                       uint64_t offset, const struct mpq_frame *header);
/* Like mpq_body_is_valid(), but does not ask the kernel to read ahead in a large body. Use this if
 * the body's pages have already been requested. */
bool mpq_cached_body_is_valid(const struct mpq_queue *queue, const struct mpq_segment *segment,
                              uint64_t offset, const struct mpq_frame *header);

/* Searches from `offset` to `limit` for the first intact item or gap (canceled put) whose sequence
 * number is at least `min_seq`. If `live` is true, an item that is still being written also
 * matches. Unlike mpq_frame_read(), the search does not correct a flipped bit in a header. Returns
 * the offset of the matching frame, or 0 if there is none. */
uint64_t mpq_frame_search(const struct mpq_queue *queue, const struct mpq_segment *segment,
                          uint64_t offset, uint64_t limit, uint64_t min_seq, bool live,
                          struct mpq_frame_info *info);

/* An iterator over the frames of one segment. Set the first three fields and zero the others. */
struct mpq_frame_iter {
    const struct mpq_segment *segment;
    uint64_t next, limit; /* offsets of the next frame and of the end of the range */
    uint64_t offset; /* offset of `frame` in the segment */
    struct mpq_frame_info frame;
    uint64_t prefetch_end; /* The iterator has asked the kernel to read ahead up to this offset. */
    /* The byte range that spans all the corrupt data that the iterator has skipped, or zeros if it
     * has skipped none. */
    uint64_t corrupt_from, corrupt_to;
};

/* Returns an iterator over the segment's frames that are stored before the log position `position`.
 * That position must be in this segment or a later one. */
struct mpq_frame_iter mpq_frames_below(const struct mpq_segment *segment, uint64_t position);

/* Advances to the next frame with a valid header, skipping padding, holes and corrupt headers. The
 * frame may be a gap or an unpublished claim, and its body may be corrupt. Returns false at the
 * end. */
bool mpq_frame_next(const struct mpq_queue *queue, struct mpq_frame_iter *iter);

/* The two steps of mpq_frame_search. mpq_frame_next_candidate is a cheap filter that returns the
 * first offset in [offset, before) at which a header would have a plausible sequence number, or 0
 * if there is none. mpq_frame_check_candidate verifies the frame at the returned offset. */
uint64_t mpq_frame_next_candidate(const struct mpq_segment *segment, uint64_t offset,
                                  uint64_t before, uint64_t min_seq);
bool mpq_frame_check_candidate(const struct mpq_queue *queue, const struct mpq_segment *segment,
                               uint64_t offset, uint64_t limit, uint64_t min_seq, bool live,
                               struct mpq_frame_info *info);

/* Searches from offset `from` for consecutive padding frames that end exactly at offset `end`.
 * Returns the offset of the first one and stores its sequence number in *seq, or returns 0 if there
 * are none.
 *
 * Code that skips corrupt data uses this to avoid counting a lost item twice. Recovery writes
 * padding over the items that it has already counted. For example, suppose that item 5 is corrupt,
 * an earlier recovery has padded over item 6, and item 7 is intact. *seq is then 6, which shows
 * that only item 5 is newly lost. */
uint64_t mpq_frame_pads_before(const struct mpq_queue *queue, const struct mpq_segment *segment,
                               uint64_t from, uint64_t end, uint64_t min_seq, uint64_t *seq);

/* Returns the sequence number that the item had when it was first put. `seq` is the item's current
 * sequence number, and `ext` is its extension (the metadata in its frame). For example, if item 5
 * was requeued as item 9, `seq` is 9 and the result is 5. The result is `seq` if the item was never
 * moved, or if it was first put into another queue. */
uint64_t mpq_original_seq(const struct mpq_queue *queue, const uint8_t *ext, size_t ext_length,
                          uint64_t seq);

/* Returns the time before which the item must not be delivered, in ns since 1970, or 0 if there is
 * none. The due time of a retry takes precedence over one that was set by the put. */
uint64_t mpq_frame_due(const struct mpq_segment *segment, uint64_t offset,
                       const struct mpq_frame *header);

MPQ_INLINE void mpq_frame_header_write(const struct mpq_queue *queue,
                                       const struct mpq_segment *segment, uint64_t offset,
                                       const struct mpq_frame *header)
{
    struct mpq_frame *frame = (void *)(segment->base + offset);
    /* Hash local copies of the fields rather than the stored header. Loading a 64-bit word that was
     * just written in smaller pieces would stall the CPU. body_hash is written later, with the
     * body. */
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

/* Cancels a dead producer's unfinished put, including the rest of its batch, so that the consumer
 * skips it. `offset` and `info` describe the put's first frame. Returns false and changes nothing
 * if the producer finished the put before it died. */
bool mpq_claim_to_gap(struct mpq_queue *queue, struct mpq_segment *segment, uint64_t offset,
                      const struct mpq_frame_info *info);

/* Returns the deduplication key in an extension, or NULL if the extension has no key. Also returns
 * NULL if the item was redriven (returned from the dead-letter queue), because deduplication
 * ignores the key of such an item. */
const uint8_t *mpq_extension_key(const uint8_t *ext, size_t ext_length, size_t *length);

#endif
