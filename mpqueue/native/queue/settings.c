/* settings.c - Change the settings of an open queue, durably and for all processes.
 *
 * The settings are the options and the sealed state. They are stored in the meta file, and the
 * control file has the copy that running processes read.
 *
 * I1. New settings are validated and written to meta before they take effect in the control file.
 * I2. The lock on meta is held until both files are updated, so concurrent changes reach both files
 *     in the same order.
 * I3. If the control file cannot be updated, the previous settings are restored in meta. Otherwise
 *     a change that was reported as failed would take effect after the next reboot.
 * I4. control->settings_pending is set whenever the two files may disagree. If the changing process
 *     dies, the next open or a waiting consumer finishes the change. */
#include "queue/settings.h"

#include <string.h>

#include "base/error.h"
#include "shm/config.h"
#include "shm/control.h"
#include "shm/file_lock.h"
#include "shm/handle.h"
#include "shm/robust_lock.h"
#include "shm/member.h"
#include "shm/meta.h"
#include "shm/wait.h"
#include "log/flush.h"

static void apply(uint32_t given, const struct mpq_options *from, struct mpq_options *to)
{
#define TAKE(bit, field)                                                                           \
    if ((given & (bit)) != 0)                                                                      \
    to->field = from->field
    TAKE(MPQ_GIVEN_CAPACITY, capacity);
    TAKE(MPQ_GIVEN_MAX_BYTES, max_bytes);
    TAKE(MPQ_GIVEN_MAX_ITEM, max_item);
    TAKE(MPQ_GIVEN_INTERVAL, interval_ns);
    TAKE(MPQ_GIVEN_ACK_LINGER, ack_linger_ns);
    TAKE(MPQ_GIVEN_RETAIN, retain_ns);
    TAKE(MPQ_GIVEN_LEASE_TIMEOUT, lease_timeout_ns);
    TAKE(MPQ_GIVEN_DEAD_RETAIN, dead_retain_ns);
    TAKE(MPQ_GIVEN_MAX_SEGMENTS, max_segments);
    TAKE(MPQ_GIVEN_KEEP_SEGMENTS, keep_segments);
    TAKE(MPQ_GIVEN_INTERVAL_ITEMS, interval_items);
    TAKE(MPQ_GIVEN_DURABILITY, durability);
    TAKE(MPQ_GIVEN_MAX_ATTEMPTS, max_attempts);
    TAKE(MPQ_GIVEN_BACKOFF_JITTER, backoff_jitter);
#undef TAKE
    if ((given & MPQ_GIVEN_BACKOFF) != 0) {
        to->backoff_count = from->backoff_count;
        memcpy(to->backoff_ns, from->backoff_ns, sizeof to->backoff_ns);
    }
}

struct change {
    uint32_t given; /* the MPQ_GIVEN_ bits of the options to take from `options` */
    const struct mpq_options *options;
    const uint32_t *sealed; /* the new value of the sealed flag, or NULL to leave it unchanged */
};

/* Copies the settings in `meta` to the control file, where they take effect. */
static mpq_status publish(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                          const struct mpq_call *call, struct mpq_error *error)
{
    struct mpq_control *control = queue->control;
    const mpq_status status = mpq_lock_acquire(queue, call, error);
    if (status != MPQ_OK)
        return status;
    mpq_config_store(control, &meta->options);
    mpq_store(control->sealed, meta->sealed);
    atomic_store(&control->settings_pending, 0);
    mpq_lock_release(queue);
    mpq_wake(queue, &control->space_event, &control->space_waiting);
    mpq_wake(queue, &control->items_event, &control->items_waiting);
    return MPQ_OK;
}

static mpq_status change_locked(struct mpq_queue *queue, const struct change *change,
                                const struct mpq_call *call, struct mpq_error *error)
{
    struct mpq_meta_slot meta;
    mpq_status status = mpq_meta_read(queue, &meta, error);
    if (status != MPQ_OK)
        return status;
    const struct mpq_options old_options = meta.options;
    const uint32_t old_sealed = meta.sealed;
    apply(change->given, change->options, &meta.options);
    if (change->sealed != nullptr)
        meta.sealed = *change->sealed;
    status = mpq_options_check(&meta.options, error);
    if (status != MPQ_OK)
        return status;
    const uint32_t was_pending = atomic_exchange(&queue->control->settings_pending, 1);
    status = mpq_meta_write_or_poison(queue, &meta, error);
    if (status != MPQ_OK)
        return status;
    status = publish(queue, &meta, call, error);
    if (status == MPQ_OK)
        return MPQ_OK;
    meta.options = old_options; /* Restore the previous settings in meta (I3). */
    meta.sealed = old_sealed;
    const mpq_status restored = mpq_meta_write_or_poison(queue, &meta, error);
    if (restored != MPQ_OK)
        return restored;
    atomic_store(&queue->control->settings_pending, was_pending);
    return status;
}

static mpq_status change_settings(struct mpq_queue *queue, const struct change *change,
                                  const struct mpq_call *call, struct mpq_error *error)
{
    struct mpq_file_lock lock = MPQ_NO_FILE_LOCK;
    mpq_status status =
        mpq_file_lock_acquire(queue, MPQ_BYTE_META, call, &lock, "the lock on `meta`", error);
    if (status != MPQ_OK)
        return status;
    status = change_locked(queue, change, call, error);
    mpq_file_lock_release(queue, &lock);
    return status;
}

void mpq_settings_finish(struct mpq_queue *queue)
{
    static const struct mpq_call now = {0, nullptr, nullptr};
    struct mpq_error ignored;
    if (mpq_load(queue->control->settings_pending) != 0 &&
        mpq_load(queue->control->poison_errno) == 0)
        (void)change_settings(queue, &(struct change){}, &now, &ignored);
}

mpq_status mpq_seal(struct mpq_queue *queue, bool undo, const struct mpq_call *call,
                    struct mpq_error *error)
{
    mpq_status status = mpq_enter(queue, call, error);
    if (status != MPQ_OK)
        return status;
    const uint32_t sealed = !undo;
    status = change_settings(queue, &(struct change){.sealed = &sealed}, call, error);
    mpq_exit(queue);
    return status;
}

mpq_status mpq_options_set(struct mpq_queue *queue, uint32_t given,
                           const struct mpq_options *options, const struct mpq_call *call,
                           struct mpq_error *error)
{
    if ((given & MPQ_GIVEN_MODE) != 0)
        return mpq_fail(error, MPQ_INVALID,
                        "%s: the mode option is fixed when a queue is created; use `chmod -R` on "
                        "the directory instead, and new files will get the same permissions",
                        queue->path);
    const uint32_t fixed =
        MPQ_GIVEN_SEGMENT_SIZE | MPQ_GIVEN_MAX_MEMBERS | MPQ_GIVEN_CODEC | MPQ_GIVEN_KEY_WINDOW;
    if ((given & fixed) != 0)
        return mpq_fail(error, MPQ_INVALID,
                        "%s: segment_size, max_members, key_window and codec are "
                        "fixed when a queue is created; create another queue to change them",
                        queue->path);
    mpq_status status = mpq_enter(queue, call, error);
    if (status != MPQ_OK)
        return status;
    struct mpq_options current;
    status = mpq_options_get_verified(queue, &current, error);
    const bool flush =
        (given & MPQ_GIVEN_DURABILITY) != 0 && options->durability != MPQ_DURABILITY_NONE;
    /* Under the policies `sync` and `group`, the consumer sees only flushed items, so flush the
     * backlog before changing the policy. Otherwise, if this process were killed right after the
     * change, the unflushed items would be hidden from the consumer. */
    if (status == MPQ_OK && flush && !mpq_visible_is_durable(queue))
        status = mpq_flush(queue, call, error);
    if (status == MPQ_OK)
        status = change_settings(queue, &(struct change){given, options, nullptr}, call, error);
    /* Flush now, so that items put under the previous durability policy also get the guarantee of
     * the new policy. */
    if (status == MPQ_OK && flush)
        status = mpq_flush(queue, call, error);
    mpq_exit(queue);
    return status;
}
