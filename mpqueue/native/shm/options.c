/* options.c - Defaults and validation of queue options, and access to their current values.
 *
 * The initial options are those that the handle read from meta when it was opened. The current
 * options include later changes, which are stored in the control file.
 *
 * I1. Options passed when opening an existing queue are compared with it, but never change it. */
#include "shm/options.h"

#include <string.h>

#include "base/error.h"
#include "shm/control.h"
#include "shm/handle.h"

#define MIB (1024ULL * 1024ULL)

void mpq_options_default(struct mpq_options *options)
{
    memset(options, 0, sizeof *options);
    options->segment_size = 16 * MIB;
    options->max_segments = 64;
    options->keep_segments = 4;
    options->max_item = 64 * MIB;
    options->durability = MPQ_DURABILITY_GROUP;
    options->interval_items = 1000;
    options->interval_ns = 100 * MPQ_MS;
    options->window_items = 32768;
    options->ack_linger_ns = 10 * MPQ_MS;
    options->max_members = 1024;
    options->file_mode = 0600;
    /* The first retry is immediate, so that an item that fails just once is still processed in
     * order. Later retries wait 1, 4, 16, 64 and then 256 seconds, so that an item that keeps
     * failing does not block the others. */
    options->backoff_count = 6;
    for (uint32_t i = 1; i < options->backoff_count; i++)
        options->backoff_ns[i] = (1000 * MPQ_MS) << 2 * (i - 1);
}

#define REQUIRE(condition, text)                                                                   \
    if (!(condition))                                                                              \
    return mpq_fail(error, MPQ_INVALID, "%s", text)

mpq_status mpq_options_check(const struct mpq_options *o, struct mpq_error *error)
{
    REQUIRE(o->segment_size >= 64 * 1024 && o->segment_size <= 1024 * MIB &&
                o->segment_size % MPQ_PAGE == 0,
            "segment_size must be a multiple of 4096 from 64 KiB to 1 GiB");
    REQUIRE(o->max_segments >= 4 && o->max_segments <= MPQ_RING / 2,
            "max_segments must be from 4 to 8192");
    REQUIRE(o->keep_segments <= 64, "keep_segments must be from 0 to 64");
    REQUIRE(o->max_bytes == 0 || o->max_bytes >= MPQ_FRAME_EXTENT(0, 1),
            "max_bytes must be at least 64 (the stored size of the smallest item), or none");
    REQUIRE(o->max_item >= 1 && o->max_item <= 2048 * MIB, "max_item must be from 1 byte to 2 GiB");
    REQUIRE(o->durability <= MPQ_DURABILITY_SYNC,
            "durability must be sync, group, interval or none");
    REQUIRE(o->interval_items >= 1, "interval_items must be at least 1");
    REQUIRE(o->window_items >= 64 && o->window_items <= (1u << 22) && o->window_items % 64 == 0,
            "the size of the ack window must be a multiple of 64 from 64 to 4194304");
    REQUIRE(o->max_members >= 1 && o->max_members <= 65536, "max_members must be from 1 to 65536");
    REQUIRE(o->max_attempts <= 0xFFFF, "max_attempts must be from 1 to 65535, or none");
    REQUIRE(o->key_window <= (1u << 22), "key_window must be at most 4194304, or none");
    REQUIRE(o->backoff_count <= MPQ_BACKOFF_MAX, "backoff must have at most 16 delays");
    REQUIRE(o->backoff_jitter <= MPQ_MILLION, "backoff_jitter must be from 0 to 1");
    REQUIRE((o->file_mode & ~0777u) == 0 && (o->file_mode & 0600) == 0600,
            "mode must be at most 0o777 and let the owner read and write, for example 0o660");
    return MPQ_OK;
}

/* ---- checks when an existing queue is opened */

static const char *codec_name(const struct mpq_options *options)
{
    return options->codec[0] != '\0' ? options->codec : "bytes";
}

mpq_status mpq_options_check_match(struct mpq_queue *queue, uint32_t given,
                                   const struct mpq_options *wanted, struct mpq_error *error)
{
    const struct mpq_options now = queue->initial_options;
    if ((given & MPQ_GIVEN_KEY_WINDOW) != 0 && now.key_window < wanted->key_window)
        return mpq_fail(error, MPQ_MISMATCH,
                        "%s: the queue deduplicates only the last %u keys, but the larger "
                        "key_window = %u was requested; leave the option out, or create another "
                        "queue",
                        queue->path, now.key_window, wanted->key_window);
    if ((given & MPQ_GIVEN_DURABILITY) != 0 && now.durability < wanted->durability) {
        static const char *const names[] = {"none", "interval", "group", "sync"};
        return mpq_fail(error, MPQ_MISMATCH,
                        "%s: the queue has durability = %s, which is weaker than the requested %s; "
                        "leave the option out, or change it with `mpqueue set`",
                        queue->path, names[now.durability & 3], names[wanted->durability & 3]);
    }
    if ((given & MPQ_GIVEN_CODEC) != 0 && strncmp(wanted->codec, now.codec, sizeof now.codec) != 0)
        return mpq_fail(error, MPQ_MISMATCH,
                        "%s: the queue has codec = %.32s, not %.32s; leave the option out, or "
                        "create another queue",
                        queue->path, codec_name(&now), codec_name(wanted));
    return MPQ_OK;
}

/* ---- current values */

/* Reads the current options. Returns false if one is out of range, which only corruption causes. */
static bool load_options(struct mpq_queue *queue, struct mpq_options *options)
{
    *options = queue->initial_options;
    struct mpq_control *control = queue->control;
    if (control == nullptr)
        return true;
    options->capacity = mpq_load(control->capacity);
    options->max_bytes = mpq_load(control->max_bytes);
    options->max_item = mpq_load(control->max_item);
    options->interval_ns = mpq_load(control->interval_ns);
    options->ack_linger_ns = mpq_load(control->ack_linger_ns);
    options->retain_ns = mpq_load(control->retain_ns);
    options->lease_timeout_ns = mpq_load(control->lease_timeout_ns);
    options->dead_retain_ns = mpq_load(control->dead_retain_ns);
    options->max_segments = mpq_load(control->max_segments);
    options->keep_segments = mpq_load(control->keep_segments);
    options->interval_items = mpq_load(control->interval_items);
    options->durability = mpq_load(control->durability);
    options->max_attempts = mpq_load(control->max_attempts);
    options->backoff_count = mpq_load(control->backoff_count);
    for (unsigned i = 0; i < MPQ_BACKOFF_MAX; i++)
        options->backoff_ns[i] = mpq_load(control->backoff_ns[i]);
    options->backoff_jitter = mpq_load(control->backoff_jitter);
    return mpq_options_check(options, nullptr) == MPQ_OK;
}

void mpq_options_get(struct mpq_queue *queue, struct mpq_options *options)
{
    if (!load_options(queue, options))
        *options = queue->initial_options;
}

mpq_status mpq_options_get_verified(struct mpq_queue *queue, struct mpq_options *options,
                                    struct mpq_error *error)
{
    const bool valid = load_options(queue, options);
    const mpq_status status = mpq_check_control(queue, error);
    return status == MPQ_OK && !valid ? mpq_fail_overwritten(queue, error) : status;
}
