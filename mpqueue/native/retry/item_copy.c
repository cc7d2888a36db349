/* item_copy.c - Build the copy of an item that is being moved.
 *
 * The extension is the list of metadata entries in a frame. Every copy keeps the item's headers,
 * deduplication key, unknown entries and original identity. The rest depends on the target:
 * - A dead letter records the enqueue time, attempts, reason and failure history. Those values are
 *   kept if the dead letter is later moved to the tail of the dead-letter queue.
 * - A copy made by a requeue records the attempts and failure history. A copy made by compaction
 *   records the due time and attempts. It keeps any failure history that is stored in the original
 *   frame, but adds none.
 * - A dead letter that is redriven (returned to its queue) starts with no attempts or failure
 *   history. An item that park() stored in the dead-letter queue keeps both when it returns.
 *
 * I1. A copy put by mpq_item_copy_put is durable on success, under every durability policy. */
#include "retry/item_copy.h"

#include <string.h>

#include "base/error.h"
#include "shm/handle.h"
#include "shm/sigbus.h"
#include "log/frame.h"
#include "producer/put.h"
#include "ack/failure_history.h"

#define EXT_MAX 65528u
#define ENTRY(length) ((4u + (length) + 7u) & ~7u)
/* The most bytes that a move can add to an extension. This is the total size of the entries for the
 * original item id, the attempt count, a timestamp, the reason and the failure history. */
#define ADDED_MAX                                                                                  \
    (ENTRY(32) + ENTRY(4) + ENTRY(8) + ENTRY(MPQ_FAILURE_TEXT_MAX) +                               \
     ENTRY(17 + 2 * MPQ_FAILURE_TEXT_MAX))

static const char parked[] = MPQ_REASON_PARKED;

/* The metadata that a copy inherits from the original item. */
struct inherited {
    bool origin;
    uint32_t attempts;
    uint64_t enqueued_at;
    const uint8_t *history;
    uint16_t history_length;
    const uint8_t *reason; /* why the item was dead-lettered; NULL unless it is a dead letter */
    uint16_t reason_length;
    bool parked;
};

/* Appends an extension entry. Returns false if it does not fit. */
static bool append(struct mpq_item_copy *copy, uint16_t type, const void *value, uint16_t length)
{
    const uint32_t used = copy->in.ext_length, bytes = ENTRY(length);
    uint8_t *at = copy->bytes + used;
    if (used + bytes > copy->ext_capacity)
        return false;
    memset(at, 0, bytes);
    memcpy(at, &type, 2);
    memcpy(at + 2, &length, 2);
    memcpy(at + 4, value, length);
    copy->in.ext_length = (uint16_t)(used + bytes);
    return true;
}

/* Reads the original item's extension. Entries that a move does not change are appended to `copy`.
 * The attempts, enqueue time, reason and failure history are saved in `inherited`. The due time is
 * dropped. */
static void inherit_entries(struct mpq_item_copy *copy, const uint8_t *ext, uint32_t length,
                            struct inherited *inherited)
{
    for (uint32_t at = 0; at + 4 <= length;) {
        uint16_t type, bytes;
        memcpy(&type, ext + at, 2);
        memcpy(&bytes, ext + at + 2, 2);
        const uint8_t *value = ext + at + 4;
        if (type == 0 || at + 4u + bytes > length)
            return;
        switch (type) {
        case MPQ_EXT_NOT_BEFORE: break;
        case MPQ_EXT_ATTEMPTS:
            if (bytes == 4)
                memcpy(&inherited->attempts, value, 4);
            break;
        case MPQ_EXT_ENQUEUED:
            if (bytes == 8)
                memcpy(&inherited->enqueued_at, value, 8);
            break;
        case MPQ_EXT_REASON:
            inherited->reason = value;
            inherited->reason_length = bytes;
            inherited->parked = bytes == sizeof parked - 1 && memcmp(value, parked, bytes) == 0;
            break;
        case MPQ_EXT_HISTORY:
            if (bytes > 16 && memchr(value + 16, 0, bytes - 16u) != nullptr) {
                inherited->history = value;
                inherited->history_length = bytes;
            }
            break;
        case MPQ_EXT_ORIGIN: inherited->origin = true; [[fallthrough]];
        default: (void)append(copy, type, value, bytes);
        }
        at += ENTRY(bytes);
    }
}

static void append_origin(struct mpq_item_copy *copy, const struct mpq_queue *from,
                          const struct mpq_item *item)
{
    uint8_t origin[32];
    memcpy(origin, mpq_item_uuid(from, item->epoch), 16);
    memcpy(origin + 16, &item->epoch, 8);
    memcpy(origin + 24, &item->origin_seq, 8);
    (void)append(copy, MPQ_EXT_ORIGIN, origin, sizeof origin);
}

/* Appends an extension entry with the item's earliest and latest failure. They are taken from the
 * history stored in the original frame (`inherited`) and the history in the consumer's memory
 * (`newer`, which may be NULL). Appends nothing if neither has a failure or the entry does not
 * fit. */
static void append_history(struct mpq_item_copy *copy, const struct inherited *inherited,
                           const struct mpq_failure *newer)
{
    uint8_t history[17 + 2 * MPQ_FAILURE_TEXT_MAX];
    uint8_t *at = history + 16;
    if (newer == nullptr) {
        if (inherited->history != nullptr)
            (void)append(copy, MPQ_EXT_HISTORY, inherited->history, inherited->history_length);
        return;
    }
    const size_t first = inherited->history != nullptr
                             ? strlen((const char *)inherited->history + 16)
                             : newer->first_length;
    memcpy(history,
           inherited->history != nullptr ? inherited->history : (const void *)&newer->first_ns, 8);
    memcpy(history + 8, &newer->last_ns, 8);
    memcpy(at, inherited->history != nullptr ? inherited->history + 16 : (const void *)newer->first,
           mpq_min64(first, MPQ_FAILURE_TEXT_MAX));
    /* A NUL separates the two failure messages, so replace any NUL in the first with a space. */
    for (uint8_t *end = at + mpq_min64(first, MPQ_FAILURE_TEXT_MAX); at < end; at++)
        if (*at == 0)
            *at = ' ';
    *at++ = 0;
    memcpy(at, newer->last, newer->last_length);
    at += newer->last_length;
    (void)append(copy, MPQ_EXT_HISTORY, history, (uint16_t)(at - history));
}

/* Appends the metadata that args->target requires to the copy's extension, and sets the copy's
 * enqueue time. The most important entries come first, because the extension may run out of
 * space. */
static void append_metadata(struct mpq_item_copy *copy, const struct mpq_queue *from,
                            const struct mpq_item *item, const struct inherited *inherited,
                            const struct mpq_copy_args *args)
{
    const bool redrive = args->target == MPQ_COPY_TO_ORIGIN;
    const bool stays_dead = args->target == MPQ_COPY_TO_TAIL && inherited->reason != nullptr;
    if (!inherited->origin)
        append_origin(copy, from, item);
    size_t length;
    if (redrive && mpq_extension_key(copy->bytes, copy->in.ext_length, &length) != nullptr)
        (void)append(copy, MPQ_EXT_REDRIVEN, "\1", 1);
    uint32_t attempts = redrive || stays_dead ? inherited->attempts : item->attempts;
    if (args->max_attempts != 0 && !stays_dead)
        attempts = (uint32_t)mpq_min64(attempts, args->max_attempts - 1);
    if (!redrive || inherited->parked)
        (void)append(copy, MPQ_EXT_ATTEMPTS, &attempts, 4);
    if (args->target == MPQ_COPY_TO_DEAD_LETTERS) {
        (void)append(copy, MPQ_EXT_ENQUEUED, &item->enqueued_at, 8);
        (void)append(copy, MPQ_EXT_REASON, args->reason,
                     (uint16_t)mpq_utf8_truncate(args->reason, args->length, MPQ_FAILURE_TEXT_MAX));
    } else if (stays_dead) {
        (void)append(copy, MPQ_EXT_ENQUEUED, &inherited->enqueued_at, 8);
        (void)append(copy, MPQ_EXT_REASON, inherited->reason, inherited->reason_length);
    }
    if (args->not_before != 0)
        copy->in.delayed = append(copy, MPQ_EXT_NOT_BEFORE, &args->not_before, 8);
    if (!redrive || inherited->parked)
        append_history(copy, inherited, args->failure);
    /* A dead letter's enqueue time is the time of the move, and 0 makes the put use the current
     * time. Other copies keep the original enqueue time. */
    copy->in.enqueued_at = 0;
    if (args->target == MPQ_COPY_TO_TAIL)
        copy->in.enqueued_at = item->enqueued_at;
    else if (redrive)
        copy->in.enqueued_at = inherited->enqueued_at;
}

mpq_status mpq_item_copy_create(struct mpq_queue *from, const struct mpq_item *item,
                                const struct mpq_copy_args *args, struct mpq_item_copy **out,
                                struct mpq_error *error)
{
    MPQ_ASSERT_MAY_SLEEP(from);
    mpq_io *io = from->io;
    const uint32_t capacity = (uint32_t)mpq_min64(EXT_MAX, item->ext_length + ADDED_MAX);
    struct mpq_item_copy *copy = io->alloc(io, sizeof *copy + capacity + item->length);
    uint8_t *ext = copy == nullptr ? nullptr : io->alloc(io, (size_t)item->ext_length + 1);
    mpq_status status = MPQ_OK;
    *out = nullptr;
    if (ext == nullptr) {
        status = mpq_fail_alloc(error, from->path);
    } else if (!mpq_copy_out(ext, item->ext, item->ext_length) ||
               !mpq_copy_out(copy->bytes + capacity, item->body, item->length)) {
        status = mpq_fail(error, MPQ_REMOVED,
                          "%s: the segment file that contains item %llu was truncated", from->path,
                          (unsigned long long)item->seq);
    } else {
        struct inherited inherited = {.origin = false};
        copy->ext_capacity = capacity;
        copy->in = (struct mpq_item_in){
            .body = copy->bytes + capacity, .length = item->length, .ext = copy->bytes};
        inherit_entries(copy, ext, item->ext_length, &inherited);
        append_metadata(copy, from, item, &inherited, args);
    }
    io->free(io, ext);
    if (status != MPQ_OK) {
        io->free(io, copy);
        return status;
    }
    *out = copy;
    return MPQ_OK;
}

mpq_status mpq_item_copy_put(struct mpq_queue *to, const struct mpq_item_copy *copy,
                             const struct mpq_call *call, uint64_t *seq, struct mpq_error *error)
{
    MPQ_ASSERT_MAY_SLEEP(to);
    static const struct mpq_call unbounded = {UINT64_MAX, nullptr, nullptr};
    uint64_t ticket = 0;
    mpq_status status = mpq_put_moved(to, &copy->in, 1, call, seq, &ticket, error);
    if (status != MPQ_OK && status != MPQ_FLUSH)
        return status;
    /* Flush under every durability policy, because the caller acks the original next. */
    return mpq_flush_puts(to, &unbounded, error);
}
