/* item_copy.c - an item on its way: a copy of its bytes, and an extension with what is known of it.
 *
 * What is the item's own (headers, key, unknown entries) travels with it on every way, and so does
 * where it came from first. A dead letter also says when it was put, how often it was handed out,
 * why it was moved and how it failed; a copy at the tail of its own queue when it is due, how often
 * it was handed out, and how it failed. A dead letter that makes way for others stays as it is. */
#include "retry/item_copy.h"

#include <string.h>

#include "base/error.h"
#include "shm/handle.h"
#include "ack/failure.h"

#define EXT_MAX 65528u
#define ENTRY(length) ((4u + (length) + 7u) & ~7u)
/* The most that is added: origin, attempts, time, reason, history. */
#define ADDED_MAX                                                                                  \
    (ENTRY(32) + ENTRY(4) + ENTRY(8) + ENTRY(MPQ_FAILURE_TEXT_MAX) +                               \
     ENTRY(17 + 2 * MPQ_FAILURE_TEXT_MAX))

static const char parked[] = MPQ_REASON_PARKED;

struct known { /* entries that are made anew, as they were found */
    bool origin;
    uint32_t attempts;
    uint64_t enqueued_at;
    const uint8_t *history;
    uint16_t history_length;
    bool parked;
};

/* False: there is no room for it. */
static bool append(struct mpq_item_copy *letter, uint16_t type, const void *value, uint16_t length)
{
    const uint32_t used = letter->in.ext_length, bytes = ENTRY(length);
    uint8_t *at = letter->bytes + used;
    if (used + bytes > letter->ext_capacity)
        return false;
    memset(at, 0, bytes);
    memcpy(at, &type, 2);
    memcpy(at + 2, &length, 2);
    memcpy(at + 4, value, length);
    letter->in.ext_length = (uint16_t)(used + bytes);
    return true;
}

/* Takes over what is the item's own. */
static void take_over(struct mpq_item_copy *letter, const uint8_t *ext, uint32_t length,
                      struct known *known)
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
                memcpy(&known->attempts, value, 4);
            break;
        case MPQ_EXT_ENQUEUED:
            if (bytes == 8)
                memcpy(&known->enqueued_at, value, 8);
            break;
        case MPQ_EXT_REASON:
            known->parked = bytes == sizeof parked - 1 && memcmp(value, parked, bytes) == 0;
            break;
        case MPQ_EXT_HISTORY:
            if (bytes > 16 && memchr(value + 16, 0, bytes - 16u) != NULL) {
                known->history = value;
                known->history_length = bytes;
            }
            break;
        case MPQ_EXT_ORIGIN: known->origin = true; /* fall through */
        default: (void)append(letter, type, value, bytes);
        }
        at += ENTRY(bytes);
    }
}

static void append_origin(struct mpq_item_copy *letter, const struct mpq_queue *from,
                          const struct mpq_item *item)
{
    uint8_t origin[32];
    memcpy(origin, mpq_item_uuid(from, item->epoch), 16);
    memcpy(origin + 16, &item->epoch, 8);
    memcpy(origin + 24, &item->origin_seq, 8);
    (void)append(letter, MPQ_EXT_ORIGIN, origin, sizeof origin);
}

/* Its time is that of its death. */
static void take_whole(struct mpq_item_copy *letter, const struct mpq_queue *from,
                       const struct mpq_item *item, const uint8_t *ext)
{
    size_t length;
    memcpy(letter->bytes, ext, item->ext_length);
    letter->in.ext_length = (uint16_t)item->ext_length;
    letter->in.enqueued_at = item->enqueued_at;
    if (mpq_extension_find(ext, item->ext_length, MPQ_EXT_ORIGIN, &length) == NULL)
        append_origin(letter, from, item);
}

/* The first failure of all that are known, and the newest one. */
static void append_history(struct mpq_item_copy *letter, const struct known *known,
                           const struct mpq_failure *newer)
{
    uint8_t history[17 + 2 * MPQ_FAILURE_TEXT_MAX];
    uint8_t *at = history + 16;
    if (newer == NULL) {
        if (known->history != NULL)
            (void)append(letter, MPQ_EXT_HISTORY, known->history, known->history_length);
        return;
    }
    const size_t first =
        known->history != NULL ? strlen((const char *)known->history + 16) : newer->first_length;
    memcpy(history, known->history != NULL ? known->history : (const void *)&newer->first_ns, 8);
    memcpy(history + 8, &newer->last_ns, 8);
    memcpy(at, known->history != NULL ? known->history + 16 : (const void *)newer->first,
           mpq_min64(first, MPQ_FAILURE_TEXT_MAX));
    for (uint8_t *end = at + mpq_min64(first, MPQ_FAILURE_TEXT_MAX); at < end; at++)
        if (*at == 0) /* what divides the two */
            *at = ' ';
    *at++ = 0;
    memcpy(at, newer->last, newer->last_length);
    at += newer->last_length;
    (void)append(letter, MPQ_EXT_HISTORY, history, (uint16_t)(at - history));
}

/* In the order of what must not be missing where there is little room. */
static void add(struct mpq_item_copy *letter, const struct mpq_queue *from,
                const struct mpq_item *item, const struct known *known,
                const struct mpq_copy_args *why)
{
    const bool back = why->target == MPQ_COPY_TO_ORIGIN;
    if (!known->origin)
        append_origin(letter, from, item);
    uint32_t attempts = back ? known->attempts : item->attempts;
    if (why->max_attempts != 0)
        attempts = (uint32_t)mpq_min64(attempts, why->max_attempts - 1);
    if (!back || known->parked)
        (void)append(letter, MPQ_EXT_ATTEMPTS, &attempts, 4);
    if (why->target == MPQ_COPY_TO_DEAD_LETTERS) {
        (void)append(letter, MPQ_EXT_ENQUEUED, &item->enqueued_at, 8);
        (void)append(letter, MPQ_EXT_REASON, why->reason,
                     (uint16_t)mpq_utf8_truncate(why->reason, why->length, MPQ_FAILURE_TEXT_MAX));
    }
    if (why->not_before != 0)
        letter->in.delayed = append(letter, MPQ_EXT_NOT_BEFORE, &why->not_before, 8);
    if (!back || known->parked)
        append_history(letter, known, why->failure);
    letter->in.enqueued_at = 0; /* a dead letter's is the time of its move */
    if (why->target == MPQ_COPY_TO_TAIL)
        letter->in.enqueued_at = item->enqueued_at;
    else if (back)
        letter->in.enqueued_at = known->enqueued_at;
}

mpq_status mpq_item_copy_create(struct mpq_queue *from, const struct mpq_item *item,
                                const struct mpq_copy_args *why, struct mpq_item_copy **out,
                                struct mpq_error *error)
{
    mpq_io *io = from->io;
    const uint32_t ext_room = (uint32_t)mpq_min64(EXT_MAX, item->ext_length + ADDED_MAX);
    struct mpq_item_copy *letter = io->alloc(io, sizeof *letter + ext_room + item->length);
    uint8_t *ext = letter == NULL ? NULL : io->alloc(io, (size_t)item->ext_length + 1);
    mpq_status status = MPQ_OK;
    *out = NULL;
    if (ext == NULL) {
        status = mpq_fail(error, MPQ_MEMORY, "%s: out of memory", from->path);
    } else if (!mpq_copy_out(ext, item->ext, item->ext_length) ||
               !mpq_copy_out(letter->bytes + ext_room, item->body, item->length)) {
        status = mpq_fail(error, MPQ_REMOVED, "%s: the file that seq %llu lies in was truncated",
                          from->path, (unsigned long long)item->seq);
    } else {
        struct known known = {.origin = false};
        letter->ext_capacity = ext_room;
        letter->in = (struct mpq_item_in){
            .body = letter->bytes + ext_room, .length = item->length, .ext = letter->bytes};
        if (why->target == MPQ_COPY_UNCHANGED) {
            take_whole(letter, from, item, ext);
        } else {
            take_over(letter, ext, item->ext_length, &known);
            add(letter, from, item, &known, why);
        }
    }
    io->free(io, ext);
    if (status != MPQ_OK) {
        io->free(io, letter);
        return status;
    }
    *out = letter;
    return MPQ_OK;
}

mpq_status mpq_item_copy_put(struct mpq_queue *to, const struct mpq_item_copy *letter,
                             const struct mpq_call *call, uint64_t *seq, struct mpq_error *error)
{
    static const struct mpq_call unbounded = {UINT64_MAX, NULL, NULL};
    uint64_t ticket = 0;
    mpq_status status = mpq_put(to, &letter->in, call, seq, &ticket, error);
    if (status != MPQ_OK && status != MPQ_FLUSH)
        return status;
    /* Of its own, whatever the policy: the other copy goes when this one is safe. */
    return mpq_flush(to, &unbounded, error);
}
