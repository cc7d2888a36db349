/* attempts.h - Count the attempts of each item. The caller holds consumer->mutex. */
#ifndef MPQ_ACK_ATTEMPTS_H
#define MPQ_ACK_ATTEMPTS_H

#include "include/mpq.h"
#include "ack/inflight.h"
#include "ack/reread.h"

/* Decodes an element of the shared table of attempt counts. The result has the attempt count in its
 * low 16 bits, and has MPQ_ATTEMPTS_ATTRIBUTED set if the item itself is blamed for a failure of
 * its last attempt (see attempts.c). Returns 0 if the element describes an item other than
 * `seq`. */
static inline uint64_t mpq_attempts_decode(uint64_t word, uint64_t seq)
{
    word ^= MPQ_ATTEMPTS_TAG(seq);
    return (word & ~(MPQ_ATTEMPTS_ATTRIBUTED | UINT16_MAX)) == 0 ? word : 0;
}

static inline uint64_t mpq_attempts_word(const struct mpq_queue *queue, uint64_t seq)
{
    return mpq_attempts_decode(mpq_load(queue->attempts[mpq_window_index(queue, seq)]), seq);
}

/* Stores the item's attempt count in shared memory. Call this before marking the item as resolved,
 * because the resolved mark overwrites the count in the item's frame header. */
void mpq_attempts_save(struct mpq_consumer *consumer, const struct mpq_entry *entry);

/* Makes an item unresolved again. This is needed if a previous consumer marked the item as resolved
 * in its frame header, but died before committing that change. The item gets back the attempt count
 * that mpq_attempts_save() stored. Both the stored header at `position` and the caller's copy,
 * `header`, are updated. */
void mpq_attempts_restore(struct mpq_consumer *consumer, struct mpq_frame *header,
                          uint64_t position);

/* Returns the number of delivery attempts that an item had before it was requeued, copied or
 * imported. Returns 0 if the item's metadata has no such count or the item is a dead letter. */
uint16_t mpq_attempts_inherited(const struct mpq_scan_result *out);

/* Loads the stored attempt count of an item that this consumer reads for the first time. Also loads
 * out->attributed, which is true if the item itself is blamed for its last failure (see
 * attempts.c). */
void mpq_attempts_read(const struct mpq_queue *queue, struct mpq_scan_result *out);

/* Counts the delivery of an in-flight item as an attempt, and stores the new count. If this is the
 * item's last allowed attempt and no other item is in flight, also records that a crash would be
 * this item's fault. */
void mpq_attempts_increment(struct mpq_consumer *consumer, struct mpq_entry *entry);

/* Call this instead of mpq_attempts_increment() for a delivery whose attempt will be counted later,
 * as in a worker pool.
 *
 * Another item (consumer->sole_seq) may have been alone in flight on its last allowed attempt. That
 * item is flagged so that it would be blamed if the consumer crashed. This function clears the
 * flag, because the newly delivered item could now cause a crash too. */
void mpq_attempts_defer(struct mpq_consumer *consumer);

/* Subtracts the current delivery from the item's attempt count, in memory only. The count is
 * unchanged if the delivery was not counted or was already refunded. The caller must then save the
 * count with mpq_entry_store(). */
void mpq_attempts_refund(struct mpq_entry *entry);

/* Called when the consumer closes. Records that the items in flight were not interrupted by a
 * crash, by setting their `attributed` flags (see attempts.c). Without the flag, the next consumer
 * would assume that this one crashed while it was processing those items. Does nothing after
 * mpq_consumer_set_failed(), because that close must be treated as a crash.
 *
 * Two kinds of delivery are not flagged:
 * - A delivery that was not counted as an attempt.
 * - An item's last allowed attempt. The flag would make the item a dead letter, although another
 *   item may have caused the close. */
void mpq_attempts_attribute_on_close(struct mpq_consumer *consumer);

/* Stores an item's attempt count and due time where the next consumer will find them. Both values
 * are written into the item's frame header if any of these conditions holds:
 * - The item is delayed.
 * - The item has had more than one attempt.
 * - The header already has a mark, that is, values from an earlier write.
 *
 * Otherwise, or if that write fails, only the attempt count is stored, in shared memory. */
void mpq_entry_store(struct mpq_consumer *consumer, struct mpq_entry *entry);

/* Stores an item's attempt count and due time in its header. This cannot fail if entry->marked is
 * already set. */
mpq_status mpq_entry_mark(struct mpq_consumer *consumer, struct mpq_entry *entry,
                          struct mpq_error *error);

/* Returns the maximum number of delivery attempts per item, or 0 if there is no limit. */
static inline uint32_t mpq_attempts_limit(const struct mpq_consumer *consumer)
{
    return MPQ_UNLIKELY(consumer->supervised) ? consumer->supervised_attempts
                                              : mpq_load(consumer->queue->control->max_attempts);
}

static inline bool mpq_attempts_exhausted(const struct mpq_consumer *consumer, uint32_t attempts)
{
    const uint32_t limit = mpq_attempts_limit(consumer);
    return MPQ_UNLIKELY(limit != 0) && attempts >= limit;
}

#endif
