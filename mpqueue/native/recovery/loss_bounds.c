/* loss_bounds.c - Determine how many items were accepted, even if their segment files are gone.
 *
 * The queue counts the items that it has accepted and resolved over its whole lifetime. The
 * difference is the number of items that a rebuild should find in the segments, and any shortfall
 * is the number of lost items. This file reads both counts from the previous control file, and
 * count_end.c combines them with the cursor. If the control file belongs to the current boot, no
 * power cut has occurred and every claimed item counts as accepted.
 *
 * I1. After a reboot, only items covered by a completed flush count as accepted. */
#include "recovery/loss_bounds.h"

#include <string.h>

#include "base/error.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "shm/meta.h"
#include "log/segment.h"
#include "log/quarantine.h"
#include "log/generations.h"

static bool tail_is_valid(const struct mpq_tail *half)
{
    uint64_t words[sizeof *half / 8];
    memcpy(words, half, sizeof words);
    return mpq_record_is_valid(words, sizeof words / 8);
}

static bool consumer_record_is_valid(const struct mpq_consumer_record *half)
{
    uint64_t words[sizeof *half / 8];
    memcpy(words, half, sizeof words);
    return mpq_record_is_valid(words, sizeof words / 8);
}

static bool matches_meta(const struct mpq_control *head, const struct mpq_meta_slot *meta)
{
    return mpq_control_has_identity(head, MPQ_FORMAT_VERSION, meta->uuid) &&
           head->epoch == meta->epoch && !mpq_meta_is_unopened_backup(meta);
}

/* Reads from the previous control file how many items were ever accepted and resolved. Each total
 * is stored twice. Totals only increase, so the larger valid copy is the newer one. */
static void read_records(const struct mpq_control *head, bool same_boot,
                         struct mpq_loss_bounds *bounds)
{
    for (int i = 0; i < 2; i++) {
        const struct mpq_tail *tail = &head->tail[i];
        const struct mpq_consumer_record *record = &head->consumer_record[i];
        if (tail_is_valid(tail)) {
            uint64_t items = mpq_load(tail->items), position = mpq_load(tail->position);
            if (!same_boot) {
                items = mpq_min64(items, mpq_load(head->durable_items));
                position = mpq_min64(position, mpq_load(head->durable_position));
            }
            bounds->position = mpq_max64(bounds->position, position);
            bounds->accepted = mpq_max64(bounds->accepted, items);
            const uint64_t unflushed = mpq_load(tail->items) - items;
            bounds->end_seq =
                mpq_max64(bounds->end_seq, mpq_excess(mpq_load(tail->next_seq), unflushed));
        }
        if (consumer_record_is_valid(record)) {
            bounds->resolved = mpq_max64(bounds->resolved, mpq_load(record->totals[0]));
            bounds->resolved_known = true;
            bounds->first_seq = mpq_max64(bounds->first_seq, mpq_load(record->window_start));
        }
    }
    bounds->same_boot = same_boot;
    bounds->skipped_from = mpq_load(head->epoch_previous_seq);
    bounds->skipped_to = mpq_load(head->epoch_first_seq);
}

uint64_t mpq_loss_bounds_items_from(const struct mpq_loss_bounds *bounds, uint64_t next,
                                    uint64_t window)
{
    next = mpq_max64(next, bounds->first_seq);
    const uint64_t earlier = mpq_excess(mpq_min64(bounds->skipped_from, bounds->end_seq), next);
    const uint64_t current = mpq_excess(bounds->end_seq, mpq_max64(next, bounds->skipped_to));
    return mpq_min64((earlier > window ? 1 : earlier) + current,
                     mpq_excess(bounds->accepted, bounds->resolved));
}

/* Opens the previous control file, stores its descriptor in *out and reads its header. Returns
 * MPQ_OK with *out set to -1 if the file is missing, invalid, or from another queue or epoch. */
static mpq_status open_old_control(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                                   struct mpq_control *head, int *out, struct mpq_error *error)
{
    uint64_t bytes;
    const mpq_status status = mpq_control_open(queue, head, &bytes, out, error);
    if (*out >= 0 && !matches_meta(head, meta)) {
        queue->io->close(queue->io, *out);
        *out = -1;
    }
    return status;
}

mpq_status mpq_loss_bounds_read(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                                const char *boot_id, struct mpq_loss_bounds *bounds,
                                struct mpq_error *error)
{
    struct mpq_control head;
    int fd;
    memset(bounds, 0, sizeof *bounds);
    mpq_status status = open_old_control(queue, meta, &head, &fd, error);
    if (fd < 0)
        return status;
    read_records(&head, mpq_control_is_same_boot(queue, &head, boot_id), bounds);
    queue->io->close(queue->io, fd);
    return MPQ_OK;
}

mpq_status mpq_loss_bounds_load_acks(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                                     const char *boot_id, struct mpq_loss_bounds *bounds,
                                     struct mpq_error *error)
{
    struct mpq_control head;
    int fd;
    mpq_status status = open_old_control(queue, meta, &head, &fd, error);
    if (fd < 0)
        return status;
    const struct mpq_consumer_record *last = nullptr;
    for (int i = 0; i < 2; i++) {
        const struct mpq_consumer_record *half = &head.consumer_record[i];
        if (consumer_record_is_valid(half) &&
            (last == nullptr || mpq_load(half->totals[0]) > mpq_load(last->totals[0])))
            last = half;
    }
    const uint64_t bytes = (uint64_t)queue->window_words * sizeof *queue->window;
    if (last != nullptr && mpq_control_is_same_boot(queue, &head, boot_id) &&
        head.window_items == queue->initial_options.window_items &&
        mpq_io_read(queue->io, fd, (uint8_t *)queue->window, bytes, head.window_offset) == 0) {
        struct mpq_window_word *word =
            &queue->window[mpq_load(last->word_index) % queue->window_words];
        mpq_store(word->value, mpq_load(last->word_value));
        mpq_store(word->complement, ~mpq_load(last->word_value));
        bounds->window_start = mpq_load(last->window_start);
        bounds->window_position = mpq_load(last->window_position);
        bounds->held_items = mpq_load(last->held_items);
        bounds->committed_mark_number = mpq_load(last->committed_mark_number);
    }
    queue->io->close(queue->io, fd);
    return MPQ_OK;
}

static bool has_backup_tag(const struct mpq_segment *segment, const struct mpq_meta_slot *meta)
{
    const uint8_t *tag = segment->base + MPQ_SEGMENT_BACKUP_TAG;
    return memcmp(tag + MPQ_SEGMENT_HEADER_A, meta->own_uuid, sizeof meta->own_uuid) == 0 ||
           memcmp(tag + MPQ_SEGMENT_HEADER_B, meta->own_uuid, sizeof meta->own_uuid) == 0;
}

/* Returns true if any segment is tagged with the UUID of the backup that `meta` describes. Backups
 * from earlier releases have no such tags. */
static bool is_tagged_backup(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                             const struct mpq_generations *found)
{
    for (uint32_t i = found->count; i-- > 0;) {
        struct mpq_error ignored;
        const struct mpq_segment *segment = found->list[i] < meta->generation_high_water
                                                ? mpq_segment_map(queue, found->list[i], &ignored)
                                                : nullptr;
        if (segment != nullptr && has_backup_tag(segment, meta))
            return true;
    }
    return false;
}

mpq_status mpq_quarantine_abandoned(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                                    struct mpq_generations *found, bool dry_run,
                                    struct mpq_error *error)
{
    const bool backup = mpq_meta_is_unopened_backup(meta);
    struct mpq_tail_snapshot tail = {.position = MPQ_POSITION(meta->generation_high_water, 0)};
    if (!backup) {
        struct mpq_control head;
        int fd;
        const mpq_status status = open_old_control(queue, meta, &head, &fd, error);
        if (fd < 0)
            return status;
        queue->io->close(queue->io, fd);
        if (!mpq_tail_read_verified(&head, &tail))
            return MPQ_OK;
    }
    const bool tagged = backup && is_tagged_backup(queue, meta, found);
    uint32_t kept = 0;
    for (uint32_t i = 0; i < found->count; i++) {
        const uint64_t generation = found->list[i];
        found->list[kept++] = generation;
        const bool newer = MPQ_POSITION(generation, 0) >= tail.position;
        if (!newer && !tagged)
            continue;
        struct mpq_roll roll;
        struct mpq_error local;
        struct mpq_segment *segment = mpq_segment_map(queue, generation, &local);
        if (segment == nullptr && mpq_error_is_inconclusive(&local)) {
            if (error != nullptr)
                *error = local;
            return local.status;
        }
        if (segment != nullptr && (newer || !has_backup_tag(segment, meta)) &&
            mpq_roll_read(queue, segment, &roll) && (backup || roll.epoch != meta->epoch)) {
            mpq_segment_evict(queue, generation);
            if (dry_run || mpq_segment_quarantine(queue, generation))
                kept--;
        }
    }
    if (kept < found->count && !dry_run)
        mpq_event_post(queue, MPQ_EVENT_LEFTOVERS);
    found->count = kept;
    return MPQ_OK;
}
