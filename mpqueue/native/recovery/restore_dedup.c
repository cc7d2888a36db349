/* restore_dedup.c - Rebuild the deduplication table from the `keys` file and the surviving frames.
 * producer/dedup_file.c describes how that file is written.
 *
 * I1. A key from the `keys` file is used only if its item is below the window start. The exception
 *     is a key that the file lists as released (a dead letter or a lost item). That key stays
 *     released even if the item's frame still exists.
 * I2. A key from a frame is used only if the frame is published and its body is intact.
 * I3. The table receives the newest key_window keys, in sequence order.
 * I4. While `keys` is overwritten in place, its new contents are durable in a safety copy (see
 *     producer/dedup_file.h). A repeated rebuild finds the same keys, so it writes the same
 *     copy. */
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>

#include "base/array.h"
#include "base/error.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "log/frame.h"
#include "producer/dedup.h"
#include "producer/dedup_file.h"
#include "log/generations.h"
#include "recovery/rebuild_control.h"

struct key_entry {
    uint64_t hash[2], seq;
    bool released;
    /* Set if the key may belong to an item that was imported from another queue and later requeued.
     * That is assumed if the key was found only in a frame that has both an attempt count and an ID
     * from another queue.
     *
     * Such a key can appear twice in the list. Suppose that an item was put as seq 5 and requeued
     * as seq 9. Normally the item's ID still contains the 5, so both frames produce an entry for
     * seq 5. An imported item's ID has no seq of this queue, so its frames produce one entry for 5
     * and one for 9. If the entry for 5 is released, restore_key() releases the entry for 9 too. */
    bool imported;
};

struct key_list {
    struct key_entry *list;
    uint64_t count, capacity;
    uint64_t corrupt;
    uint64_t next_seq; /* the seq of the next put, which must be above that of every key */
};

static int by_seq(const void *left, const void *right)
{
    const struct key_entry *a = left, *b = right;
    return (a->seq > b->seq) - (a->seq < b->seq);
}

/* Sorts the deduplication keys by seq, keeps one entry for each seq, and keeps only the newest
 * `window` keys. */
static void trim(struct key_list *key_list, uint64_t window)
{
    uint64_t kept = 0;
    if (key_list->count == 0)
        return;
    qsort(key_list->list, key_list->count, sizeof *key_list->list, by_seq);
    for (uint64_t i = 1; i < key_list->count; i++) {
        if (key_list->list[i].seq != key_list->list[kept].seq)
            key_list->list[++kept] = key_list->list[i];
        key_list->list[kept].released |= key_list->list[i].released;
        key_list->list[kept].imported &= key_list->list[i].imported;
    }
    key_list->count = kept + 1;
    if (key_list->count > window) {
        memmove(key_list->list, key_list->list + (key_list->count - window),
                window * sizeof *key_list->list);
        key_list->count = window;
    }
}

static void add_key(struct mpq_rebuild_state *r, struct key_list *key_list,
                    const struct key_entry *key_entry)
{
    if (key_list->count == key_list->capacity)
        trim(key_list, r->queue->initial_options.key_window);
    key_list->list[key_list->count++] = *key_entry;
}

/* Reads the deduplication keys stored at offset `base` of `fd`. Adds to `key_list` the released
 * keys and the keys of items below the window start (I1). Increments *corrupt for each invalid
 * record, and once if the file is too short. Returns 0, or -1 if the file cannot be read. */
static int read_records(struct mpq_rebuild_state *r, struct key_list *key_list, int fd,
                        uint64_t base, uint64_t *corrupt)
{
    struct mpq_queue *queue = r->queue;
    mpq_io *io = queue->io;
    struct mpq_dedup_record chunk[MPQ_DEDUP_CHUNK];
    struct stat now;
    if (io->fstat(io, fd, &now) != 0)
        return -1;
    const uint64_t slots = MPQ_DEDUP_SLOTS(queue->initial_options.key_window);
    const uint64_t stored_slots =
        mpq_min64((mpq_max64((uint64_t)now.st_size, base) - base) / sizeof *chunk, slots);
    *corrupt += stored_slots != slots;
    for (uint64_t slot = 0; slot < stored_slots; slot += MPQ_DEDUP_CHUNK) {
        const uint64_t count = mpq_min64(MPQ_DEDUP_CHUNK, stored_slots - slot);
        if (mpq_io_read(io, fd, chunk, count * sizeof *chunk, base + slot * sizeof *chunk) != 0)
            return -1;
        for (uint64_t i = 0; i < count; i++) {
            static const struct mpq_dedup_record none;
            if (memcmp(&chunk[i], &none, sizeof none) == 0)
                continue;
            const struct key_entry entry = {.hash = {chunk[i].hash[0], chunk[i].hash[1]},
                                            .seq = chunk[i].seq & ~MPQ_DEDUP_SEQ_RELEASED,
                                            .released = chunk[i].seq >= MPQ_DEDUP_SEQ_RELEASED};
            if (chunk[i].check != mpq_dedup_record_checksum(queue, &chunk[i], slot + i))
                ++*corrupt;
            else if (entry.seq < (entry.released ? key_list->next_seq : r->window_start))
                add_key(r, key_list, &entry);
        }
    }
    return 0;
}

static mpq_status read_file(struct mpq_rebuild_state *r, struct key_list *key_list,
                            const struct mpq_generations *found, struct mpq_error *error)
{
    struct mpq_queue *queue = r->queue;
    mpq_io *io = queue->io;
    const int fd = io->open(io, mpq_dir_fd(queue), "keys", O_RDWR, 0);
    if (fd < 0 && errno != ENOENT)
        return mpq_fail_errno(error, "%s: cannot open the deduplication file `keys`", queue->path);
    if (fd < 0) {
        /* A missing `keys` file counts as corruption, unless the queue has never had an item. */
        const struct mpq_cursor_slot *head = (const void *)r->slots[0];
        key_list->corrupt += found->count != 0 || head->totals.resolved_items != 0;
        return MPQ_OK;
    }
    mpq_status status = MPQ_OK;
    if (read_records(r, key_list, fd, 0, &key_list->corrupt) != 0)
        status =
            mpq_fail_errno(error, "%s: cannot read the deduplication file `keys`", queue->path);
    io->close(io, fd);
    return status;
}

/* On a full disk, recovery keeps a safety copy of the deduplication keys inside the old control
 * file. If an interrupted recovery left that copy behind, adds its keys to `key_list`. */
static mpq_status read_safety_copy(struct mpq_rebuild_state *r, struct key_list *key_list,
                                   struct mpq_error *error)
{
    struct mpq_control head;
    uint64_t bytes, other_data = 0;
    int fd;
    mpq_status status = mpq_control_open(r->queue, &head, &bytes, &fd, error);
    if (fd < 0)
        return status;
    if (head.magic == 0 && read_records(r, key_list, fd, MPQ_DEDUP_SAFETY_COPY, &other_data) != 0)
        status = mpq_fail_errno(error, "%s: cannot read the control file", r->queue->path);
    r->queue->io->close(r->queue->io, fd);
    return status;
}

/* Adds the deduplication keys of a segment's intact items to `key_list`. mpq_rebuild_scan() has
 * already turned incomplete puts into gaps, so their keys are not included. Returns true if the
 * segment contains any key. */
static bool read_frames(struct mpq_rebuild_state *r, struct mpq_segment *segment,
                        struct key_list *key_list)
{
    struct mpq_queue *queue = r->queue;
    uint64_t offset = MPQ_SEGMENT_FIRST, min_seq = 0;
    bool keyed = false;
    for (;;) {
        struct mpq_frame_info info;
        enum mpq_frame_result result = mpq_frame_read(queue, segment, offset, min_seq, &info);
        if (result == MPQ_FRAME_CORRUPT) {
            offset = mpq_frame_search(queue, segment, offset + MPQ_FRAME_ALIGN, UINT64_MAX, min_seq,
                                      false, &info);
            result = offset == 0 ? MPQ_FRAME_END : MPQ_FRAME_VALID;
        }
        if (result == MPQ_FRAME_END)
            return keyed;
        const uint8_t *ext = segment->base + offset + MPQ_FRAME_HEADER;
        const size_t ext_length = info.header.ext_length;
        size_t length;
        const uint8_t *key =
            info.code == MPQ_READY ? mpq_extension_key(ext, ext_length, &length) : nullptr;
        if (key != nullptr && mpq_body_is_valid(queue, segment, offset, &info.header)) {
            struct key_entry key_entry = {
                .seq = mpq_original_seq(queue, ext, ext_length, info.header.seq)};
            mpq_dedup_hash(queue, key, length, key_entry.hash);
            key_entry.imported =
                key_entry.seq == info.header.seq &&
                mpq_extension_find(ext, ext_length, MPQ_EXT_ATTEMPTS, &length) != nullptr &&
                mpq_extension_find(ext, ext_length, MPQ_EXT_ORIGIN, &length) != nullptr;
            add_key(r, key_list, &key_entry);
            keyed = true;
        }
        min_seq = info.header.seq + (info.code != MPQ_PAD);
        offset += info.extent;
    }
}

static mpq_status gather(struct mpq_rebuild_state *r, struct key_list *key_list,
                         const struct mpq_generations *found, struct mpq_error *error)
{
    const uint64_t last = mpq_max64(r->last, MPQ_POSITION_GEN(r->window_position));
    mpq_status status = read_file(r, key_list, found, error);
    if (status == MPQ_OK)
        status = read_safety_copy(r, key_list, error);
    for (uint32_t i = 0; i < found->count && found->list[i] <= last && status == MPQ_OK; i++) {
        struct mpq_segment *segment = mpq_rebuild_map(r, found->list[i], &status, error);
        if (segment == nullptr)
            continue;
        if (read_frames(r, segment, key_list) && !mpq_generations_add(&r->keyed, found->list[i]))
            status = mpq_fail_alloc(error, r->queue->path);
        mpq_segment_release(segment);
    }
    trim(key_list, r->queue->initial_options.key_window);
    return status;
}

/* Durably writes the deduplication keys numbered [1, end) to the `keys` file. Keys are numbered in
 * the order in which they were added to the table.
 *
 * If the disk is too full for a new `keys` file and the new control file is being built in memory,
 * the function overwrites the existing `keys` file in place. To survive a crash during that write,
 * it first erases the previous control file and stores a safety copy of the keys there. */
static mpq_status save_keys(struct mpq_queue *queue, uint64_t end, struct mpq_error *error)
{
    mpq_io *io = queue->io;
    mpq_status status = mpq_dedup_write_file(queue, end, error);
    if (status == MPQ_OK && io->sync(io, mpq_dir_fd(queue)) != 0)
        return mpq_fail_errno(error, "%s: cannot sync the directory", queue->path);
    if (status != MPQ_NO_SPACE || queue->control_buffer == nullptr ||
        !mpq_dedup_file_is_complete(queue))
        return status;
    int fd;
    const mpq_status erased = mpq_control_erase(queue, &fd, error);
    if (fd < 0)
        return status;
    status = erased != MPQ_OK ? erased : mpq_dedup_overwrite_file(queue, fd, end, error);
    io->close(io, fd);
    return status;
}

static void restore_key(struct mpq_queue *queue, const struct key_entry *key)
{
    uint64_t position;
    if (key->released || !key->imported ||
        mpq_dedup_find(queue, key->hash, key->seq, UINT64_MAX, &position) == 0)
        position = key->released ? MPQ_DEDUP_RELEASED : MPQ_DEDUP_DURABLE;
    mpq_dedup_append(queue, key->hash, key->seq, position);
}

bool mpq_rebuild_lose_key(struct mpq_rebuild_state *r, const struct mpq_segment *segment,
                          uint64_t offset, uint64_t end, uint64_t seq)
{
    struct mpq_lost_key *keys = mpq_array_reserve(r->queue->io, r->lost_keys, sizeof *keys,
                                                  r->lost_key_count, &r->lost_key_capacity);
    if (keys == nullptr) {
        (void)mpq_fail_alloc(&r->map_error, r->queue->path);
        return false;
    }
    r->lost_keys = keys;
    keys[r->lost_key_count++] = mpq_dedup_identify(r->queue, segment, offset, end, seq);
    return true;
}

mpq_status mpq_rebuild_dedup(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                             uint64_t next_seq, struct mpq_error *error)
{
    struct mpq_queue *queue = r->queue;
    struct key_list key_list = {.next_seq = next_seq,
                                .capacity = 2 * MPQ_DEDUP_SLOTS(queue->initial_options.key_window)};
    key_list.list = queue->io->alloc(queue->io, key_list.capacity * sizeof *key_list.list);
    if (key_list.list == nullptr)
        return mpq_fail_alloc(error, queue->path);
    mpq_status status = gather(r, &key_list, found, error);
    for (uint64_t i = 0; i < key_list.count && status == MPQ_OK; i++)
        restore_key(queue, &key_list.list[i]);
    queue->io->free(queue->io, key_list.list);
    if (status != MPQ_OK)
        return status;
    for (uint32_t i = 0; i < r->lost_key_count; i++)
        mpq_dedup_release_lost(queue, r->lost_keys[i]);
    mpq_store(queue->dedup->corrupt, key_list.corrupt);
    return MPQ_OK;
}

/* Adds the segments that contain deduplication keys to r->held. Such a segment then stays on disk
 * as a detached segment even if all its items are resolved. The consumer frees the segment after
 * saving those keys in the `keys` file. Returns false if memory runs out. */
static bool keep_keyed_segments(struct mpq_rebuild_state *r, const struct mpq_generations *found)
{
    struct mpq_generations kept = {.io = r->queue->io};
    for (uint32_t i = 0; i < found->count; i++)
        if (mpq_generations_contain(&r->held, found->list[i]) ||
            mpq_generations_contain(&r->keyed, found->list[i]))
            (void)mpq_generations_add(&kept, found->list[i]);
    kept.io->free(kept.io, r->held.list);
    r->held = kept;
    return !kept.failed;
}

mpq_status mpq_rebuild_save_keys(struct mpq_rebuild_state *r, const struct mpq_generations *found,
                                 struct mpq_error *error)
{
    struct mpq_queue *queue = r->queue;
    const uint64_t end = mpq_dedup_end_below(queue, 1, r->window_start);
    const mpq_status status = save_keys(queue, end, error);
    if (status == MPQ_NO_SPACE && !keep_keyed_segments(r, found))
        return mpq_fail_alloc(error, queue->path);
    /* If the disk has no space to recreate a lost `keys` file, mpq_dedup_save() does so later. */
    r->keys_unsaved = status == MPQ_NO_SPACE && queue->control_buffer != nullptr &&
                      !mpq_dedup_file_is_complete(queue);
    if (r->keys_unsaved)
        return MPQ_OK;
    mpq_store(queue->dedup->saved, end - 1);
    return status;
}
