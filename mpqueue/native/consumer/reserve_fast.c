/* reserve_fast.c - The fast path of reserve, for consecutive ordinary items.
 *
 * Conditions that the scan checks for each frame are checked once here, and each body is copied and
 * hashed in one pass. The fast path stops at a frame that is unpublished, is a gap, is corrupt, has
 * an extension or was delivered before. It leaves that frame to the scan.
 *
 * I1. The resulting state is the same as if ordered_scan.c and reserve.c had delivered each item.
 * I2. Reading a frame can raise SIGBUS, so deliveries are recorded only after the reads
 *     complete. */
#include "consumer/reserve_fast.h"

#include "base/checksum.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "log/frame.h"
#include "log/segment.h"
#include "ack/attempts.h"
#include "ack/deliveries.h"
#include "ack/inflight.h"
#include "ack/timer.h"
#include "ack/window.h"
#include "retry/dead_letter.h"
#include "retry/lease.h"
#include "consumer/ordered_scan.h"

/* How far ahead of the current frame to prefetch data into this CPU's cache. Without prefetching,
 * new frames are slow to read because they are still in the cache of the producer's CPU. */
#define PREFETCH_BYTES 1024u
#define RUN_CHUNK 64u
#define ANY_LENGTH UINT64_MAX

struct wanted {
    uint32_t count;
    uint64_t length; /* the body length that every item must have, or ANY_LENGTH */
    uint64_t below_bytes; /* The lengths of the reserved bodies must total less than this. */
    /* The buffer into which the bodies are copied, or NULL to leave them in the segment. */
    struct mpq_buffer *buffer;
};

/* Returns true if the fast path can be used, which requires all of these conditions:
 * - The ready tree is empty, and no delayed item or dead letter is due.
 * - No error or nack is pending.
 * - Leases are off, and mpq_shutdown() was not called with `immediate`.
 * - No item is alone in flight on its last attempt (consumer->sole_seq), and max_attempts is not 1.
 *   The fast path omits the bookkeeping that ack/attempts.c needs for a last attempt.
 * - The last scan did not stop at an unpublished frame, and the consumer has not been waiting for
 *   unread frames to become readable (consumer->idle_waits). */
MPQ_INLINE bool fast_path_allowed(const struct mpq_consumer *consumer)
{
    const struct mpq_queue *queue = consumer->queue;
    return (consumer->ready.count | consumer->idle_waits | consumer->sole_seq) == 0 &&
           !consumer->has_pending_error && !consumer->has_pending_nacks &&
           !consumer->blocked_on_claim && !mpq_has_leases(consumer) &&
           !mpq_dead_letter_due(consumer) && mpq_attempts_limit(consumer) != 1 &&
           mpq_load(queue->shutdown) != MPQ_SHUTDOWN_IMMEDIATE &&
           (MPQ_LIKELY(consumer->delays.count == 0) ||
            mpq_heap_min(&consumer->delays) > mpq_now(consumer));
}

/* Returns the offset in the current segment up to which the consumer may read. Returns 0 if the
 * read position is in another segment or has already reached that offset. */
MPQ_INLINE uint64_t visible_end(struct mpq_consumer *consumer)
{
    const struct mpq_segment *segment = consumer->segment;
    /* If the segment's epoch (part of each item ID) is not loaded yet, leave the item to the
     * general path, which loads it. */
    if (segment == nullptr || segment->epoch == 0)
        return 0;
    if (consumer->read_position >= consumer->limit)
        consumer->limit = mpq_visible_limit(consumer->queue);
    const uint64_t end =
        mpq_min64(consumer->limit, MPQ_POSITION(segment->generation, segment->bytes));
    return consumer->read_position >= MPQ_POSITION(segment->generation, MPQ_SEGMENT_FIRST) &&
                   consumer->read_position < end
               ? MPQ_POSITION_OFF(end)
               : 0;
}

/* Returns how many of the next `count` unread items fit in the ack window. */
static uint32_t in_window(const struct mpq_consumer *consumer, uint32_t count)
{
    const uint64_t end = ((consumer->record.window_start >> 5) + consumer->queue->window_words)
                         << 5;
    return consumer->read_seq < end ? (uint32_t)mpq_min64(count, end - consumer->read_seq) : 0;
}

/* Returns true if the item is unresolved and shared memory records no delivery attempt for it. */
MPQ_INLINE bool is_first_delivery(const struct mpq_queue *queue, uint64_t seq)
{
    return !mpq_is_acked(queue, seq) && (uint16_t)mpq_attempts_word(queue, seq) == 0;
}

MPQ_INLINE uint32_t read_items(struct mpq_consumer *consumer, const struct wanted *wanted,
                               struct mpq_item *items)
{
    /* Limit the count so that next_token, which numbers the deliveries, cannot wrap around. Only
     * the general path in reserve.c handles a wraparound. */
    const uint32_t count =
        in_window(consumer, (uint32_t)mpq_min64(wanted->count, UINT32_MAX - consumer->next_token));
    const uint64_t first = consumer->read_seq, end = visible_end(consumer);
    struct mpq_queue *queue = consumer->queue;
    struct mpq_segment *segment = consumer->segment;
    struct mpq_buffer *buffer = wanted->buffer;
    uint64_t offset = MPQ_POSITION_OFF(consumer->read_position), left = wanted->below_bytes;
    uint32_t found = 0;
    for (; found < count && offset < end; found++) {
        if (MPQ_UNLIKELY(offset >= segment->read_ahead))
            mpq_read_ahead(consumer, segment, offset);
        struct mpq_frame header;
        if (!mpq_frame_read_fast(queue, segment, offset, end, first + found, &header) ||
            header.ext_length != 0 || !is_first_delivery(queue, header.seq) ||
            header.length >= left ||
            (wanted->length != ANY_LENGTH && header.length != wanted->length))
            break;
        if (buffer != nullptr && header.length > buffer->bytes) {
            buffer->needed_bytes = header.length;
            break;
        }
        const uint8_t *body = segment->base + offset + MPQ_FRAME_HEADER;
        /* Do not prefetch near the tail, where producers are still writing. */
        if (offset + PREFETCH_BYTES + 256 < end)
            mpq_prefetch_frame(body + PREFETCH_BYTES);
        const uint64_t seed =
            mpq_body_seed(mpq_header_seed(queue->hash_seed, segment->generation, offset),
                          header.seq);
        const uint64_t hash = buffer != nullptr
                                  ? xxh64_of(true, buffer->data, body, header.length, seed)
                                  : xxh64_of(false, nullptr, body, header.length, seed);
        if (hash != header.body_hash)
            break;
        if (buffer != nullptr) {
            body = buffer->data;
            buffer->data += header.length;
            buffer->bytes -= header.length;
        }
        struct mpq_item *item = &items[found];
        item->seq = item->origin_seq = header.seq;
        item->epoch = item->frame_epoch = segment->epoch;
        item->enqueued_at = header.enqueued_at;
        item->attempts = 1;
        item->length = header.length;
        item->body = item->ext = body;
        item->ext_length = 0;
        item->segment = buffer != nullptr ? nullptr : segment;
        left -= header.length;
        offset += MPQ_FRAME_EXTENT(0, header.length);
    }
    return found;
}

MPQ_INLINE void record_deliveries(struct mpq_consumer *consumer, struct mpq_item *items,
                                  uint32_t count)
{
    struct mpq_queue *queue = consumer->queue;
    struct mpq_control *control = queue->control;
    const uint64_t from = consumer->read_position;
    uint64_t seq = consumer->read_seq, position = from;
    uint32_t token = consumer->next_token;
    const bool uncounted = consumer->supervised;
    mpq_window_extend(consumer, seq, position);
    for (uint32_t i = 0; i < count; i++, seq++) {
        struct mpq_entry *entry = mpq_window_entry(consumer, seq);
        const uint32_t extent = (uint32_t)MPQ_FRAME_EXTENT(0, items[i].length);
        *entry = (struct mpq_entry){
            .seq = seq,
            .position = position,
            .extent = extent,
            .token = ++token,
            .attempts = !uncounted,
            .state = MPQ_ENTRY_IN_FLIGHT,
            .uncounted = uncounted,
        };
        items[i].token = token;
        mpq_store(queue->attempts[mpq_window_index(queue, seq)],
                  MPQ_ATTEMPTS_TAG(seq) | !uncounted);
        position += extent >> 5;
    }
    consumer->next_token = token;
    consumer->read_seq = seq;
    consumer->read_position = position;
    mpq_deliveries_add(consumer, seq - count, count, (position - from) << 5);
    mpq_counter_add(control->delivered_items, count);
    mpq_store(control->read_seq, seq);
    mpq_store(control->read_position, position);
}

MPQ_INLINE uint32_t reserve_fast(struct mpq_consumer *consumer, struct wanted wanted,
                                 struct mpq_item *items)
{
    const uint32_t count = fast_path_allowed(consumer) ? read_items(consumer, &wanted, items) : 0;
    if (count == 0)
        return 0;
    record_deliveries(consumer, items, count);
    if (wanted.buffer == nullptr && wanted.length == ANY_LENGTH)
        atomic_fetch_add_explicit(&consumer->segment->references, count, memory_order_relaxed);
    return count;
}

MPQ_NOINLINE bool mpq_reserve_fast_one(struct mpq_consumer *consumer, struct mpq_buffer *buffer,
                                       struct mpq_item *item)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    return reserve_fast(consumer, (struct wanted){1, ANY_LENGTH, UINT64_MAX, buffer}, item) != 0;
}

MPQ_NOINLINE uint32_t mpq_reserve_fast_many(struct mpq_consumer *consumer,
                                            struct mpq_buffer *buffer, struct mpq_item *items,
                                            uint32_t count, uint64_t below_bytes)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    return reserve_fast(consumer, (struct wanted){count, ANY_LENGTH, below_bytes, buffer}, items);
}

MPQ_NOINLINE void mpq_reserve_fast_run(struct mpq_consumer *consumer, struct mpq_run *run)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_item items[RUN_CHUNK];
    const uint8_t *next = run->segment->base + MPQ_POSITION_OFF(consumer->read_position);
    if (consumer->segment != run->segment || consumer->read_seq != run->seq + run->count ||
        next + MPQ_FRAME_HEADER != run->body + run->count * run->stride ||
        run->stride != MPQ_FRAME_EXTENT(0, run->length))
        return;
    for (uint32_t taken = RUN_CHUNK; taken == RUN_CHUNK; run->count += taken) {
        const uint32_t count = (uint32_t)mpq_min64(RUN_CHUNK, run->wanted - run->count);
        taken =
            reserve_fast(consumer, (struct wanted){count, run->length, UINT64_MAX, nullptr}, items);
    }
}
