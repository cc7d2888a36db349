/* reserve.c - 4 hand-out: the lowest ready item, one that was returned or the next of the walk.
 *
 * I1 both hashes hold before a byte is handed out. I2 the attempt is counted in control before the
 * hand-out. */
#include "consumer/reserve.h"

#include <string.h>

#include "base/error.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "ack/ack.h"
#include "ack/attempts.h"
#include "ack/corruption.h"
#include "ack/inflight.h"
#include "ack/reread.h"
#include "retry/dead_letter.h"
#include "retry/delay.h"
#include "retry/lease.h"
#include "retry/relocate.h"
#include "consumer/notify_fd.h"
#include "consumer/reserve_fast.h"
#include "consumer/reserve_wait.h"
#include "consumer/scan.h"

static void hand_out(struct mpq_consumer *consumer, struct mpq_entry *entry, struct mpq_item *item)
{
    struct mpq_control *control = consumer->queue->control;
    entry->token = ++consumer->next_token;
    entry->state = MPQ_ENTRY_IN_FLIGHT;
    entry->prefetched = false;
    item->token = entry->token;
    const uint32_t attempts = mpq_attempts_increment(consumer, item->seq);
    item->attempts += attempts;
    mpq_count_in_flight(consumer, 1, entry->extent);
    mpq_counter_add(control->delivered_items, 1);
    if (MPQ_UNLIKELY(item->attempts > 1)) {
        mpq_counter_add(control->redelivered_items, 1);
        if (attempts == 2) /* once: recalled ones are in the list */
            (void)mpq_retried_add(consumer, item->seq);
    }
    if (MPQ_UNLIKELY(consumer->timers != NULL))
        mpq_lease_begin(consumer, entry);
    if (MPQ_UNLIKELY(entry->due == MPQ_DUE_PENDING)) {
        mpq_delay_mark_due(consumer, entry);
        mpq_settle_commit(consumer);
    }
    mpq_store(control->read_seq, consumer->read_seq);
    mpq_store(control->read_position, consumer->read_position);
    consumer->idle_waits = 0;
}

/* Reads an item that is ready for redelivery. */
static mpq_status next_again(struct mpq_consumer *consumer, uint64_t seq,
                             struct mpq_scan_result *out, struct mpq_error *error)
{
    struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    mpq_status status = mpq_entry_read_frame(consumer, entry, out, error);
    if (status != MPQ_CORRUPT)
        return status;
    if (consumer->peeking)
        return mpq_fail_peek_corrupt(consumer->queue, error);
    mpq_ready_remove(consumer, seq);
    return mpq_entry_record_loss(consumer, entry, error);
}

static mpq_status next_in_range(struct mpq_consumer *consumer, const struct mpq_range *range,
                                struct mpq_scan_result *out, struct mpq_error *error)
{
    if (consumer->ready_count != 0) {
        /* The heap cannot be searched in order, but the entry table can. */
        const uint64_t lowest = consumer->ready[0];
        const uint64_t end =
            mpq_min64(mpq_min64(range->end, consumer->read_seq), lowest + consumer->entry_mask + 1);
        for (uint64_t seq = mpq_max64(range->first, lowest); seq < end; seq++) {
            const struct mpq_entry *entry = mpq_entry_of(consumer, seq);
            if (entry->seq == seq && entry->state == MPQ_ENTRY_READY)
                return next_again(consumer, seq, out, error);
        }
    }
    const mpq_status status = mpq_scan_next(consumer, out, error);
    return status == MPQ_OK && out->frame.header.seq >= range->end ? MPQ_EMPTY : status;
}

static inline mpq_status next_met(struct mpq_consumer *consumer, const struct mpq_range *range,
                                  struct mpq_scan_result *out, struct mpq_error *error)
{
    if (range != NULL)
        return next_in_range(consumer, range, out, error);
    return MPQ_UNLIKELY(consumer->ready_count != 0)
               ? next_again(consumer, consumer->ready[0], out, error)
               : mpq_scan_next(consumer, out, error);
}

mpq_status mpq_scan_ahead(struct mpq_consumer *consumer, struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_scan_result out;
    mpq_status status = mpq_scan_next(consumer, &out, error);
    if (status != MPQ_OK)
        return status;
    const uint64_t seq = out.frame.header.seq;
    if (!mpq_ready_push(consumer, seq))
        return mpq_fail(error, MPQ_MEMORY, "%s: out of memory", consumer->queue->path);
    mpq_entry_append(consumer, seq, consumer->read_position, out.frame.extent,
                     out.frame.header.flags, MPQ_ENTRY_READY);
    return MPQ_OK;
}

/* The first one, from *out on, that may be handed out once more; the others are doomed. */
static mpq_status next_bearable(struct mpq_consumer *consumer, const struct mpq_range *range,
                                struct mpq_scan_result *out, struct mpq_error *error)
{
    const uint32_t most = mpq_load(consumer->queue->control->max_attempts);
    while (mpq_attempts_total(consumer, out->segment, out->offset, &out->frame.header) >= most) {
        const uint64_t seq = out->frame.header.seq;
        if (seq < consumer->read_seq)
            mpq_ready_remove(consumer, seq);
        else
            mpq_entry_append(consumer, seq, consumer->read_position, out->frame.extent,
                             out->frame.header.flags, MPQ_ENTRY_READY);
        if (!mpq_dead_letter_schedule(consumer, seq)) {
            (void)mpq_ready_push(consumer, seq);
            return mpq_fail(error, MPQ_MEMORY, "%s: out of memory", consumer->queue->path);
        }
        if (mpq_dead_letter_due(consumer))
            return MPQ_AGAIN;
        mpq_status status = next_met(consumer, range, out, error);
        if (status != MPQ_OK)
            return status;
    }
    return MPQ_OK;
}

/* What reserve would hand out: what is past max_attempts is set aside for dead/. */
static inline mpq_status next_ready(struct mpq_consumer *consumer, const struct mpq_range *range,
                                    struct mpq_scan_result *out, struct mpq_error *error)
{
    if (MPQ_UNLIKELY(mpq_load(consumer->queue->shutdown) == MPQ_SHUTDOWN_IMMEDIATE))
        return MPQ_EMPTY;
    if (mpq_dead_letter_due(consumer) || mpq_relocate_due(consumer))
        return MPQ_AGAIN;
    mpq_status status = next_met(consumer, range, out, error);
    if (MPQ_LIKELY(mpq_load(consumer->queue->control->max_attempts) == 0) || status != MPQ_OK)
        return status;
    return next_bearable(consumer, range, out, error);
}

/* What stands before any look at what is ready. True, with *error: what is overdue or due could not
 * be made ready, or something happened that nobody was told of yet. */
static bool untold_now(struct mpq_consumer *consumer, struct mpq_error *error)
{
    if (mpq_has_deadlines(consumer) && mpq_process_deadlines(consumer, error) != MPQ_OK)
        return true;
    if (!consumer->has_pending_error)
        return false;
    consumer->has_pending_error = consumer->peeking;
    *error = consumer->pending_error;
    return true;
}

static inline bool untold(struct mpq_consumer *consumer, struct mpq_error *error)
{
    return MPQ_UNLIKELY(mpq_has_deadlines(consumer) || consumer->has_pending_error) &&
           untold_now(consumer, error);
}

static inline void take(struct mpq_consumer *consumer, const struct mpq_scan_result *out,
                        struct mpq_item *item)
{
    const uint64_t seq = out->frame.header.seq;
    if (MPQ_UNLIKELY(seq < consumer->read_seq))
        mpq_ready_remove(consumer, seq);
    else
        mpq_entry_append(consumer, seq, consumer->read_position, out->frame.extent,
                         out->frame.header.flags, MPQ_ENTRY_IN_FLIGHT);
    hand_out(consumer, mpq_entry_of(consumer, seq), item);
}

/* MPQ_EMPTY also when the next item is larger than `most` payload bytes. */
static mpq_status reserve_one(struct mpq_consumer *consumer, const struct mpq_range *range,
                              struct mpq_item *item, uint64_t most, struct mpq_buffer *room,
                              struct mpq_error *error)
{
    struct mpq_scan_result out;
    if (untold(consumer, error))
        return error->status;
    mpq_status status = next_ready(consumer, range, &out, error);
    if (status != MPQ_OK)
        return status;
    if (out.frame.header.length > most)
        return MPQ_EMPTY;
    mpq_item_from_frame(consumer, &out, room, item);
    take(consumer, &out, item);
    return MPQ_OK;
}

static mpq_status empty_or_sealed(struct mpq_consumer *consumer, struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    if (!mpq_drained(consumer)) {
        mpq_status status = mpq_check_control(queue, error);
        if (status != MPQ_OK)
            return status;
        if (consumer->notify_started)
            mpq_notify_arm(consumer);
        return mpq_relocate_due(consumer) || mpq_head_orphaned(consumer, false) ? MPQ_AGAIN
                                                                                : MPQ_EMPTY;
    }
    return mpq_fail(error, MPQ_SEALED, "%s: %s: no item will come any more", queue->path,
                    mpq_load(queue->shutdown) == MPQ_SHUTDOWN_NONE ? "sealed and drained"
                                                                   : "this handle was shut down");
}

static void find_obstacle(const struct mpq_consumer *consumer, struct mpq_range *range)
{
    const struct mpq_queue *queue = consumer->queue;
    const bool unflushed = consumer->read_position >= consumer->limit &&
                           consumer->read_position < mpq_tail_position(queue->control) &&
                           mpq_load(queue->control->poison_errno) == 0;
    range->obstacle = MPQ_OBSTACLE_NONE;
    if (consumer->read_seq >= range->end)
        return;
    if (consumer->blocked_on_window)
        range->obstacle = MPQ_OBSTACLE_WINDOW;
    else if (consumer->blocked_on_claim || unflushed)
        range->obstacle = MPQ_OBSTACLE_PUT;
}

static mpq_status reserve_inside(struct mpq_consumer *consumer, struct mpq_range *range,
                                 struct mpq_buffer *room, struct mpq_item *item,
                                 struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    const bool past_end = range != NULL && consumer->read_seq >= range->end;
    if (MPQ_UNLIKELY(past_end || !mpq_reserve_fast_one(consumer, room, item)))
        status = room != NULL && room->needed_bytes != 0 && room->needed_bytes <= room->max_bytes
                     ? MPQ_TOO_LARGE
                     : reserve_one(consumer, range, item, UINT64_MAX, room, error);
    if (status == MPQ_EMPTY && range != NULL)
        find_obstacle(consumer, range);
    if (status == MPQ_EMPTY)
        status = empty_or_sealed(consumer, error);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

mpq_status mpq_reserve_into(struct mpq_consumer *consumer, struct mpq_range *range,
                            struct mpq_buffer *room, struct mpq_item *item, struct mpq_error *told)
{
    struct mpq_error local;
    return reserve_inside(consumer, range, room, item, told != NULL ? told : &local);
}

mpq_status mpq_reserve_try(struct mpq_consumer *consumer, struct mpq_item *item,
                           struct mpq_error *told)
{
    return mpq_reserve_into(consumer, NULL, NULL, item, told);
}

static mpq_status many_inside(struct mpq_consumer *consumer, struct mpq_buffer *room,
                              struct mpq_item *items, uint32_t count, uint64_t max_bytes,
                              uint32_t *taken, struct mpq_error *error)
{
    *taken = 0;
    volatile uint64_t bytes = 0;
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    while (*taken < count) {
        uint64_t most = UINT64_MAX;
        if (max_bytes != 0 && *taken != 0) {
            if (bytes >= max_bytes) /* an item without a byte is one too many as well */
                break;
            most = max_bytes - bytes;
        }
        struct mpq_item *next = &items[*taken];
        uint32_t more = mpq_reserve_fast_many(consumer, room, next, count - *taken,
                                              max_bytes != 0 ? max_bytes - bytes : UINT64_MAX);
        if (more == 0) {
            status = reserve_one(consumer, NULL, next, most, room, error);
            if (status != MPQ_OK)
                break;
            more = 1;
        }
        for (uint32_t i = 0; max_bytes != 0 && i < more; i++)
            bytes = bytes + next[i].length;
        *taken += more;
    }
    if (*taken != 0 && status == MPQ_CORRUPT) /* booked, so it must be told: by the next call */
        mpq_defer_error_locked(consumer, error);
    if (*taken == 0 && status == MPQ_EMPTY)
        status = empty_or_sealed(consumer, error);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return *taken != 0 ? MPQ_OK : status;
}

mpq_status mpq_reserve_many_into(struct mpq_consumer *consumer, struct mpq_buffer *room,
                                 struct mpq_item *items, uint32_t count, uint64_t max_bytes,
                                 uint32_t *taken, struct mpq_error *told)
{
    struct mpq_error local;
    return many_inside(consumer, room, items, count, max_bytes, taken,
                       told != NULL ? told : &local);
}

mpq_status mpq_reserve_many_try(struct mpq_consumer *consumer, struct mpq_item *items,
                                uint32_t count, uint64_t max_bytes, uint32_t *taken,
                                struct mpq_error *told)
{
    return mpq_reserve_many_into(consumer, NULL, items, count, max_bytes, taken, told);
}

/* One more, and the streak behind it, if it lies where the run goes on. MPQ_INVALID: it does not,
 * and was not taken. */
static mpq_status run_more(struct mpq_consumer *consumer, struct mpq_run *run,
                           struct mpq_error *error)
{
    struct mpq_scan_result out;
    if (untold(consumer, error))
        return error->status;
    mpq_status status = next_ready(consumer, NULL, &out, error);
    if (MPQ_UNLIKELY(status != MPQ_OK))
        return status;
    const struct mpq_frame *header = &out.frame.header;
    struct mpq_item item = {
        .seq = header->seq,
        .ext = out.segment->base + out.offset + MPQ_FRAME_HEADER,
        .ext_length = header->ext_length,
    };
    const uint8_t *body = item.ext + header->ext_length;
    if (header->length != run->length)
        return mpq_fail(error, MPQ_INVALID, "%s: the next item, seq %llu, has %u bytes, not %u",
                        consumer->queue->path, (unsigned long long)header->seq, header->length,
                        run->length);
    if (run->count == 0) {
        run->body = body;
        run->seq = header->seq;
        run->stride = out.frame.extent;
        run->segment = out.segment;
        mpq_segment_retain(run->segment);
    } else if (out.segment != run->segment || body != run->body + run->count * run->stride ||
               header->seq != run->seq + run->count) {
        return MPQ_INVALID;
    }
    if (MPQ_UNLIKELY(item.ext_length != 0))
        mpq_item_read_origin(&item);
    take(consumer, &out, &item);
    if (run->count++ == 0)
        run->token = item.token;
    mpq_reserve_fast_run(consumer, run);
    return MPQ_OK;
}

static mpq_status run_inside(struct mpq_consumer *consumer, struct mpq_run *run,
                             struct mpq_error *error)
{
    run->count = 0;
    run->segment = NULL;
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    while (status == MPQ_OK && run->count < run->wanted)
        status = run_more(consumer, run, error);
    if (run->count != 0 && status == MPQ_CORRUPT) /* as in many_inside */
        mpq_defer_error_locked(consumer, error);
    if (run->count == 0 && status == MPQ_EMPTY)
        status = empty_or_sealed(consumer, error);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return run->count != 0 ? MPQ_OK : status;
}

mpq_status mpq_reserve_run(struct mpq_consumer *consumer, struct mpq_run *run,
                           struct mpq_error *told)
{
    struct mpq_error local;
    return run_inside(consumer, run, told != NULL ? told : &local);
}

mpq_status mpq_end_seq(struct mpq_consumer *consumer, uint64_t *seq, struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    *seq = mpq_tail_read(consumer->queue->control).next_seq;
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

mpq_status mpq_consumer_at_end(struct mpq_consumer *consumer, bool *at_end, struct mpq_error *error)
{
    *at_end = false;
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    *at_end = mpq_input_closed(consumer->queue) && mpq_nothing_pending(consumer);
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

static mpq_status peek_inside(struct mpq_consumer *consumer, struct mpq_item *item,
                              struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    struct mpq_scan_result out;
    consumer->peeking = true;
    if (untold(consumer, error))
        status = error->status;
    else
        status = next_ready(consumer, NULL, &out, error);
    consumer->peeking = false;
    if (status == MPQ_OK) {
        memset(item, 0, sizeof *item);
        mpq_item_from_frame(consumer, &out, NULL, item);
        item->attempts += mpq_attempts_of(consumer->queue, item->seq);
    } else if (status == MPQ_EMPTY) {
        status = empty_or_sealed(consumer, error);
    }
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

mpq_status mpq_consumer_peek(struct mpq_consumer *consumer, struct mpq_item *item,
                             struct mpq_error *told)
{
    struct mpq_error local;
    return peek_inside(consumer, item, told != NULL ? told : &local);
}

static mpq_status skip_inside(struct mpq_consumer *consumer, uint64_t *seq, struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    struct mpq_scan_result out;
    if (untold(consumer, error)) {
        status = error->status;
    } else if (consumer->ready_count != 0) {
        *seq = mpq_ready_pop(consumer);
        mpq_settle(consumer, *seq, mpq_entry_of(consumer, *seq)->extent, MPQ_SETTLE_SKIP);
        mpq_settle_commit(consumer);
    } else {
        status = mpq_scan_next(consumer, &out, error);
        if (status == MPQ_OK) {
            *seq = out.frame.header.seq;
            mpq_entry_append(consumer, *seq, consumer->read_position, out.frame.extent,
                             out.frame.header.flags, MPQ_ENTRY_SETTLED);
            mpq_settle(consumer, *seq, out.frame.extent, MPQ_SETTLE_SKIP);
            mpq_settle_commit(consumer);
            mpq_store(consumer->queue->control->read_seq, consumer->read_seq);
        } else if (status == MPQ_EMPTY) {
            status = empty_or_sealed(consumer, error);
        }
    }
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}

mpq_status mpq_skip(struct mpq_consumer *consumer, uint64_t *seq, struct mpq_error *told)
{
    struct mpq_error local;
    return skip_inside(consumer, seq, told != NULL ? told : &local);
}
