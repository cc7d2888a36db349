/* dedup.h - The table of deduplication keys in the control file. */
#ifndef MPQ_PRODUCER_DEDUP_H
#define MPQ_PRODUCER_DEDUP_H

#include "shm/control.h"
#include "shm/handle.h"
#include "producer/claim.h"

/* Under the header lock. MPQ_OK: none of keyed->new_items has been accepted. MPQ_AGAIN: see need.
 */
mpq_status mpq_dedup_lookup(struct mpq_queue *queue, struct mpq_claim *claim);

/* Under the header lock, after the claim's flip and before its publication. */
void mpq_dedup_add_claim(struct mpq_queue *queue, const struct mpq_claim *claim);

/* Remembers one more; under the header lock or alone. */
void mpq_dedup_append(struct mpq_queue *queue, const uint64_t hash[2], uint64_t seq,
                      uint64_t position);

/* Nothing held: does what mpq_dedup_lookup could not, and sleeps at most one slice. */
mpq_status mpq_dedup_wait(struct mpq_queue *queue, struct mpq_dedup_batch *keyed,
                          const struct mpq_call *call, struct mpq_error *error);

/* The claim of seq is a gap, about to be settled. */
void mpq_dedup_invalidate(struct mpq_queue *queue, uint64_t seq);
void mpq_count_duplicates(struct mpq_queue *queue, const struct mpq_dedup_batch *keyed);

static inline _Atomic uint64_t *mpq_dedup_buckets(const struct mpq_queue *queue)
{
    return (_Atomic uint64_t *)(void *)(queue->dedup + 1);
}

static inline struct mpq_dedup_slot *mpq_dedup_slot_at(const struct mpq_queue *queue,
                                                       uint64_t number)
{
    const uint32_t window = queue->initial_options.key_window;
    uint8_t *slots = (uint8_t *)(queue->dedup + 1) + mpq_dedup_bucket_count(window) * 8;
    return (struct mpq_dedup_slot *)(void *)slots + number % MPQ_DEDUP_SLOTS(window);
}

void mpq_siphash128(const uint64_t secret[2], const uint8_t *data, size_t length, uint64_t hash[2]);
void mpq_dedup_hash(const struct mpq_queue *queue, const uint8_t *key, size_t length,
                    uint64_t hash[2]);

#endif
