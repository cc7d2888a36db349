/* reserve_fast.c - 4 the usual case of walk and hand-out: plain items, one right behind the other.
 *
 * What the walk asks anew for each frame is asked once here, and a body is copied and hashed in one
 * pass. A streak ends, without a verdict, at whatever is not plain: a claim, a gap, damage, an
 * extension, an item that was handed out before. The walk meets that.
 *
 * I1 a streak leaves what scan.c and reserve.c would have left, item by item. I2 looking, which may
 * fault, books nothing. */
#include "consumer/reserve_fast.h"

#include "base/checksum.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "log/frame.h"
#include "log/segment.h"
#include "ack/ack.h"
#include "ack/attempts.h"
#include "ack/inflight.h"
#include "retry/dead_letter.h"
#include "retry/delay.h"
#include "consumer/scan.h"

#define PREFETCH_BYTES 1024u /* ahead: the lines are in the cache of who wrote them */
#define RUN_CHUNK 64u
#define ANY_LENGTH UINT64_MAX

struct wanted {
    uint32_t count;
    uint64_t length; /* of each one */
    uint64_t below_bytes; /* of all together */
    struct mpq_buffer *room; /* NULL: they stay where they lie */
};

/* Nothing comes before the next frame, and no hand-out has a timer. */
static MPQ_INLINE bool calm(const struct mpq_consumer *consumer)
{
    return (consumer->ready_count | consumer->idle_waits) == 0 && !consumer->has_pending_error &&
           !consumer->blocked_on_claim && !consumer->blocked_on_window &&
           !mpq_has_deadlines(consumer) && !mpq_dead_letter_due(consumer) &&
           mpq_load(consumer->queue->shutdown) != MPQ_SHUTDOWN_IMMEDIATE;
}

/* Offset up to which frames of the consumer's segment are visible; 0 = the walk has to
 * enter a segment first. */
static MPQ_INLINE uint64_t end_of(struct mpq_consumer *consumer)
{
    const struct mpq_segment *segment = consumer->segment;
    if (segment == NULL)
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

/* How many seqs from the read position on, at most `count`, lie inside the window. */
static uint32_t in_window(const struct mpq_consumer *consumer, uint32_t count)
{
    const uint64_t end = ((consumer->record.floor >> 5) + consumer->queue->window_words) << 5;
    return consumer->read_seq < end ? (uint32_t)mpq_min64(count, end - consumer->read_seq) : 0;
}

/* No consumer before this one has had it. */
static MPQ_INLINE bool fresh(const struct mpq_queue *queue, uint64_t seq)
{
    return !mpq_is_acked(queue, seq) && mpq_attempts_of(queue, seq) == 0;
}

static MPQ_INLINE uint32_t look(struct mpq_consumer *consumer, const struct wanted *wanted,
                                struct mpq_item *items)
{
    const uint32_t count = in_window(consumer, wanted->count);
    const uint64_t first = consumer->read_seq, end = end_of(consumer);
    const struct mpq_queue *queue = consumer->queue;
    struct mpq_segment *segment = consumer->segment;
    struct mpq_buffer *room = wanted->room;
    uint64_t offset = MPQ_POSITION_OFF(consumer->read_position), left = wanted->below_bytes;
    uint32_t found = 0;
    for (; found < count && offset < end; found++) {
        if (MPQ_UNLIKELY(offset >= segment->read_ahead))
            mpq_read_ahead(consumer, segment, offset);
        struct mpq_frame header;
        if (!mpq_frame_read_fast(queue, segment, offset, end, first + found, &header) ||
            header.ext_length != 0 || !fresh(queue, header.seq) || header.length >= left ||
            (wanted->length != ANY_LENGTH && header.length != wanted->length))
            break;
        if (room != NULL && header.length > room->bytes) {
            room->needed_bytes = header.length;
            break;
        }
        const uint8_t *body = segment->base + offset + MPQ_FRAME_HEADER;
        if (offset + PREFETCH_BYTES + 256 < end) /* not those that are being written */
            mpq_prefetch_frame(body + PREFETCH_BYTES);
        const uint64_t seed =
            mpq_body_seed(mpq_header_seed(queue->hash_seed, segment->generation, offset),
                          header.seq);
        const uint64_t hash = room != NULL ? xxh64_of(true, room->data, body, header.length, seed)
                                           : xxh64_of(false, NULL, body, header.length, seed);
        if (hash != header.body_hash)
            break;
        if (room != NULL) {
            body = room->data;
            room->data += header.length;
            room->bytes -= header.length;
        }
        struct mpq_item *item = &items[found];
        item->seq = item->origin_seq = header.seq;
        item->epoch = mpq_segment_epoch(queue, segment);
        item->enqueued_at = header.enqueued_at;
        item->attempts = 1;
        item->length = header.length;
        item->body = item->ext = body;
        item->ext_length = 0;
        item->segment = room != NULL ? NULL : segment;
        left -= header.length;
        offset += MPQ_FRAME_EXTENT(0, header.length);
    }
    return found;
}

static MPQ_INLINE void book(struct mpq_consumer *consumer, struct mpq_item *items, uint32_t count)
{
    struct mpq_queue *queue = consumer->queue;
    struct mpq_control *control = queue->control;
    const uint64_t from = consumer->read_position;
    uint64_t seq = consumer->read_seq, position = from;
    uint32_t token = consumer->next_token;
    mpq_entry_link(consumer, seq, position);
    for (uint32_t i = 0; i < count; i++, seq++) {
        struct mpq_entry *entry = mpq_entry_of(consumer, seq);
        const uint32_t extent = (uint32_t)MPQ_FRAME_EXTENT(0, items[i].length);
        *entry = (struct mpq_entry){
            .seq = seq,
            .position = position,
            .next = i + 1 < count ? seq + 1 : 0,
            .extent = extent,
            .token = ++token,
            .state = MPQ_ENTRY_IN_FLIGHT,
        };
        items[i].token = token;
        mpq_store(queue->attempts[mpq_window_index(queue, seq)], MPQ_ATTEMPTS_TAG(seq) | 1);
        position += extent >> 5;
    }
    consumer->next_token = token;
    consumer->last_scanned = seq - 1;
    consumer->read_seq = seq;
    consumer->read_position = position;
    mpq_count_in_flight(consumer, count, (int64_t)((position - from) << 5));
    mpq_counter_add(control->delivered_items, count);
    mpq_store(control->read_seq, seq);
    mpq_store(control->read_position, position);
}

static MPQ_INLINE uint32_t streak(struct mpq_consumer *consumer, struct wanted wanted,
                                  struct mpq_item *items)
{
    const uint32_t count = calm(consumer) ? look(consumer, &wanted, items) : 0;
    if (count == 0)
        return 0;
    book(consumer, items, count);
    if (wanted.room == NULL && wanted.length == ANY_LENGTH)
        atomic_fetch_add_explicit(&consumer->segment->references, count, memory_order_relaxed);
    return count;
}

MPQ_NOINLINE bool mpq_reserve_fast_one(struct mpq_consumer *consumer, struct mpq_buffer *room,
                                       struct mpq_item *item)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    return streak(consumer, (struct wanted){1, ANY_LENGTH, UINT64_MAX, room}, item) != 0;
}

MPQ_NOINLINE uint32_t mpq_reserve_fast_many(struct mpq_consumer *consumer, struct mpq_buffer *room,
                                            struct mpq_item *items, uint32_t count,
                                            uint64_t below_bytes)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    return streak(consumer, (struct wanted){count, ANY_LENGTH, below_bytes, room}, items);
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
        taken = streak(consumer, (struct wanted){count, run->length, UINT64_MAX, NULL}, items);
    }
}
