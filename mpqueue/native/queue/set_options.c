/* set_options.c - Change the options of an open queue, durably and for all processes.
 *
 * I1. New options are validated and written to meta before they take effect in control. */
#include <string.h>

#include "base/error.h"
#include "shm/config.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "shm/lock.h"
#include "shm/member.h"
#include "shm/meta.h"
#include "shm/wait.h"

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

struct set_options {
    uint32_t given;
    const struct mpq_options *options;
    struct mpq_options result;
};

static void set_options(struct mpq_meta_slot *meta, void *arg)
{
    struct set_options *set = arg;
    apply(set->given, set->options, &meta->options);
    set->result = meta->options;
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
    struct mpq_options checked;
    status = mpq_options_get_verified(queue, &checked, error);
    apply(given, options, &checked);
    if (status == MPQ_OK)
        status = mpq_options_check(&checked, error);
    struct set_options set = {.given = given, .options = options};
    if (status == MPQ_OK)
        status = mpq_meta_update(queue, set_options, &set, call, error);
    if (status == MPQ_OK)
        status = mpq_lock_acquire(queue, call, error);
    if (status == MPQ_OK) {
        mpq_config_store(queue->control, &set.result);
        mpq_lock_release(queue);
        mpq_wake(queue, &queue->control->space_event, &queue->control->space_waiting);
        mpq_wake(queue, &queue->control->items_event, &queue->control->items_waiting);
        /* Flush now, so that items put under the previous durability policy also get the guarantee
         * of the new policy. */
        if ((given & MPQ_GIVEN_DURABILITY) != 0 && set.result.durability != MPQ_DURABILITY_NONE)
            status = mpq_flush(queue, call, error);
    }
    mpq_exit(queue);
    return status;
}
