/* upgrade.c - Carry over the acks and attempts of a format 1 queue.
 *
 * Format 1 keeps acks and attempt counts in the control file. Its cursor slot has an earlier copy
 * of the acks, and lists the attempt counts of some retried items. The upgrade prefers the control
 * file if that file was written since the last boot.
 *
 * The attempts that an item had before it was moved to the tail are in neither file, but in the
 * item's frame. The upgrade adds them to the count from the files, and stores the sum as a mark in
 * the item's frame.
 *
 * I1. The marks are written only after meta has been upgraded. An older mpqueue refuses to open the
 *     queue from then on, so it never sees a mark.
 * I2. The marks are durable before the cursor and the control file are overwritten, and a repeated
 *     upgrade keeps them.
 * I3. A resolved item gets no mark. The mark would flag the item as held, so it would be delivered
 *     again. */
#include <string.h>

#include "base/error.h"
#include "shm/control.h"
#include "log/frame.h"
#include "log/mark.h"
#include "log/segment.h"
#include "ack/attempts.h"
#include "ack/inflight.h"
#include "recovery/rebuild_control.h"

/* The offset of expired_leases, dead_items and moved_items in a format 1 control file. */
#define OLD_COUNTERS 784

/* The other fields of the control file that are read here have the same offsets in both formats. */
static_assert(offsetof(struct mpq_control, consumer_select) == 768 &&
                  offsetof(struct mpq_control, consumer_record) == 896 &&
                  offsetof(struct mpq_control, delivered_items) == 1152,
              "the offsets of format 1");

/* Returns the consumer record of a format 1 control file if it is at least as recent as the cursor
 * slot, and otherwise NULL. The control file's epoch is compared with the slot's rather than with
 * meta's, because an interrupted upgrade may already have changed the epoch in meta. */
static const struct mpq_consumer_record *current_record(const struct mpq_rebuild_state *r,
                                                        const struct mpq_control *old,
                                                        uint64_t bytes, const char *boot_id)
{
    const struct mpq_control *new = r->queue->control;
    const struct mpq_cursor_slot *slot = (void *)r->slots[0];
    const struct mpq_consumer_record *record =
        &old->consumer_record[mpq_load(old->consumer_select) & 1];
    const bool current =
        mpq_control_has_identity(old, 1, new->uuid) && old->meta_inode == new->meta_inode &&
        old->meta_device == new->meta_device && old->epoch == slot->epoch &&
        strncmp(old->boot_id, boot_id, sizeof old->boot_id) == 0 && bytes >= new->total_bytes &&
        mpq_consumer_record_is_valid(old) && mpq_load(record->window_start) >= slot->window_start &&
        mpq_load(record->window_start) <= MPQ_SEQ_MAX &&
        mpq_load(record->totals[0]) >= slot->totals.resolved_items;
    return current ? record : nullptr;
}

/* Copies the acks and the consumer's counters from a format 1 control file into the cursor slot.
 * The caller has loaded that file's ack window into queue->window, which this function clears
 * afterward. */
static void update_slot(struct mpq_rebuild_state *r, const struct mpq_control *old,
                        const struct mpq_consumer_record *record)
{
    struct mpq_queue *queue = r->queue;
    struct mpq_cursor_slot *slot = (void *)r->slots[0];
    /* Repeat the last committed update of the ack window, because the consumer may have died before
     * applying it. */
    struct mpq_window_word *last =
        &queue->window[mpq_load(record->word_index) % queue->window_words];
    mpq_store(last->value, mpq_load(record->word_value));
    mpq_store(last->complement, ~mpq_load(record->word_value));
    const uint64_t torn = slot->totals.torn_items;
    slot->totals = mpq_consumer_record_read(old).totals;
    slot->totals.torn_items = torn;
    slot->window_start = mpq_load(record->window_start);
    slot->window_position = mpq_load(record->window_position);
    slot->delivered_items = mpq_load(old->delivered_items);
    slot->redelivered_items = mpq_load(old->redelivered_items);
    slot->nacked_items = mpq_load(old->nacked_items);
    slot->loss_events = mpq_load(old->loss_events);
    uint64_t counters[3];
    memcpy(counters, (const uint8_t *)old + OLD_COUNTERS, sizeof counters);
    slot->expired_leases = counters[0];
    slot->dead_items = counters[1];
    slot->moved_items = counters[2];
    uint32_t *bitmap = (void *)(r->slots[0] + MPQ_CURSOR_HEADER);
    for (uint32_t i = 0; i < slot->window / 32; i++) {
        const uint64_t index = (slot->window_start >> 5) + i;
        const struct mpq_window_word *word = mpq_window_word_at(queue, index << 5);
        const uint64_t value = mpq_load(word->value);
        const bool valid = value == ~mpq_load(word->complement) && value >> 32 == (uint32_t)index;
        bitmap[i] = valid ? (uint32_t)value : 0;
    }
    memset((void *)queue->window, 0, queue->window_words * sizeof *queue->window);
}

/* Loads the acks and attempts from the previous control file, if it is valid for this boot. */
static mpq_status load_control(struct mpq_rebuild_state *r, const char *boot_id,
                               struct mpq_error *error)
{
    struct mpq_queue *queue = r->queue;
    mpq_io *io = queue->io;
    struct mpq_control old;
    uint64_t bytes;
    int fd;
    mpq_status status = mpq_control_open(queue, &old, &bytes, &fd, error);
    if (fd < 0)
        return status;
    const struct mpq_consumer_record *record = current_record(r, &old, bytes, boot_id);
    const uint64_t items = queue->initial_options.window_items;
    void *attempts = (uint8_t *)queue->control + queue->control->attempts_offset;
    if (record != nullptr &&
        (mpq_io_read(io, fd, (void *)queue->window, queue->window_words * sizeof *queue->window,
                     old.window_offset) != 0 ||
         mpq_io_read(io, fd, attempts, items * 8, old.attempts_offset) != 0)) {
        status = mpq_fail_errno(error, "%s: cannot read the control file", queue->path);
    } else if (record != nullptr) {
        update_slot(r, &old, record);
        /* Clear MPQ_ATTEMPTS_ATTRIBUTED, the bit that blames an item for its last failed attempt.
         * The consumer may have crashed with several items in flight, any one of which could be the
         * cause. The bit's old value cannot be kept, because it had another meaning in format 1.
         * The caller sets the bit again for each item whose attempt count matches the count in the
         * cursor slot. */
        for (uint64_t i = 0; i < items; i++)
            mpq_store(queue->attempts[i], mpq_load(queue->attempts[i]) & ~MPQ_ATTEMPTS_ATTRIBUTED);
        r->has_old_attempts = true;
    }
    io->close(io, fd);
    return status;
}

mpq_status mpq_rebuild_load_format_1(struct mpq_rebuild_state *r, const char *boot_id,
                                     struct mpq_error *error)
{
    struct mpq_queue *queue = r->queue;
    const struct mpq_cursor_slot *slot = (void *)r->slots[0];
    if (slot->version != 1)
        return MPQ_OK;
    const mpq_status status = load_control(r, boot_id, error);
    const bool from_control = r->has_old_attempts;
    const struct mpq_cursor_attempt *listed =
        (const void *)(r->slots[0] + MPQ_CURSOR_HEADER + slot->window / 8);
    for (uint32_t i = 0; i < slot->attempts_count; i++) {
        _Atomic uint64_t *entry = &queue->attempts[mpq_window_index(queue, listed[i].seq)];
        const uint64_t word =
            MPQ_ATTEMPTS_TAG(listed[i].seq) | mpq_min64(listed[i].attempts, UINT16_MAX);
        if (!from_control || mpq_load(*entry) == word)
            mpq_store(*entry, word | MPQ_ATTEMPTS_ATTRIBUTED);
        r->has_old_attempts = true;
    }
    return status;
}

/* Writes the attempt count into the header of each delivered but unresolved item in the segment.
 * Returns false on reaching an item too new to have been delivered, so that the caller can stop. */
static bool mark_segment(struct mpq_rebuild_state *r, struct mpq_segment *segment)
{
    struct mpq_frame_iter iter = {.segment = segment, .limit = UINT64_MAX};
    while (mpq_frame_next(r->queue, &iter)) {
        const uint64_t seq = iter.frame.header.seq;
        if (seq >= r->window_start + r->queue->initial_options.window_items)
            return false;
        const uint64_t word = mpq_attempts_word(r->queue, seq);
        if ((uint16_t)word == 0 || MPQ_STATE_CODE(iter.frame.header.state) != MPQ_READY ||
            seq < r->window_start || mpq_is_acked(r->queue, seq))
            continue;
        const struct mpq_scan_result item = {
            .segment = segment, .offset = iter.offset, .frame = iter.frame};
        const uint64_t total = (word & UINT16_MAX) + mpq_attempts_inherited(&item);
        mpq_store(*mpq_frame_state((void *)(segment->base + iter.offset)),
                  mpq_mark_held((uint16_t)mpq_min64(total, UINT16_MAX),
                                (word & MPQ_ATTEMPTS_ATTRIBUTED) != 0, 0));
    }
    return true;
}

mpq_status mpq_rebuild_upgrade(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                               struct mpq_error *error)
{
    mpq_io *io = r->queue->io;
    mpq_status status = MPQ_OK;
    bool more = r->has_old_attempts;
    for (uint32_t i = 0; more && status == MPQ_OK && i < found->count; i++) {
        const uint64_t generation = found->list[i];
        if (generation < MPQ_POSITION_GEN(r->window_position) || generation > r->last)
            continue;
        struct mpq_segment *segment = mpq_rebuild_map(r, generation, &status, error);
        if (segment == nullptr)
            continue;
        more = mark_segment(r, segment);
        if (io->msync(io, segment->base, segment->bytes) != 0)
            status = mpq_fail_errno(error, "%s: cannot flush segment %llu", r->queue->path,
                                    (unsigned long long)generation);
        mpq_segment_release(segment);
    }
    return status;
}
