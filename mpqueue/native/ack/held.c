/* held.c - Track the items that the ack window has passed although they are not resolved.
 *
 * The ack window has a fixed size, so it cannot wait for an item that is slow, delayed or failing.
 * Such an item gets a mark in its own frame, and its entry moves to consumer->held. The item is not
 * copied and needs no disk space, so holding it works even if the queue or the disk is full. Below
 * the window start, an item is resolved unless its mark says that it is held.
 *
 * To resolve an item that has a mark, the consumer replaces the mark with a "resolved mark", which
 * contains a serial number. A resolved mark takes effect only when `committed_mark_number` in the
 * consumer record (or, after a reboot, in the cursor slot) has reached that serial number. The
 * count of held items and the totals are saved together with `committed_mark_number`, so they agree
 * with the marks after any crash.
 *
 * I1. A mark is stored before the consumer record that depends on it is committed.
 * I2. A mark and its frame are durable before the cursor slot that depends on them is written.
 * I3. record.held_items is the number of unresolved held entries, plus held.missing. If a new
 *     consumer finds fewer held items, it reports the difference as lost (see held_load.c).
 * I4. If an entry has a mark, its segment stays mapped, unless the segment's file is missing or
 *     unusable. Updating a mark therefore never returns an error.
 *
 * The Spin model is tests/models/spin/held.pml. */
#include "ack/held.h"

#include <errno.h>
#include <string.h>

#include "base/array.h"
#include "base/error.h"
#include "base/linux.h"
#include "shm/failed_flush.h"
#include "shm/meta.h"
#include "log/flush.h"
#include "log/mark.h"
#include "log/segment.h"
#include "log/segment_epoch.h"
#include "ack/inflight.h"

/* After this many accesses to detached segments, their pages are removed from the process's
 * resident set. One page fault maps up to 64 KiB, so reading small items from those segments adds
 * at most 64 MiB to the resident set. */
#define READS_MAX 1024u
/* The disk counts as nearly full unless it has room for this many extra segments, which producers
 * and compaction may need at any time. See mpq_held_check_disk(). */
#define DISK_MARGIN 3u
/* A multiple of the host's page size. msync needs an address that is aligned to a page. */
#define HOST_PAGE_MAX 65536u

/* ---- segments */

/* Returns the index of the first segment whose generation is at least `generation`, or held->count
 * if there is none. */
static uint32_t index_of_generation(const struct mpq_held *held, uint64_t generation)
{
    uint32_t low = 0, high = held->count;
    while (low < high) {
        const uint32_t middle = low + (high - low) / 2;
        if (held->segments[middle].generation < generation)
            low = middle + 1;
        else
            high = middle;
    }
    return low;
}

struct mpq_held_segment *mpq_held_segment(struct mpq_consumer *consumer, uint64_t generation)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_held *held = &consumer->held;
    const uint32_t index = index_of_generation(held, generation);
    return index < held->count && held->segments[index].generation == generation
               ? &held->segments[index]
               : nullptr;
}

struct mpq_held_segment *mpq_held_segment_add(struct mpq_consumer *consumer, uint64_t generation,
                                              uint64_t seq, struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_held *held = &consumer->held;
    struct mpq_held_segment *segment = mpq_held_segment(consumer, generation);
    if (segment != nullptr)
        return segment;
    segment = mpq_array_reserve(consumer->queue->io, held->segments, sizeof *segment, held->count,
                                &held->capacity);
    if (segment == nullptr) {
        mpq_fail_memory(consumer, error);
        return nullptr;
    }
    held->segments = segment;
    /* Tolerate a missing segment file. The marks of its items cannot be written then, so the items
     * are tracked only in memory, and count as lost after a restart. */
    struct mpq_segment *mapping = mpq_segment_acquire(consumer->queue, generation, error);
    if (mapping == nullptr && error->status != MPQ_CORRUPT)
        return nullptr;
    /* Cache the segment's epoch, which is part of its items' IDs. Reading it later could race with
     * the cursor writer thread, which rewrites that part of the segment header. If the epoch cannot
     * be read now, mpq_consumer_segment() tries again later. */
    if (mapping != nullptr)
        (void)mpq_segment_load_epoch(consumer->queue, mapping, nullptr);
    const uint32_t index = index_of_generation(held, generation);
    segment += index;
    memmove(segment + 1, segment, (held->count++ - index) * sizeof *segment);
    *segment =
        (struct mpq_held_segment){.generation = generation, .mapping = mapping, .first_seq = seq};
    return segment;
}

void mpq_held_segment_remove(struct mpq_consumer *consumer, struct mpq_held_segment *segment)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_held *held = &consumer->held;
    mpq_segment_release(segment->mapping);
    consumer->queue->io->free(consumer->queue->io, segment->entries);
    consumer->queue->io->free(consumer->queue->io, segment->active_bits);
    const struct mpq_held_segment *end = held->segments + --held->count;
    memmove(segment, segment + 1, (size_t)(end - segment) * sizeof *segment);
}

bool mpq_held_needs_trim(const struct mpq_consumer *consumer,
                         const struct mpq_held_segment *segment)
{
    const struct mpq_queue *queue = consumer->queue;
    if (segment->items == 0 || segment->mapping == nullptr ||
        segment->generation >= mpq_load(queue->control->oldest_generation))
        return false;
    if (segment->trimmed_bytes != 0 &&
        segment->holes < (consumer->held.disk_short ? MPQ_HOLES_ALL : MPQ_HOLES_LARGE))
        return true;
    const uint32_t limit = mpq_load(queue->control->max_segments) - 1;
    /* Trimming normally starts once the number of detached segments reaches one quarter of
     * max_segments. If all remaining items of this segment are delayed, wait until it reaches three
     * quarters. That gives compaction time to move the delayed items to the tail, which frees the
     * whole file instead of only part of it. */
    const uint32_t quarters = segment->active != 0 ? 1 : 3;
    return (consumer->held.disk_short || 4 * consumer->held.detached >= quarters * limit) &&
           2 * mpq_held_weight(segment) <= mpq_detached_bytes(queue, segment->trimmed_bytes);
}

void mpq_held_count_detached(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_queue *queue = consumer->queue;
    struct mpq_held *held = &consumer->held;
    uint64_t bytes = 0;
    held->detached = index_of_generation(held, mpq_load(queue->control->oldest_generation));
    for (uint32_t i = 0; i < held->detached; i++) {
        const struct mpq_held_segment *at = &held->segments[i];
        const bool untrimmed = at->trimmed_bytes == 0 && at->mapping != nullptr;
        bytes += mpq_detached_bytes(queue, untrimmed ? at->mapping->bytes : at->trimmed_bytes);
    }
    mpq_detached_publish(queue, bytes);
    mpq_held_check_disk(consumer);
    held->unfreed = false;
    for (uint32_t i = 0; i < held->detached; i++)
        held->unfreed |=
            held->segments[i].items == 0 || mpq_held_needs_trim(consumer, &held->segments[i]);
}

bool mpq_disk_is_short(struct mpq_queue *queue, uint64_t segments)
{
    return mpq_filesystem_free_bytes(queue->io, mpq_dir_fd(queue)) <
           (segments + DISK_MARGIN) * queue->segment_size;
}

void mpq_held_check_disk(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_queue *queue = consumer->queue;
    const uint64_t detached = mpq_load(queue->control->held_segments);
    consumer->held.disk_short = detached != 0 && mpq_disk_is_short(queue, detached);
}

struct mpq_segment *mpq_held_mapping(struct mpq_consumer *consumer,
                                     struct mpq_held_segment *segment)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_held *held = &consumer->held;
    /* A segment that is not detached needs no accounting here, because log/segment.c already limits
     * how many of its pages stay in the resident set. */
    if (segment->generation >= mpq_load(consumer->queue->control->oldest_generation))
        return segment->mapping;
    if (++held->reads == READS_MAX) {
        held->reads = 0;
        for (struct mpq_held_segment *at = held->segments; at < held->segments + held->count;
             at++) {
            if (at->touched && at->mapping != nullptr)
                mpq_release_pages(consumer->queue->io, at->mapping->base, at->mapping->bytes);
            at->touched = false;
        }
    }
    segment->touched = true;
    return segment->mapping;
}

/* ---- marks */

void mpq_held_dirty(struct mpq_consumer *consumer, struct mpq_held_segment *segment,
                    uint64_t position)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const uint64_t offset = MPQ_POSITION_OFF(position);
    segment->dirty_from = segment->dirty_to != 0 ? mpq_min64(segment->dirty_from, offset) : offset;
    segment->dirty_to = mpq_max64(segment->dirty_to, offset + MPQ_FRAME_HEADER);
    consumer->held.marks_end = mpq_max64(consumer->held.marks_end, position + 1);
}

void mpq_held_write(struct mpq_consumer *consumer, uint64_t position, uint64_t mark)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_held_segment *segment = mpq_held_segment(consumer, MPQ_POSITION_GEN(position));
    const struct mpq_segment *mapping = mpq_held_mapping(consumer, segment);
    const uint64_t offset = MPQ_POSITION_OFF(position);
    if (mapping == nullptr || offset + MPQ_FRAME_HEADER > mapping->bytes)
        return;
    mpq_store(*mpq_frame_state((void *)(mapping->base + offset)), mark);
    mpq_held_dirty(consumer, segment, position);
}

void mpq_held_write_resolved(struct mpq_consumer *consumer, uint64_t position)
{
    mpq_held_write(consumer, position,
                   mpq_mark_resolved(consumer->record.committed_mark_number + 1));
    mpq_held_segment(consumer, MPQ_POSITION_GEN(position))->last_mark_number =
        ++consumer->record.committed_mark_number;
    consumer->record_changed = consumer->cursor_dirty = true;
}

/* Finds the first segment that has unsynced marks and whose generation is at least *generation.
 * Stores the byte range of the marks in *from and *to, and advances *generation past the segment.
 * The caller must then sync that range. Returns a reference to the segment's mapping, or NULL if
 * there is no such segment. */
static struct mpq_segment *take_dirty(struct mpq_consumer *consumer, uint64_t *generation,
                                      uint64_t *from, uint64_t *to)
{
    struct mpq_held *held = &consumer->held;
    struct mpq_segment *mapping = nullptr;
    mpq_mutex_lock(&consumer->mutex);
    for (uint32_t i = index_of_generation(held, *generation); i < held->count; i++) {
        struct mpq_held_segment *segment = &held->segments[i];
        if (segment->dirty_to == 0 || segment->mapping == nullptr)
            continue;
        *generation = segment->generation + 1;
        *from = segment->dirty_from & ~(uint64_t)(HOST_PAGE_MAX - 1);
        *to = segment->dirty_to;
        segment->dirty_to = 0;
        mapping = segment->mapping;
        mpq_segment_retain(mapping);
        break;
    }
    mpq_mutex_unlock(&consumer->mutex);
    return mapping;
}

mpq_status mpq_held_sync(struct mpq_consumer *consumer, struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    mpq_mutex_lock(&consumer->mutex);
    /* Flush the log first in either of these cases:
     * - A frame with a mark has not been flushed.
     * - A delayed put below the window start has not been flushed. Suppose that a producer died
     *   while publishing a batch of delayed items, and the consumer canceled the batch. A delayed
     *   item is marked as held from the moment it is published. If those marks are on disk but the
     *   cancellation is not, the canceled items would reappear as held items after a power cut. */
    const uint64_t puts_end =
        mpq_min64(mpq_load(queue->control->delayed_end), consumer->record.window_position);
    const bool unflushed =
        mpq_max64(consumer->held.marks_end, puts_end) > mpq_load(queue->control->durable_position);
    mpq_mutex_unlock(&consumer->mutex);
    /* Under the policies `none` and `interval`, a held item may not be on disk yet, so flush it. */
    const mpq_status status = unflushed ? mpq_flush_now(queue, error) : MPQ_OK;
    if (status != MPQ_OK)
        return status;
    uint64_t generation = 0, from, to;
    struct mpq_segment *mapping;
    while ((mapping = take_dirty(consumer, &generation, &from, &to)) != nullptr) {
        const int failed =
            queue->io->msync(queue->io, mapping->base + from, to - from) != 0 ? errno : 0;
        mpq_segment_release(mapping);
        if (failed != 0) {
            mpq_poison(queue, failed, MPQ_STAGE_SEGMENT);
            return mpq_fail_acks_unsynced(queue, failed, error);
        }
    }
    return MPQ_OK;
}

/* ---- lookup */

/* Returns the index of the only segment that can contain item `seq`. The list of segments must not
 * be empty. */
static uint32_t index_of_seq(const struct mpq_held *held, uint64_t seq)
{
    uint32_t low = 0, high = held->count - 1;
    while (low < high) {
        const uint32_t middle = high - (high - low) / 2;
        if (held->segments[middle].first_seq <= seq)
            low = middle;
        else
            high = middle - 1;
    }
    return low;
}

/* Returns the index of the segment's first entry whose seq is at least `seq`, or segment->count if
 * there is none. */
static uint32_t index_in_segment(const struct mpq_held_segment *segment, uint64_t seq)
{
    uint32_t low = 0, high = segment->count;
    while (low < high) {
        const uint32_t middle = low + (high - low) / 2;
        if (segment->entries[middle].seq < seq)
            low = middle + 1;
        else
            high = middle;
    }
    return low;
}

struct mpq_entry *mpq_held_find(struct mpq_consumer *consumer, uint64_t seq)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const struct mpq_held *held = &consumer->held;
    if (held->count == 0)
        return nullptr;
    const struct mpq_held_segment *segment = &held->segments[index_of_seq(held, seq)];
    const uint32_t index = index_in_segment(segment, seq);
    return index < segment->count && segment->entries[index].seq == seq ? &segment->entries[index]
                                                                        : nullptr;
}

/* Like mpq_entry_next(), but searches only the held items. */
static struct mpq_entry *next_held(struct mpq_consumer *consumer, uint64_t seq, bool active)
{
    const struct mpq_held *held = &consumer->held;
    if ((active ? held->active : consumer->record.held_items - held->missing) == 0)
        return nullptr;
    seq = mpq_max64(seq, active ? held->first_active : consumer->record.first_held);
    for (uint32_t i = index_of_seq(held, seq); i < held->count; i++) {
        const struct mpq_held_segment *segment = &held->segments[i];
        if ((active ? segment->active : segment->items) == 0)
            continue;
        for (uint32_t k = index_in_segment(segment, seq); k < segment->count; k++) {
            if (active && segment->active_bits[k / 64] >> k % 64 == 0)
                k |= 63;
            else if (mpq_entry_matches(&segment->entries[k], active))
                return &segment->entries[k];
        }
    }
    return nullptr;
}

struct mpq_entry *mpq_entry_next(struct mpq_consumer *consumer, uint64_t seq, bool active)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const uint64_t start = consumer->record.window_start;
    struct mpq_entry *entry = seq < start ? next_held(consumer, seq, active) : nullptr;
    if (entry != nullptr)
        return entry;
    for (seq = mpq_max64(seq, start); seq < consumer->read_seq; seq++) {
        entry = mpq_window_entry(consumer, seq);
        if (entry->seq == seq && mpq_entry_matches(entry, active))
            return entry;
    }
    return nullptr;
}

/* ---- entries */

static void set_first_active(struct mpq_consumer *consumer, const struct mpq_entry *entry)
{
    consumer->held.first_active = entry != nullptr ? entry->seq : 0;
    mpq_store(consumer->queue->control->active_held_position,
              entry != nullptr ? entry->position : 0);
}

static void count_active(struct mpq_consumer *consumer, struct mpq_held_segment *segment,
                         const struct mpq_entry *entry, int by)
{
    struct mpq_held *held = &consumer->held;
    const uint32_t index = (uint32_t)(entry - segment->entries);
    segment->active_bits[index / 64] ^= 1ULL << index % 64;
    segment->active += (uint32_t)by;
    held->active += (uint64_t)(int64_t)by;
    if (by > 0 && (held->first_active == 0 || entry->seq < held->first_active))
        set_first_active(consumer, entry);
    else if (by < 0 && entry->seq == held->first_active)
        set_first_active(consumer, next_held(consumer, entry->seq, true));
}

static void update_node(struct mpq_consumer *consumer, struct mpq_entry *entry)
{
    if (entry->node_index == 0)
        return;
    if (entry->state == MPQ_ENTRY_READY)
        consumer->ready.nodes[entry->node_index].entry = entry;
    else if (entry->state == MPQ_ENTRY_DELAYED)
        consumer->delays.nodes[entry->node_index].entry = entry;
    else
        consumer->leases.nodes[entry->node_index].entry = entry;
}

struct mpq_entry *mpq_held_add(struct mpq_consumer *consumer, struct mpq_entry *from)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_held_segment *segment = mpq_held_segment(consumer, MPQ_POSITION_GEN(from->position));
    uint64_t *bits = mpq_array_reserve(consumer->queue->io, segment->active_bits, sizeof *bits,
                                       segment->count / 64, &segment->words_capacity);
    if (bits == nullptr)
        return nullptr;
    segment->active_bits = bits;
    const bool grows = segment->count == segment->capacity;
    struct mpq_entry *entries =
        mpq_array_reserve(consumer->queue->io, segment->entries, sizeof *entries, segment->count,
                          &segment->capacity);
    if (entries == nullptr)
        return nullptr;
    segment->entries = entries;
    for (uint32_t i = 0; grows && i < segment->count; i++)
        update_node(consumer, &entries[i]);
    struct mpq_entry *entry = &entries[segment->count++];
    *entry = *from;
    *from = (struct mpq_entry){.state = MPQ_ENTRY_NONE};
    entry->held = true;
    update_node(consumer, entry);
    segment->first_seq = entries[0].seq;
    segment->items++;
    segment->bytes += entry->extent;
    if (consumer->record.held_items++ == consumer->held.missing)
        consumer->record.first_held = entry->seq;
    consumer->record_changed = true;
    if (entry->state != MPQ_ENTRY_DELAYED)
        count_active(consumer, segment, entry, 1);
    return entry;
}

void mpq_held_update(struct mpq_consumer *consumer, const struct mpq_entry *entry,
                     enum mpq_entry_state before)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_held_segment *segment =
        mpq_held_segment(consumer, MPQ_POSITION_GEN(entry->position));
    const int by = (int)mpq_entry_matches(entry, true) - (before != MPQ_ENTRY_DELAYED);
    if (by != 0)
        count_active(consumer, segment, entry, by);
    const bool resolved = entry->state == MPQ_ENTRY_RESOLVED;
    if (resolved) {
        segment->items--;
        segment->bytes -= entry->extent;
        consumer->record.held_items--;
    }
    if (segment->generation < MPQ_POSITION_GEN(consumer->record.window_position))
        consumer->held.emptied |= segment->items == 0 || mpq_held_needs_trim(consumer, segment);
    if (resolved && entry->seq == consumer->record.first_held) {
        const struct mpq_entry *next = next_held(consumer, entry->seq, false);
        consumer->record.first_held = next != nullptr ? next->seq : 0;
    }
}

void mpq_held_unmap(struct mpq_consumer *consumer)
{
    for (uint32_t i = 0; i < consumer->held.count; i++) {
        mpq_segment_release(consumer->held.segments[i].mapping);
        consumer->held.segments[i].mapping = nullptr;
    }
}

void mpq_held_free(struct mpq_consumer *consumer)
{
    mpq_io *io = consumer->queue->io;
    mpq_held_unmap(consumer);
    for (uint32_t i = 0; i < consumer->held.count; i++) {
        io->free(io, consumer->held.segments[i].entries);
        io->free(io, consumer->held.segments[i].active_bits);
    }
    io->free(io, consumer->held.segments);
    consumer->held = (struct mpq_held){};
}
