/* frame.c - Read and verify frames, and find the next valid frame after corruption.
 *
 * A corrupt item is never delivered. One flipped bit destroys at most one item, except that it can
 * destroy a whole batch that was put just before a power cut (see watermark.c). This file detects
 * the corruption, and ack/corruption.c reports the loss.
 *
 * I1. A frame is an item only if it is not a gap and both checksums match for this queue,
 *     generation and offset. The state word alone is not sufficient after a crash, because the
 *     kernel writes pages back in any order.
 * I2. A single-bit error in the hashed header fields or in header_hash is corrected on reading,
 *     by flipping each of those 256 bits in turn until the checksum matches. */
#include "log/frame.h"

#include <string.h>

#include "base/checksum.h"
#include "shm/handle.h"
#include "shm/meta.h"
#include "log/mark.h"
#include "log/segment.h"

#define ITER_READ_AHEAD (1024u * 1024u)
/* mpq_frame_next_candidate() asks the kernel to read ahead in steps of this many bytes, staying one
 * step ahead of the offset that it is examining. */
#define SEARCH_STEP (128u * 1024u)

unsigned mpq_state_decode(uint64_t state)
{
    static const uint8_t codes[] = {MPQ_FREE, MPQ_CLAIMED, MPQ_READY, MPQ_GAP, MPQ_PAD};
    const unsigned code = MPQ_STATE_CODE(state);
    if (MPQ_LIKELY(code == MPQ_READY || code == MPQ_CLAIMED))
        return code;
    for (unsigned i = 0; i < sizeof codes; i++)
        if (__builtin_popcount(code ^ codes[i]) <= 1)
            return codes[i];
    return mpq_mark_code(state) != 0 ? MPQ_READY : 0xFF;
}

static inline uint64_t header_hash(const struct mpq_frame *header, uint64_t seed)
{
    return mpq_xxh64_24(&header->seq, seed);
}

[[gnu::cold]] static bool correct_bit_error(struct mpq_frame *header, uint64_t seed)
{
    if (__builtin_popcountll(header_hash(header, seed) ^ header->header_hash) == 1) {
        header->header_hash = header_hash(header, seed);
        return true;
    }
    uint8_t *bytes = (uint8_t *)&header->seq;
    for (unsigned bit = 0; bit < 192; bit++) {
        bytes[bit / 8] ^= (uint8_t)(1u << (bit % 8));
        if (header_hash(header, seed) == header->header_hash)
            return true;
        bytes[bit / 8] ^= (uint8_t)(1u << (bit % 8));
    }
    return false;
}

static void load_header(const struct mpq_segment *segment, uint64_t offset,
                        struct mpq_frame *header)
{
    struct mpq_frame *frame = (void *)(segment->base + offset);
    /* Memory ordering (publish): this acquire pairs with the release in mpq_claim_publish. */
    header->state = atomic_load_explicit(mpq_frame_state(frame), memory_order_acquire);
    memcpy(&header->seq, &frame->seq, MPQ_FRAME_HEADER - 8);
}

static bool plausible(const struct mpq_segment *segment, uint64_t offset, uint64_t min_seq,
                      struct mpq_frame_info *info)
{
    const struct mpq_frame *header = &info->header;
    if (header->seq - min_seq > MPQ_SEQ_MAX - min_seq || header->ext_length % 8 != 0)
        return false;
    info->extent = MPQ_FRAME_EXTENT(header->ext_length, header->length);
    if (info->extent > segment->bytes - offset)
        return false;
    info->code = (header->flags & MPQ_FLAG_PAD) != 0 ? MPQ_PAD : mpq_state_decode(header->state);
    if (MPQ_UNLIKELY(MPQ_STATE_CODE(header->state) == MPQ_HOLE)) {
        const uint64_t hole = mpq_hole_decode(header->state);
        if (hole >= info->extent && hole <= segment->bytes - offset) {
            info->code = MPQ_PAD;
            info->extent = hole;
        }
    }
    return true;
}

enum mpq_frame_result mpq_frame_read(const struct mpq_queue *queue,
                                     const struct mpq_segment *segment, uint64_t offset,
                                     uint64_t min_seq, struct mpq_frame_info *info)
{
    if (segment->bytes < offset + MPQ_FRAME_HEADER)
        return MPQ_FRAME_END;
    const uint64_t seed = mpq_header_seed(queue->hash_seed, segment->generation, offset);
    load_header(segment, offset, &info->header);
    if (MPQ_UNLIKELY(header_hash(&info->header, seed) != info->header.header_hash)) {
        if (!correct_bit_error(&info->header, seed))
            return MPQ_FRAME_CORRUPT;
    }
    return plausible(segment, offset, min_seq, info) ? MPQ_FRAME_VALID : MPQ_FRAME_CORRUPT;
}

bool mpq_cached_body_is_valid(const struct mpq_queue *queue, const struct mpq_segment *segment,
                              uint64_t offset, const struct mpq_frame *header)
{
    const uint64_t seed = mpq_header_seed(queue->hash_seed, segment->generation, offset);
    return mpq_xxh64(segment->base + offset + MPQ_FRAME_HEADER,
                     (size_t)header->ext_length + header->length,
                     mpq_body_seed(seed, header->seq)) == header->body_hash;
}

bool mpq_body_is_valid(const struct mpq_queue *queue, const struct mpq_segment *segment,
                       uint64_t offset, const struct mpq_frame *header)
{
    const uint64_t extent = MPQ_FRAME_EXTENT(header->ext_length, header->length);
    if (extent >= MPQ_PREFETCH_MIN_BYTES)
        mpq_segment_prefetch(segment, offset, offset + extent);
    return mpq_cached_body_is_valid(queue, segment, offset, header);
}

uint64_t mpq_frame_next_candidate(const struct mpq_segment *segment, uint64_t offset,
                                  uint64_t before, uint64_t min_seq)
{
    const uint8_t *seqs = segment->base + offsetof(struct mpq_frame, seq);
    before = mpq_min64(before, segment->bytes - MPQ_FRAME_HEADER + 1);
    for (; offset < before; offset += MPQ_FRAME_ALIGN) {
        if (MPQ_UNLIKELY(offset % SEARCH_STEP == 0))
            mpq_segment_prefetch(segment, offset + SEARCH_STEP,
                                 mpq_min64(offset + 2 * SEARCH_STEP, before));
        __builtin_prefetch(seqs + offset + MPQ_PAGE);
        if (xxh64_load64(seqs + offset) - min_seq <= (1ULL << 40))
            return offset;
    }
    return 0;
}

bool mpq_frame_check_candidate(const struct mpq_queue *queue, const struct mpq_segment *segment,
                               uint64_t offset, uint64_t limit, uint64_t min_seq, bool live,
                               struct mpq_frame_info *info)
{
    load_header(segment, offset, &info->header);
    if (!plausible(segment, offset, min_seq, info) || info->extent > limit - offset)
        return false;
    const uint64_t seed = mpq_header_seed(queue->hash_seed, segment->generation, offset);
    if (header_hash(&info->header, seed) != info->header.header_hash || info->code == MPQ_PAD)
        return false;
    return info->code == MPQ_GAP || (live && info->code == MPQ_CLAIMED) ||
           mpq_body_is_valid(queue, segment, offset, &info->header);
}

uint64_t mpq_frame_search(const struct mpq_queue *queue, const struct mpq_segment *segment,
                          uint64_t offset, uint64_t limit, uint64_t min_seq, bool live,
                          struct mpq_frame_info *info)
{
    const uint64_t before = mpq_excess(limit, MPQ_FRAME_HEADER - 1);
    while ((offset = mpq_frame_next_candidate(segment, offset, before, min_seq)) != 0 &&
           !mpq_frame_check_candidate(queue, segment, offset, limit, min_seq, live, info))
        offset += MPQ_FRAME_ALIGN;
    return offset;
}

struct mpq_frame_iter mpq_frames_below(const struct mpq_segment *segment, uint64_t position)
{
    const bool last = segment->generation == MPQ_POSITION_GEN(position);
    return (struct mpq_frame_iter){.segment = segment,
                                   .limit = last ? MPQ_POSITION_OFF(position) : UINT64_MAX};
}

bool mpq_frame_next(const struct mpq_queue *queue, struct mpq_frame_iter *iter)
{
    const uint64_t limit = mpq_min64(iter->limit, iter->segment->bytes);
    iter->next = mpq_max64(iter->next, MPQ_SEGMENT_FIRST);
    while (iter->next + MPQ_FRAME_HEADER <= limit) {
        const uint64_t min_seq = iter->offset != 0 ? iter->frame.header.seq + 1 : 0;
        struct mpq_frame_info info;
        uint64_t offset = iter->next;
        /* Do not read ahead for the first frame, because many callers read only that frame. */
        if (iter->offset != 0 && offset >= iter->prefetch_end) {
            iter->prefetch_end = mpq_min64(offset + ITER_READ_AHEAD, limit);
            mpq_segment_prefetch(iter->segment, offset, iter->prefetch_end);
        }
        if (mpq_frame_read(queue, iter->segment, offset, min_seq, &info) != MPQ_FRAME_VALID) {
            offset = mpq_frame_search(queue, iter->segment, offset + MPQ_FRAME_ALIGN, limit,
                                      min_seq, true, &info);
            iter->corrupt_from = iter->corrupt_from != 0 ? iter->corrupt_from : iter->next;
            iter->corrupt_to = offset != 0 ? offset : limit;
            if (offset == 0)
                break;
        }
        iter->next = offset + info.extent;
        if (info.code != MPQ_PAD) {
            iter->offset = offset;
            iter->frame = info;
            return true;
        }
    }
    return false;
}

static bool pad_at(const struct mpq_queue *queue, const struct mpq_segment *segment,
                   uint64_t offset, uint64_t min_seq, struct mpq_frame_info *info)
{
    load_header(segment, offset, &info->header);
    return (info->header.flags & MPQ_FLAG_PAD) != 0 && plausible(segment, offset, min_seq, info) &&
           header_hash(&info->header, mpq_header_seed(queue->hash_seed, segment->generation,
                                                      offset)) == info->header.header_hash;
}

uint64_t mpq_frame_pads_before(const struct mpq_queue *queue, const struct mpq_segment *segment,
                               uint64_t from, uint64_t end, uint64_t min_seq, uint64_t *seq)
{
    for (; from + MPQ_FRAME_HEADER <= end; from += MPQ_FRAME_ALIGN) {
        struct mpq_frame_info info;
        if (!pad_at(queue, segment, from, min_seq, &info))
            continue;
        const uint64_t first = info.header.seq;
        uint64_t at = from + info.extent;
        while (at + MPQ_FRAME_HEADER <= end && pad_at(queue, segment, at, first, &info))
            at += info.extent;
        if (at == end) {
            *seq = first;
            return from;
        }
    }
    return 0;
}

const uint8_t *mpq_extension_find(const uint8_t *ext, size_t ext_length, unsigned type,
                                  size_t *length)
{
    size_t at = 0;
    while (at + 4 <= ext_length) {
        uint16_t head[2]; /* the extension entry's type and length */
        memcpy(head, ext + at, sizeof head);
        if (head[0] == 0 || at + 4 + head[1] > ext_length)
            return nullptr;
        if (head[0] == type) {
            *length = head[1];
            return ext + at + 4;
        }
        at += (4 + (size_t)head[1] + 7) & ~(size_t)7;
    }
    return nullptr;
}

uint64_t mpq_original_seq(const struct mpq_queue *queue, const uint8_t *ext, size_t ext_length,
                          uint64_t seq)
{
    size_t length;
    const uint8_t *origin = mpq_extension_find(ext, ext_length, MPQ_EXT_ORIGIN, &length);
    uint64_t epoch, first = seq;
    if (origin != nullptr && length == 32) {
        memcpy(&epoch, origin + 16, sizeof epoch);
        if (memcmp(origin, mpq_item_uuid(queue, epoch), 16) == 0)
            memcpy(&first, origin + 24, sizeof first);
    }
    return first < seq ? first : seq;
}

const uint8_t *mpq_extension_key(const uint8_t *ext, size_t ext_length, size_t *length)
{
    if (mpq_extension_find(ext, ext_length, MPQ_EXT_REDRIVEN, length) != nullptr)
        return nullptr;
    return mpq_extension_find(ext, ext_length, MPQ_EXT_KEY, length);
}

uint64_t mpq_frame_due(const struct mpq_segment *segment, uint64_t offset,
                       const struct mpq_frame *header)
{
    size_t length = 0;
    uint64_t due = mpq_mark_decode(header->state).due;
    if (due != 0 || (header->flags & MPQ_FLAG_DELAYED) == 0)
        return due;
    const uint8_t *value = mpq_extension_find(segment->base + offset + MPQ_FRAME_HEADER,
                                              header->ext_length, MPQ_EXT_NOT_BEFORE, &length);
    if (value != nullptr && length == sizeof due)
        memcpy(&due, value, sizeof due);
    return due;
}

bool mpq_claim_to_gap(struct mpq_queue *queue, struct mpq_segment *segment, uint64_t offset,
                      const struct mpq_frame_info *first)
{
    /* The caller saw an unpublished frame and then found that its producer was dead. The producer
     * may have published the frame between those two checks, so read the state again. The first
     * frame of a batch is published last, so if it is READY, the entire batch is published. */
    if (mpq_state_decode(atomic_load(mpq_frame_state((void *)(segment->base + offset)))) ==
        MPQ_READY)
        return false;
    uint64_t offsets[MPQ_BATCH_MAX];
    uint32_t count = 0;
    struct mpq_frame_info info = *first;
    for (;;) {
        offsets[count++] = offset;
        if ((info.header.flags & MPQ_FLAG_BATCH) == 0 ||
            (info.header.flags & MPQ_FLAG_BATCH_LAST) != 0 || count == MPQ_BATCH_MAX)
            break;
        uint64_t seq = info.header.seq;
        offset += info.extent;
        if (mpq_frame_read(queue, segment, offset, seq + 1, &info) != MPQ_FRAME_VALID ||
            info.header.seq != seq + 1 || info.code == MPQ_PAD)
            break;
    }
    while (count-- > 0) {
        _Atomic uint64_t *state = mpq_frame_state((void *)(segment->base + offsets[count]));
        uint64_t now = atomic_load(state);
        /* Change the frame only while it still belongs to the dead producer. If the caller is not
         * the consumer, the consumer may meanwhile have reclaimed the segment, and another producer
         * may be using its file. */
        while (MPQ_STATE_INC(now) == MPQ_STATE_INC(first->header.state) &&
               mpq_state_decode(now) != MPQ_GAP &&
               !atomic_compare_exchange_weak(state, &now, MPQ_STATE(MPQ_STATE_INC(now), MPQ_GAP)))
            ;
    }
    return true;
}
