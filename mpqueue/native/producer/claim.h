/* claim.h - The three steps of a put: claim, write and publish. */
#ifndef MPQ_PRODUCER_CLAIM_H
#define MPQ_PRODUCER_CLAIM_H

#include "include/mpq.h"
#include "shm/lock.h"
#include "shm/sigbus.h"

enum mpq_need {
    MPQ_NEED_NOTHING,
    MPQ_NEED_LOCK,
    MPQ_NEED_SEGMENT,
    MPQ_NEED_HIGH_WATER_MARK,
    MPQ_NEED_SPACE,
    MPQ_NEED_DEDUP_WAIT, /* see mpq_dedup_wait */
    MPQ_NEED_SMALLER_BATCH /* keyed->new_items is less than what was given */
};

enum mpq_claim_kind { /* whose claim it is, and so what stands against it */
                      MPQ_CLAIM_PUT, /* a producer's: every bound */
                      MPQ_CLAIM_REQUEUE, /* a copy of what is in the queue: no bound but disk, ring
                                         and delayed items */
                      MPQ_CLAIM_RELOCATE /* ... that makes room: it may use the spare segments */
};

struct mpq_claim {
    struct mpq_dedup_batch *dedup; /* NULL: keys play no part */
    enum mpq_claim_kind kind;
    uint32_t scheduled; /* how many of the items have a due time */
    struct mpq_segment *segment;
    uint64_t offset, bytes; /* of the frames */
    uint64_t first_seq;
    uint64_t items_after; /* claimed items, lifetime, after this claim */
    uint64_t enqueued_at;
    enum mpq_need need; /* on MPQ_AGAIN */
    uint64_t need_generation, need_bytes;
    bool past_half; /* the next segment should be prepared */
};

/* How many items may wait for their time. They lie in the consumer's window, whose words it passes
 * whole: so one word is left to the others at the least. Producers leave room to what fails: with
 * half of the window full of reminders a retry would otherwise have to wait at the floor. */
static inline uint64_t mpq_max_delayed(uint64_t ack_window, enum mpq_claim_kind terms)
{
    if (terms == MPQ_CLAIM_PUT)
        return ack_window / 2;
    return ack_window - (ack_window / 8 > 32 ? ack_window / 8 : 32);
}

/* queue->mutex held; claim->dedup and claim->kind as the caller set them, the items being the
 * fresh ones of the former. MPQ_OK: claimed, the guard knows. MPQ_AGAIN: see need. MPQ_FULL: room
 * (need = MPQ_NEED_SPACE). */
mpq_status mpq_claim(struct mpq_queue *queue, const struct mpq_item_in *items, uint32_t count,
                     const struct mpq_lock_wait *wait, struct mpq_guard *guard,
                     struct mpq_claim *claim, struct mpq_error *error);

/* Makes pages behind a claim ready for the next ones; outside the lock. */
void mpq_prefault_ahead(struct mpq_queue *queue, const struct mpq_claim *claim);
void mpq_claim_write(struct mpq_queue *queue, const struct mpq_item_in *items, uint32_t count,
                     const struct mpq_claim *claim);
mpq_status mpq_claim_publish(struct mpq_queue *queue, const struct mpq_item_in *items,
                             uint32_t count, const struct mpq_claim *claim,
                             struct mpq_error *error);

#endif
