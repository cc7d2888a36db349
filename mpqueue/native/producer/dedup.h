/* dedup.h - The table of deduplication keys in the control file. */
#ifndef MPQ_PRODUCER_DEDUP_H
#define MPQ_PRODUCER_DEDUP_H

#include "shm/control.h"
#include "shm/handle.h"
#include "producer/claim.h"

/* Looks up the batch's deduplication keys. The caller holds the header lock. Returns MPQ_OK if none
 * of dedup->new_items is a duplicate. Otherwise returns MPQ_AGAIN, with claim->need set to
 * MPQ_NEED_SMALLER_BATCH if duplicates were removed from new_items, or to MPQ_NEED_DEDUP_WAIT if
 * another put of the same key may be unfinished. */
mpq_status mpq_dedup_lookup(struct mpq_queue *queue, struct mpq_claim *claim);

/* Records the deduplication keys of a put. Call this under the header lock, after allocating space
 * for the items and before publishing them. */
void mpq_dedup_add_claim(struct mpq_queue *queue, const struct mpq_claim *claim);

/* Adds one deduplication key to the table. The caller holds the header lock or has exclusive access
 * to the queue. */
void mpq_dedup_append(struct mpq_queue *queue, const uint64_t hash[2], uint64_t seq,
                      uint64_t position);

/* Sleeps briefly if another producer is still writing an item with the same deduplication key. If
 * that producer has died, cancels its put instead. The caller holds no locks, and retries its own
 * put after MPQ_OK. Returns MPQ_LOCK_TIMEOUT if the wait times out. */
mpq_status mpq_dedup_wait(struct mpq_queue *queue, struct mpq_dedup_batch *keyed,
                          const struct mpq_call *call, struct mpq_error *error);

/* Finds the newest deduplication key that has this hash and whose item's seq is at most `max_seq`.
 * Returns the key's number and sets *position, or returns 0 if there is none. Only the last `depth`
 * keys are searched. Keys flagged MPQ_DEDUP_INVALID (failed puts) are skipped, but keys flagged
 * MPQ_DEDUP_RELEASED can match. No lock is needed. */
uint64_t mpq_dedup_find(const struct mpq_queue *queue, const uint64_t hash[2], uint64_t max_seq,
                        uint64_t depth, uint64_t *position);

/* Forgets the deduplication key, if any, of item `seq`, whose put never finished, so that the key
 * can be put again. The consumer must call this before it resolves the gap that the put left. A key
 * that recovery has flagged MPQ_DEDUP_DURABLE stays valid (see dedup.c). */
void mpq_dedup_invalidate(struct mpq_queue *queue, uint64_t seq);

/* Identifies the deduplication key of the lost item `seq`. Normally `seq` is enough to find the key
 * in the table. However, if item 5 was moved to the tail as item 9, the table still lists its key
 * under 5. For such an item, `original_seq` (5) and the key's `hash` are needed too. */
struct mpq_lost_key {
    uint64_t seq, original_seq, hash[2];
    /* Set if the item appears to have been moved to the tail. If false, `seq` alone identifies the
     * key. */
    bool moved;
    /* Set if the frame's body checksum failed, so that `original_seq` or `hash` may be wrong. */
    bool uncertain;
};

/* Reads the corrupt frame of item `seq`, which starts at byte `offset` in `segment` and ends no
 * later than `end`, to identify the item's deduplication key. `segment` is NULL if the segment's
 * file is missing. */
struct mpq_lost_key mpq_dedup_identify(const struct mpq_queue *queue,
                                       const struct mpq_segment *segment, uint64_t offset,
                                       uint64_t end, uint64_t seq);

/* These functions release the deduplication keys of lost or purged items, so that the keys can be
 * put again. The first function handles one item, and the second handles the items with seqs in
 * [first, end). No lock is needed. mpq_dedup_save_lost() makes the change durable. */
void mpq_dedup_release_lost(struct mpq_queue *queue, struct mpq_lost_key lost);
void mpq_dedup_release_range(struct mpq_queue *queue, uint64_t first, uint64_t end);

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
