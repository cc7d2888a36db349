/* resume_unacked.c - Start a new consumer at the items that earlier consumers did not ack.
 *
 * This file implements at-least-once delivery. A new consumer loads the held items (see
 * ack/held_load.c) and then reads from the start of the ack window, not from where the previous
 * consumer stopped.
 *
 * I1. Only the consumer's memory records which items are in flight, so a new consumer treats them
 *     like any other unresolved items. Their attempt counts are kept (see ack/attempts.c).
 * I2. Acks are stored in the control file, which survives a process crash, and in the cursor file,
 *     which survives a reboot. */
#include "consumer/resume_unacked.h"

#include "shm/control.h"
#include "shm/handle.h"
#include "shm/sigbus.h"
#include "ack/corruption.h"
#include "ack/cursor.h"
#include "ack/fairness.h"
#include "ack/held_load.h"
#include "ack/inflight.h"
#include "consumer/copies.h"

static bool window_is_corrupt(const struct mpq_queue *queue)
{
    for (uint32_t i = 0; i < queue->window_words; i++) {
        uint64_t value = mpq_load(queue->window[i].value);
        uint64_t complement = mpq_load(queue->window[i].complement);
        if (value != ~complement && (value != 0 || complement != 0))
            return true;
    }
    return false;
}

static mpq_status load_state(struct mpq_consumer *consumer, struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    struct mpq_control *control = queue->control;
    mpq_status status = mpq_check_control(queue, error);
    if (status == MPQ_OK && !mpq_consumer_record_is_valid(control))
        status = mpq_fail_overwritten(queue, error);
    if (status != MPQ_OK)
        return status;
    consumer->record = mpq_consumer_record_read(control);
    struct mpq_consumer_snapshot *record = &consumer->record;
    /* Repeat the last committed update of the ack window. The previous consumer may have died after
     * committing that update but before applying it. */
    bool recount = false;
    if (record->word_index < queue->window_words) {
        struct mpq_window_word *word = &queue->window[record->word_index];
        if (record->word_value != 0) {
            mpq_store(word->value, record->word_value);
            mpq_store(word->complement, ~record->word_value);
        }
        recount = window_is_corrupt(queue);
    }
    mpq_counter_add(control->consumer_opens, 1);
    mpq_fairness_open(consumer);
    consumer->read_position = record->window_position;
    consumer->read_seq = record->window_start;
    consumer->reclaimed = mpq_load(control->oldest_generation);
    mpq_store(control->reserved_items, 0);
    mpq_store(control->reserved_bytes, 0);
    mpq_store(control->delayed_items, 0);
    mpq_store(control->active_held_position, 0);
    mpq_store(control->blocked_on_claim, 0);
    mpq_store(control->unfinished_items, 0);
    mpq_store(control->exempt_items, 0);
    mpq_store(control->isolated_until_ns, 0);
    status = mpq_cursor_attach(consumer, error);
    const uint64_t held_items = record->held_items;
    if (status == MPQ_OK)
        status = mpq_held_load(consumer, error);
    if (status == MPQ_OK)
        status = mpq_copies_load(consumer, error);
    /* If loading failed, return before control->read_position is overwritten. The old value shows
     * how far the previous consumer had read. The next consumer needs that position to find and
     * sync the retry delays that may not be on disk yet. */
    if (status != MPQ_OK)
        return status;
    mpq_held_reconcile(consumer, held_items);
    if (recount)
        mpq_recount(consumer);
    mpq_progress_note_read(queue);
    mpq_store(control->read_seq, consumer->read_seq);
    mpq_store(control->read_position, consumer->read_position);
    return status;
}

mpq_status mpq_resume_unacked(struct mpq_consumer *consumer, struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    MPQ_GUARD_OR_RETURN(guard, consumer->queue, error);
    mpq_status status = load_state(consumer, error);
    MPQ_GUARD_DISARM(&guard);
    return status;
}
