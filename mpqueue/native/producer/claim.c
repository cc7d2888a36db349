/* claim.c - The three steps of a put: claim frames, write their bodies and publish them.
 *
 * Items are delivered in the order in which they were accepted, unless they are delayed or retried.
 * This file sets that order by numbering the items under the header lock. If the disk is full, a
 * put fails with an error and adds no item, instead of losing data silently.
 *
 * To claim, a producer holds the header lock, writes CLAIMED frame headers after the tail, and
 * advances the tail with a single store. If it dies before that store, the queue is unchanged.
 * To publish, it changes the frames to READY. It does not wait, acquire locks or check for
 * signals between claiming and publishing. To roll is to move the tail into the next segment.
 *
 * I1. Every frame below the tail has a complete header.
 * I2. Within an epoch, sequence numbers are consecutive and never reused.
 * I3. Only the claiming producer changes a frame from CLAIMED to READY. Other members change it
 *     to GAP only after that producer has died.
 * I4. Concurrent puts cannot exceed capacity or max_bytes, because a put checks these limits and
 *     advances the tail under one acquisition of the header lock.
 *
 * Model: tests/models/spin/claim.pml. */
#include "producer/claim.h"

#include <string.h>

#include "base/error.h"
#include "base/linux.h"
#include "shm/control.h"
#include "shm/failed_flush.h"
#include "shm/handle.h"
#include "shm/robust_lock.h"
#include "shm/member.h"
#include "shm/meta.h"
#include "shm/sigbus.h"
#include "shm/wait.h"
#include "log/flush.h"
#include "log/frame.h"
#include "log/segment.h"
#include "producer/body.h"
#include "producer/dedup.h"
#include "producer/starvation.h"

/* How long a clock reading is reused, in CPU ticks (about 10 us). */
#define STAMP_TICKS (1u << 15)
#define PREFETCH_BYTES 512u
#define SMALL_SEGMENT_MIN_RING 16u
#define FILES_CHECK_NS UINT64_C(100000000)
#define ROLL_MAX 16u /* maximum number of segments that one put examines to find room */

static uint64_t extent_of(const struct mpq_item_in *item)
{
    return MPQ_FRAME_EXTENT(item->ext_length, item->length);
}

/* Returns the wall clock time, cached for up to STAMP_TICKS on x86-64. Reading the clock takes
 * about 5% of a put, and reading the CPU's time stamp counter is four times cheaper. */
MPQ_INLINE uint64_t timestamp(struct mpq_queue *queue)
{
    MPQ_ASSERT_QUEUE_LOCKED(queue);
#ifdef __x86_64__
    const uint64_t ticks = __builtin_ia32_rdtsc();
    if (ticks - queue->stamp_ticks < STAMP_TICKS)
        return queue->stamp_ns;
    queue->stamp_ticks = ticks;
#endif
    queue->stamp_ns = queue->io->wall_ns(queue->io);
    return queue->stamp_ns;
}

/* Makes check_accepting() fail if the queue was deleted or replaced. Every flush checks that too,
 * but under the policy `none`, a producer may never flush. The check takes several system calls, so
 * a handle repeats it only after FILES_CHECK_NS. */
MPQ_NOINLINE static void check_files(struct mpq_queue *queue, uint64_t now_ns)
{
    queue->files_checked_ns = now_ns;
    if (mpq_load(queue->control->durability) == MPQ_DURABILITY_NONE &&
        mpq_check_files_exist(queue, nullptr) == MPQ_OK)
        (void)mpq_detect_replacement(queue);
}

MPQ_INLINE mpq_status check_accepting(struct mpq_queue *queue, enum mpq_claim_kind claim_kind,
                                      struct mpq_error *error)
{
    struct mpq_control *control = queue->control;
    if (MPQ_UNLIKELY(mpq_load(queue->removed) != 0))
        return mpq_fail(error, MPQ_REMOVED,
                        "%s: queue files were deleted or replaced while in use; close the queue in "
                        "every process, then open it again",
                        queue->path);
    if (MPQ_UNLIKELY(mpq_load(queue->replaced)) && claim_kind == MPQ_CLAIM_PUT)
        return mpq_fail_replaced(queue, error);
    if (mpq_load(control->fault) != 0)
        return mpq_fail(error, MPQ_INTERNAL,
                        "%s: the queue's shared state is inconsistent (a process lost its file "
                        "lock, or a queue file was truncated or overwritten); close the queue in "
                        "every process, then open it again",
                        queue->path);
    if (mpq_load(control->poison_errno) != 0)
        return mpq_fail_poisoned(queue, error);
    if (mpq_load(control->sealed) != 0 && mpq_claim_adds_items(claim_kind))
        return mpq_fail(error, MPQ_SEALED,
                        "%s: the queue is sealed and accepts no more puts; call unseal() or run "
                        "`mpqueue seal --undo`",
                        queue->path);
    if (mpq_load(queue->shutdown) != MPQ_SHUTDOWN_NONE && mpq_claim_adds_items(claim_kind))
        return mpq_fail(
            error, MPQ_SEALED,
            "%s: this handle was shut down and accepts no more puts; open the queue again",
            queue->path);
    return MPQ_OK;
}

static mpq_status fail_full(struct mpq_queue *queue, uint32_t reason, struct mpq_error *error)
{
    const char *option = reason == MPQ_FULL_CAPACITY ? "capacity" : "max_bytes";
    uint64_t bound = reason == MPQ_FULL_CAPACITY ? mpq_load(queue->control->capacity)
                                                 : mpq_load(queue->control->max_bytes);
    mpq_fail(error, MPQ_FULL, "%s: full: %s is %llu; consume and ack items, or raise the limit",
             queue->path, option, (unsigned long long)bound);
    if (error != nullptr)
        error->reason = reason;
    return MPQ_FULL;
}

MPQ_INLINE mpq_status check_capacity(struct mpq_queue *queue, const struct mpq_tail_snapshot *tail,
                                     uint32_t count, uint64_t bytes, const struct mpq_claim *claim,
                                     struct mpq_error *error)
{
    struct mpq_control *control = queue->control;
    uint64_t capacity = mpq_load(control->capacity), max_bytes = mpq_load(control->max_bytes);
    if (MPQ_LIKELY(capacity == 0 && max_bytes == 0))
        return MPQ_OK;
    struct mpq_consumer_snapshot consumer = mpq_consumer_record_read(control);
    uint64_t items = mpq_excess(tail->items, consumer.totals.resolved_items);
    uint64_t used = mpq_excess(tail->bytes, consumer.totals.resolved_bytes);
    const uint64_t limited_bytes = max_bytes != 0 ? bytes : 0;
    const bool too_many = capacity != 0 && mpq_counted_items(control, items) + count > capacity;
    if (too_many || (max_bytes != 0 && used + bytes > max_bytes &&
                     (items != 0 || claim->kind != MPQ_CLAIM_MOVE))) {
        if (claim->waiting)
            mpq_priority_request(queue, count, limited_bytes);
        return fail_full(queue, too_many ? MPQ_FULL_CAPACITY : MPQ_FULL_BYTES, error);
    }
    if (claim->waiting &&
        !mpq_priority_admits(queue, count, limited_bytes, items, consumer.totals.resolved_items))
        return fail_full(queue, capacity != 0 ? MPQ_FULL_CAPACITY : MPQ_FULL_BYTES, error);
    return MPQ_OK;
}

MPQ_INLINE mpq_status check_limits(struct mpq_queue *queue, const struct mpq_tail_snapshot *tail,
                                   uint32_t count, uint64_t bytes, const struct mpq_claim *claim,
                                   struct mpq_error *error)
{
    if (MPQ_UNLIKELY(!mpq_claim_adds_items(claim->kind)))
        return MPQ_OK;
    const uint64_t generation = MPQ_POSITION_GEN(tail->position);
    const mpq_status status = check_capacity(queue, tail, count, bytes, claim, error);
    return status == MPQ_OK && mpq_ring_is_spare(queue, generation)
               ? mpq_fail_ring_full(queue, generation, 0, error)
               : status;
}

/* Reads ahead a range that is about to be overwritten. Before the first store to a page of a reused
 * file, the kernel must read the page's obsolete contents from disk, unless they are cached.
 *
 * The last page of the file is never read ahead, because that would make a new file look like a
 * reused one. map_file() in log/segment.c recognizes a new file by using lseek(SEEK_DATA) to check
 * that its last page has no data, and lseek() reports every cached page as data. */
static void prefetch_for_write(const struct mpq_segment *segment, uint64_t offset, uint64_t bytes)
{
    if (segment->io->monotonic_ns(segment->io) >= segment->cached_until_ns)
        mpq_segment_prefetch(segment, offset, mpq_min64(offset + bytes, segment->bytes - MPQ_PAGE));
}

/* Reads ahead the `bytes` bytes that a batch will occupy: at the position `tail` if the batch fits
 * there, or else at the start of the next segment. */
static void prefetch_batch(struct mpq_queue *queue, uint64_t tail, uint64_t bytes)
{
    const struct mpq_segment *segment = mpq_segment_mapped(queue, MPQ_POSITION_GEN(tail));
    uint64_t offset = MPQ_POSITION_OFF(tail);
    if (segment == nullptr || offset < MPQ_SEGMENT_FIRST || offset + bytes > segment->bytes) {
        segment = mpq_segment_mapped(queue, MPQ_POSITION_GEN(tail) + 1);
        offset = MPQ_SEGMENT_FIRST;
    }
    if (segment != nullptr)
        prefetch_for_write(segment, offset, bytes);
}

static void touch(struct mpq_segment *segment, uint64_t offset, uint64_t bytes)
{
    if (offset < MPQ_SEGMENT_FIRST || offset + bytes + MPQ_FRAME_HEADER > segment->bytes)
        return;
    /* An atomic OR with 0 faults the page in without disturbing concurrent writers. */
    for (uint64_t at = offset; at < offset + bytes; at += MPQ_PAGE)
        atomic_fetch_or_explicit((_Atomic uint64_t *)(void *)(segment->base + at), 0,
                                 memory_order_relaxed);
}

/* Touches the pages at the tail before the header lock is acquired, so that their page faults do
 * not occur under the lock.
 * - Under the policies `sync` and `group`, this is always needed. After each flush, the kernel
 *   write-protects the tail's page, so the next store faults.
 * - Under the other policies, it is needed only for large claims. mpq_prefault_ahead() has already
 *   faulted in enough pages for small ones. */
MPQ_INLINE void prefault_tail(struct mpq_queue *queue, uint64_t bytes, uint32_t count)
{
    if (!mpq_visible_is_durable(queue) && bytes <= MPQ_PREFAULT_BYTES / 2)
        return;
    const uint64_t position = mpq_tail_position(queue->control);
    struct mpq_segment *active = mpq_segment_mapped(queue, MPQ_POSITION_GEN(position));
    if (count > 1 && bytes >= MPQ_PREFETCH_MIN_BYTES)
        prefetch_batch(queue, position, bytes);
    /* For a single item, touch only the frame header, because the body is written after the lock is
     * released. */
    if (active != nullptr)
        touch(active, MPQ_POSITION_OFF(position), count == 1 ? MPQ_FRAME_HEADER : bytes);
}

void mpq_prefault_ahead(struct mpq_queue *queue, const struct mpq_claim *claim)
{
    MPQ_ASSERT_HEADER_UNLOCKED(queue);
    struct mpq_segment *segment = claim->segment;
    const uint64_t next = claim->offset + claim->bytes + MPQ_PAGE;
    const uint64_t chunk = next / MPQ_PREFAULT_BYTES;
    if (chunk >= MPQ_PREFAULT_MAX_CHUNKS)
        return;
    uint64_t *word = &segment->prefaulted[chunk / 64];
    const uint64_t bit = 1ULL << chunk % 64;
    if (MPQ_LIKELY((*word & bit) != 0))
        return;
    /* Do not prefault after a large body. The next body is probably large too, and mpq_body_store()
     * decides for itself which pages it needs. */
    if (((const struct mpq_frame *)(void *)(segment->base + claim->offset))->length >=
        MPQ_LARGE_BODY_BYTES)
        return;
    *word |= bit;
    const uint64_t from = chunk * MPQ_PREFAULT_BYTES;
    /* Include the next chunk, so that the disk reads it while this chunk is being filled. */
    prefetch_for_write(segment, from, 2 * MPQ_PREFAULT_BYTES);
    if (from < segment->bytes && !mpq_visible_is_durable(queue))
        mpq_prefault_for_write(queue->io, segment->base + from,
                               mpq_min64(MPQ_PREFAULT_BYTES, segment->bytes - from));
}

static void leave_segment(struct mpq_queue *queue, struct mpq_segment *segment, uint64_t offset,
                          uint64_t seq)
{
    if (offset < MPQ_SEGMENT_FIRST)
        return;
    mpq_segment_set_successor(queue, segment, true);
    if (segment->bytes < offset + MPQ_FRAME_HEADER)
        return;
    struct mpq_frame pad = {
        .state = MPQ_STATE(queue->incarnation, MPQ_PAD),
        .seq = seq,
        .length = (uint32_t)(segment->bytes - offset - MPQ_FRAME_HEADER),
        .flags = MPQ_FLAG_PAD,
    };
    mpq_frame_header_write(queue, segment, offset, &pad);
}

static void enter_segment(struct mpq_queue *queue, struct mpq_segment *segment,
                          const struct mpq_tail_snapshot *tail, uint64_t now_ns)
{
    struct mpq_roll record;
    memset(&record, 0, sizeof record);
    record.base_seq = tail->next_seq;
    record.epoch = queue->control->epoch;
    record.previous_end = tail->position;
    record.previous_seq = mpq_issued_seq_end(queue->control, tail->next_seq);
    record.durable_position = mpq_load(queue->control->durable_position);
    record.entered_at = now_ns;
    mpq_roll_write(queue, segment, &record);
}

/* Returns the size of the segment that follows `generation`, which must hold `bytes` of frames. The
 * size is normally segment_size, or more if the frames need it.
 *
 * A queue with few items should take little disk space, so the size is limited to
 * MPQ_SMALL_SEGMENT_BYTES if all of these conditions hold:
 * - The queue has no segment in use.
 * - The frames fit in that size.
 * - max_segments is at least SMALL_SEGMENT_MIN_RING. A small segment counts as one of the
 *   max_segments, so a queue with fewer segments would lose too much of its space. */
static uint64_t segment_bytes_for(const struct mpq_queue *queue, uint64_t generation,
                                  uint64_t bytes)
{
    const uint64_t need = MPQ_SEGMENT_FIRST + bytes;
    if (need > queue->segment_size)
        return (need + MPQ_PAGE - 1) & ~(uint64_t)(MPQ_PAGE - 1);
    const bool small = generation < mpq_load(queue->control->oldest_generation) &&
                       need <= MPQ_SMALL_SEGMENT_BYTES &&
                       mpq_load(queue->control->max_segments) >= SMALL_SEGMENT_MIN_RING;
    return small ? mpq_min64(queue->segment_size, MPQ_SMALL_SEGMENT_BYTES) : queue->segment_size;
}

/* Chooses the claim's segment and offset. Lists the segments that the tail must roll into in
 * `generations`, terminated by 0.
 *
 * If the result is MPQ_AGAIN, claim->need tells the caller what to do before it retries:
 * - MPQ_NEED_SEGMENT: prepare segment claim->need_generation.
 * - MPQ_NEED_NOTHING: map segment claim->need_generation, which already exists.
 * - MPQ_NEED_LOCK: wait as if the header lock had been busy. The actual cause is that the next
 *   ROLL_MAX segments are all too small. */
MPQ_INLINE mpq_status find_position(struct mpq_queue *queue, const struct mpq_tail_snapshot *tail,
                                    uint64_t bytes, struct mpq_claim *claim,
                                    uint64_t generations[ROLL_MAX + 1])
{
    const uint64_t generation = MPQ_POSITION_GEN(tail->position);
    const uint64_t offset = MPQ_POSITION_OFF(tail->position);
    generations[0] = 0;
    if (offset >= MPQ_SEGMENT_FIRST) {
        struct mpq_segment *segment = mpq_segment_mapped(queue, generation);
        if (segment == nullptr) {
            claim->need_generation = generation;
            return MPQ_AGAIN;
        }
        if (offset + bytes <= segment->bytes) {
            claim->segment = segment;
            claim->offset = offset;
            return MPQ_OK;
        }
    }
    /* The items do not fit in the current segment, so find the next one that is large enough. */
    const uint64_t need = segment_bytes_for(queue, generation, bytes);
    for (unsigned i = 0; i < ROLL_MAX; i++) {
        uint64_t next = generation + 1 + i;
        if (!mpq_ring_ready(queue, next) ||
            (mpq_claim_adds_items(claim->kind) && mpq_ring_is_spare(queue, next))) {
            claim->need = MPQ_NEED_SEGMENT;
            claim->need_generation = next;
            claim->need_bytes = need;
            return MPQ_AGAIN;
        }
        struct mpq_segment *segment = mpq_segment_mapped(queue, next);
        if (segment == nullptr) {
            claim->need_generation = next;
            return MPQ_AGAIN;
        }
        generations[i] = next;
        generations[i + 1] = 0;
        if (MPQ_SEGMENT_FIRST + bytes <= segment->bytes) {
            claim->segment = segment;
            claim->offset = MPQ_SEGMENT_FIRST;
            return MPQ_OK;
        }
    }
    claim->need = MPQ_NEED_LOCK;
    return MPQ_AGAIN;
}

static void roll(struct mpq_queue *queue, struct mpq_tail_snapshot *tail, const uint64_t *entered,
                 uint64_t now_ns)
{
    MPQ_ASSERT_HEADER_LOCKED(queue);
    uint64_t generation = MPQ_POSITION_GEN(tail->position);
    struct mpq_segment *left = mpq_segment_mapped(queue, generation);
    if (left != nullptr)
        leave_segment(queue, left, MPQ_POSITION_OFF(tail->position), tail->next_seq);
    for (unsigned i = 0; entered[i] != 0; i++) {
        struct mpq_segment *segment = mpq_segment_mapped(queue, entered[i]);
        enter_segment(queue, segment, tail, now_ns);
        tail->position = MPQ_POSITION(entered[i], MPQ_SEGMENT_FIRST);
        if (entered[i + 1] != 0)
            leave_segment(queue, segment, MPQ_SEGMENT_FIRST, tail->next_seq);
    }
}

MPQ_INLINE void write_headers(struct mpq_queue *queue, const struct mpq_item_in *items,
                              uint32_t count, const struct mpq_claim *claim, uint64_t seq)
{
    MPQ_ASSERT_HEADER_LOCKED(queue);
    uint64_t offset = claim->offset;
    for (uint32_t i = 0; i < count; i++) {
        struct mpq_frame header = {
            .state = MPQ_STATE(queue->incarnation, MPQ_CLAIMED),
            .seq = seq + i,
            .length = items[i].length,
            .ext_length = items[i].ext_length,
            .enqueued_at = claim->enqueued_at,
            .flags = items[i].delayed ? MPQ_FLAG_DELAYED : 0,
        };
        if (MPQ_UNLIKELY(items[i].enqueued_at != 0))
            header.enqueued_at = items[i].enqueued_at;
        if (count > 1)
            header.flags |= (uint16_t)(MPQ_FLAG_BATCH | (i == 0 ? MPQ_FLAG_BATCH_FIRST : 0u) |
                                       (i == count - 1 ? MPQ_FLAG_BATCH_LAST : 0u));
        mpq_frame_header_write(queue, claim->segment, offset, &header);
        offset += extent_of(&items[i]);
    }
}

MPQ_INLINE mpq_status check_sizes(struct mpq_queue *queue, const struct mpq_item_in *items,
                                  uint32_t count, struct mpq_claim *claim, uint64_t *bytes,
                                  struct mpq_error *error)
{
    struct mpq_control *control = queue->control;
    uint64_t max_item = mpq_load(control->max_item), max_bytes = mpq_load(control->max_bytes);
    uint64_t capacity = mpq_load(control->capacity);
    /* Size limits do not apply to copies of items that were already accepted. */
    const bool is_copy = !mpq_claim_adds_items(claim->kind);
    *bytes = 0;
    claim->delayed = false;
    for (uint32_t i = 0; i < count; i++) {
        claim->delayed |= items[i].delayed;
        if (items[i].length > max_item && !is_copy && !queue->stores_dead_letters)
            return mpq_fail(error, MPQ_TOO_LARGE,
                            "%s: an item of %u bytes can never fit: it is larger than max_item "
                            "(%llu bytes); split the item or raise max_item",
                            queue->path, items[i].length, (unsigned long long)max_item);
        *bytes += extent_of(&items[i]);
    }
    if (is_copy)
        return MPQ_OK;
    if (max_bytes != 0 && *bytes > max_bytes &&
        (claim->kind != MPQ_CLAIM_MOVE || count > 1 ||
         MPQ_FRAME_EXTENT(0, items[0].length) > max_bytes))
        return mpq_fail(error, MPQ_TOO_LARGE,
                        "%s: %llu bytes (including frame headers) can never fit: max_bytes is "
                        "%llu; split the data or raise max_bytes",
                        queue->path, (unsigned long long)*bytes, (unsigned long long)max_bytes);
    if (capacity != 0 && count > capacity)
        return mpq_fail(error, MPQ_TOO_LARGE,
                        "%s: a batch of %u items can never fit: capacity is %llu; raise capacity, "
                        "or pass atomic=False to put_many() or put_array() to split the batch",
                        queue->path, count, (unsigned long long)capacity);
    if (count > 1 && (count > MPQ_BATCH_MAX || *bytes > queue->segment_size / 2))
        return mpq_fail(error, MPQ_TOO_LARGE,
                        "%s: a batch of %u items and %llu bytes (including frame headers) is too "
                        "large. It must not exceed %u items or half a segment (%llu bytes); "
                        "pass atomic=False to put_many() or put_array() to split it",
                        queue->path, count, (unsigned long long)*bytes, MPQ_BATCH_MAX,
                        (unsigned long long)queue->segment_size / 2);
    return MPQ_OK;
}

/* Maps the segment that find_position needs. Returns true if the claim should be retried, or
 * false with *status and *error set. If the segment is corrupt and the tail has not reached it,
 * stores its generation in *corrupt so that the retry skips it. */
static bool map_missing(struct mpq_queue *queue, uint64_t generation, uint64_t *corrupt,
                        struct mpq_error *error, mpq_status *status)
{
    struct mpq_error local;
    struct mpq_segment *segment = mpq_segment_map(queue, generation, &local);
    const bool ahead = generation > MPQ_POSITION_GEN(mpq_tail_position(queue->control));
    if (segment != nullptr && ahead &&
        !mpq_segment_matches_header(queue, segment->base, segment->bytes, generation)) {
        mpq_segment_evict(queue, generation);
        *corrupt = generation;
        return true;
    }
    if (segment != nullptr || generation < mpq_load(queue->control->oldest_generation))
        return true; /* The segment is mapped, or was reclaimed and is no longer needed. */
    if (local.status == MPQ_CORRUPT && ahead && *corrupt != generation) {
        *corrupt = generation;
        return true;
    }
    *status = local.status;
    if (local.status == MPQ_CORRUPT)
        *status = local.status = MPQ_REMOVED; /* The segment that the claim needs was deleted. */
    if (error != nullptr)
        *error = local;
    return false;
}

/* Makes producers skip the preallocated segment of generation `corrupt`, whose file is corrupt.
 * `entered` is the list from find_position() of the segments between the tail and the corrupt
 * segment. The tail rolls through those segments and leaves them empty. The corrupt file has no
 * items, so nothing is lost. The consumer deletes it later. */
static void skip_corrupt_segment(struct mpq_queue *queue, struct mpq_tail_snapshot *tail,
                                 uint64_t corrupt, const uint64_t *entered, uint64_t now_ns)
{
    MPQ_ASSERT_HEADER_LOCKED(queue);
    roll(queue, tail, entered, now_ns);
    tail->position = MPQ_POSITION(corrupt, 0);
    mpq_tail_write(queue, tail);
    struct mpq_ring_entry *entry = mpq_ring_at(queue, corrupt);
    atomic_fetch_or(&entry->bytes, MPQ_RING_CORRUPT);
}

/* Implements mpq_claim.
 *
 * Normally the tail moves only when frames are claimed. In two cases it must move to a later
 * segment without a claim, and the variable `stuck` is then true:
 * - The claim's kind is MPQ_CLAIM_ROLL, and its items would not fit in the current segment.
 * - The item is too large for every preallocated segment, and max_segments allows no further
 *   segment. Moving the tail through the empty segments lets the consumer reclaim them, which makes
 *   room for a larger one. Otherwise the put would wait until smaller items had filled them. */
MPQ_INLINE mpq_status claim_frames(struct mpq_queue *queue, const struct mpq_item_in *items,
                                   uint32_t count, const struct mpq_lock_wait *wait,
                                   struct mpq_guard *guard, struct mpq_claim *claim,
                                   struct mpq_error *error)
{
    struct mpq_control *control = queue->control;
    uint64_t bytes;
    mpq_status status = mpq_check_control_identity(queue, error);
    if (status == MPQ_OK)
        status = check_sizes(queue, items, count, claim, &bytes, error);
    if (status != MPQ_OK)
        return status;
    claim->need = MPQ_NEED_NOTHING;
    if (MPQ_UNLIKELY(mpq_load(queue->replaced)))
        /* An earlier check found another queue at this handle's path. Check again, because the
         * original queue may have been moved back. */
        (void)mpq_detect_replacement(queue);
    const uint64_t now_ns = timestamp(queue);
    claim->enqueued_at = now_ns;
    /* The subtraction wraps around if the clock was set back, which also causes a check. */
    if (MPQ_UNLIKELY(now_ns - queue->files_checked_ns >= FILES_CHECK_NS) &&
        claim->kind == MPQ_CLAIM_PUT)
        check_files(queue, now_ns);
    uint64_t entered[ROLL_MAX + 1];
    uint64_t corrupt = 0;
    /* Segments cannot be mapped under the header lock, so the claim is retried after mapping each
     * one. The number of tries exceeds ROLL_MAX to allow for extra retries when other producers
     * move the tail. */
    for (unsigned tries = 0; tries < 2 * ROLL_MAX; tries++) {
        struct mpq_tail_snapshot tail;
        prefault_tail(queue, bytes, count);
        if (!mpq_lock_try(queue, wait)) {
            claim->need = MPQ_NEED_LOCK;
            return MPQ_AGAIN;
        }
        status = check_accepting(queue, claim->kind, error);
        if (status == MPQ_OK) {
            if (!mpq_tail_read_verified(control, &tail))
                status = mpq_fail_overwritten(queue, error);
            else if (MPQ_UNLIKELY(claim->dedup != nullptr))
                status = mpq_dedup_lookup(queue, claim);
            if (status == MPQ_OK)
                status = check_limits(queue, &tail, count, bytes, claim, error);
            if (status == MPQ_FULL)
                claim->need = MPQ_NEED_SPACE;
        }
        if (status == MPQ_OK && tail.next_seq + count > mpq_load(control->seq_high_water)) {
            claim->need = MPQ_NEED_HIGH_WATER_MARK;
            claim->need_generation = MPQ_POSITION_GEN(tail.position);
            status = MPQ_AGAIN;
        }
        if (status == MPQ_OK)
            status = find_position(queue, &tail, bytes, claim, entered);
        if (MPQ_UNLIKELY(claim->kind == MPQ_CLAIM_ROLL) && status == MPQ_OK)
            status = MPQ_EMPTY;
        const bool stuck = status == MPQ_EMPTY
                               ? entered[0] != 0
                               : status == MPQ_AGAIN && claim->need == MPQ_NEED_SEGMENT &&
                                     entered[0] != 0 &&
                                     !mpq_ring_has_space(queue, claim->need_generation);
        if (stuck) {
            roll(queue, &tail, entered, now_ns);
            mpq_tail_write(queue, &tail);
        }
        const bool skipped = status == MPQ_AGAIN && claim->need == MPQ_NEED_NOTHING &&
                             corrupt != 0 && claim->need_generation == corrupt &&
                             corrupt > MPQ_POSITION_GEN(tail.position);
        if (skipped)
            skip_corrupt_segment(queue, &tail, corrupt, entered, now_ns);
        if (status != MPQ_OK) {
            mpq_lock_release(queue);
            if (skipped)
                continue;
            /* Wake the consumer, which frees the skipped empty segments once it has read past
             * them. */
            if (stuck)
                mpq_wake(queue, &control->items_event, &control->items_waiting);
            if (status != MPQ_AGAIN || claim->need != MPQ_NEED_NOTHING)
                return status;
            if (!map_missing(queue, claim->need_generation, &corrupt, error, &status))
                return status;
            continue;
        }
        if (MPQ_UNLIKELY(entered[0] != 0))
            roll(queue, &tail, entered, now_ns);
        write_headers(queue, items, count, claim, tail.next_seq);
        claim->first_seq = tail.next_seq;
        tail.position = MPQ_POSITION(claim->segment->generation, claim->offset + bytes);
        tail.next_seq += count;
        tail.items += count;
        tail.bytes += bytes;
        if (MPQ_UNLIKELY(claim->delayed))
            mpq_atomic_max(&control->delayed_end, tail.position);
        claim->items_after = tail.items;
        mpq_tail_write(queue, &tail);
        guard->claimed_state = MPQ_STATE(queue->incarnation, MPQ_CLAIMED);
        guard->claimed_count = count;
        guard->claimed = (_Atomic uint64_t *)(void *)(claim->segment->base + claim->offset);
        if (MPQ_UNLIKELY(claim->dedup != nullptr))
            mpq_dedup_add_claim(queue, claim);
        mpq_lock_release(queue);
        claim->bytes = bytes;
        claim->past_half = claim->offset + bytes > claim->segment->bytes / 2;
        return MPQ_OK;
    }
    claim->need = MPQ_NEED_LOCK;
    return MPQ_AGAIN;
}

MPQ_NOINLINE mpq_status mpq_claim(struct mpq_queue *queue, const struct mpq_item_in *items,
                                  uint32_t count, const struct mpq_lock_wait *wait,
                                  struct mpq_guard *guard, struct mpq_claim *claim,
                                  struct mpq_error *error)
{
    MPQ_ASSERT_QUEUE_LOCKED(queue);
    return count == 1 ? claim_frames(queue, items, 1, wait, guard, claim, error)
                      : claim_frames(queue, items, count, wait, guard, claim, error);
}

MPQ_NOINLINE void mpq_claim_write(struct mpq_queue *queue, const struct mpq_item_in *items,
                                  uint32_t count, const struct mpq_claim *claim)
{
    uint64_t offset = claim->offset;
    const uint64_t generation = claim->segment->generation;
    /* Load the likely location of the next claim into the CPU cache, to avoid cache misses under
     * the header lock. */
    const uint64_t ahead = claim->bytes + PREFETCH_BYTES;
    for (uint32_t i = 0; i < count; i++) {
        const struct mpq_item_in *item = &items[i];
        struct mpq_frame *frame = (void *)(claim->segment->base + offset);
        uint8_t *body = (uint8_t *)frame + MPQ_FRAME_HEADER;
        mpq_prefetch_frame(body + ahead);
        /* Compute the checksum from the bytes that are stored in the frame, because another thread
         * may modify the caller's buffer during the copy. */
        const uint64_t seed = mpq_body_seed(mpq_header_seed(queue->hash_seed, generation, offset),
                                            claim->first_seq + i);
        frame->body_hash =
            MPQ_LIKELY(item->ext_length == 0 && item->length < MPQ_LARGE_BODY_BYTES)
                ? mpq_xxh64_copy(body, item->body, item->length, seed)
                : mpq_body_store(queue, claim->segment, offset + MPQ_FRAME_HEADER, item, seed);
        offset += extent_of(item);
    }
}

mpq_status mpq_claim_publish(struct mpq_queue *queue, const struct mpq_item_in *items,
                             uint32_t count, const struct mpq_claim *claim, struct mpq_error *error)
{
    uint64_t offset = claim->offset + claim->bytes;
    /* Publish from last to first, so that the batch becomes visible atomically with its first
     * frame. */
    for (uint32_t i = count; i-- > 0;) {
        offset -= extent_of(&items[i]);
        struct mpq_frame *frame = (void *)(claim->segment->base + offset);
        uint64_t expected = MPQ_STATE(queue->incarnation, MPQ_CLAIMED);
        /* Publish a delayed item with the state MPQ_MARK_DELAYED instead of MPQ_READY. The item
         * will probably still be waiting when the consumer moves the ack window past it, and its
         * frame must then have a mark. Setting the mark now saves the consumer from writing it
         * later. */
        const unsigned code = MPQ_UNLIKELY(items[i].delayed) ? MPQ_MARK_DELAYED : MPQ_READY;
        /* Memory ordering (publish): this release pairs with the acquire in load_header and
         * mpq_frame_read_fast. The operation is sequentially consistent, so that it happens before
         * mpq_wake checks for waiters. */
        if (!atomic_compare_exchange_strong(mpq_frame_state(frame), &expected,
                                            MPQ_STATE(queue->incarnation, code))) {
            mpq_store(queue->control->fault, 1);
            return mpq_fail(error, MPQ_INTERNAL,
                            "%s: cannot publish item %llu because another process changed its "
                            "frame; close the queue in every process, then open it again",
                            queue->path, (unsigned long long)(claim->first_seq + i));
        }
    }
    return MPQ_OK;
}
