/* attempts.h - Count the deliveries of each item. The caller holds consumer->mutex. */
#ifndef MPQ_ACK_ATTEMPTS_H
#define MPQ_ACK_ATTEMPTS_H

#include "include/mpq.h"
#include "ack/inflight.h"
#include "ack/reread.h"

/* Returns the attempt count (the low 16 bits) and the MPQ_ATTEMPTS_CONFIRMED flag of a word of the
 * attempts table. Returns 0 if the word does not belong to `seq`. */
static inline uint64_t mpq_attempts_decode(uint64_t word, uint64_t seq)
{
    word ^= MPQ_ATTEMPTS_TAG(seq);
    return (word & ~(MPQ_ATTEMPTS_CONFIRMED | UINT16_MAX)) == 0 ? word : 0;
}

static inline uint64_t mpq_attempts_word(const struct mpq_queue *queue, uint64_t seq)
{
    return mpq_attempts_decode(mpq_load(queue->attempts[mpq_window_index(queue, seq)]), seq);
}

/* Stores the entry's attempts in the control file. Call this before writing a resolved mark,
 * because that mark overwrites the attempts in the item's frame. */
void mpq_attempts_save(struct mpq_consumer *consumer, const struct mpq_entry *entry);

/* Undoes a resolved mark that a previous consumer wrote but never committed. The item gets a held
 * mark with the attempts that mpq_attempts_save() stored. Both the frame at `position` and the
 * caller's copy, `header`, are updated. */
void mpq_attempts_restore(struct mpq_consumer *consumer, struct mpq_frame *header,
                          uint64_t position);

/* Returns the attempts that an item had before it was moved or imported, as stored in its
 * extension. Returns 0 if none are stored or the item is a dead letter. */
uint16_t mpq_attempts_inherited(const struct mpq_scan_result *out);

/* Fills in out->attempts and out->confirmed for a frame that has no entry yet. */
void mpq_attempts_read(const struct mpq_queue *queue, struct mpq_scan_result *out);

/* Counts the delivery of an in-flight item as an attempt. */
void mpq_attempts_increment(struct mpq_consumer *consumer, struct mpq_entry *entry);

/* Records a delivery that does not count as an attempt yet, because a supervisor will count it
 * later (see mpq_supervise()). If another item was alone in flight until now, that item's attempt
 * becomes unconfirmed, because either item could now cause a crash. */
void mpq_attempts_defer(struct mpq_consumer *consumer);

/* Undoes mpq_attempts_increment() in the entry. The caller must then call mpq_entry_store(). */
void mpq_attempts_refund(struct mpq_entry *entry);

/* Called when the consumer closes. Confirms the attempts of the items in flight, so that the next
 * consumer does not treat the close as a crash. Does nothing after mpq_consumer_set_failed().
 *
 * Two kinds of delivery are left unchanged: one that was not counted as an attempt, and an item's
 * last allowed attempt. Confirming a last attempt would make the item a dead letter, although
 * another item may have caused the close. */
void mpq_attempts_confirm_on_close(struct mpq_consumer *consumer);

/* Stores the entry's attempts and due time where the next consumer will find them. They go in the
 * frame's mark if the entry already has a mark, is delayed or has had more than one attempt. In all
 * other cases, and if the mark cannot be created, the attempts go in the control file's attempts
 * table, which has no room for a due time. */
void mpq_entry_store(struct mpq_consumer *consumer, struct mpq_entry *entry);

/* Like mpq_entry_store(), but always uses a mark. Can fail only if the entry has no mark yet. */
mpq_status mpq_entry_mark(struct mpq_consumer *consumer, struct mpq_entry *entry,
                          struct mpq_error *error);

/* Returns the limit on attempts that applies to this consumer, or 0 if there is none. */
static inline uint32_t mpq_attempts_limit(const struct mpq_consumer *consumer)
{
    return MPQ_UNLIKELY(consumer->supervised) ? consumer->supervised_attempts
                                              : mpq_load(consumer->queue->control->max_attempts);
}

/* Returns true if there is a limit on attempts and `attempts` has reached it. */
static inline bool mpq_attempts_exhausted(const struct mpq_consumer *consumer, uint32_t attempts)
{
    const uint32_t limit = mpq_attempts_limit(consumer);
    return MPQ_UNLIKELY(limit != 0) && attempts >= limit;
}

#endif
