/* claim.h - The three steps of a put: allocate space ("claim"), write the items, and declare them
 * complete ("publish"). */
#ifndef MPQ_PRODUCER_CLAIM_H
#define MPQ_PRODUCER_CLAIM_H

#include "include/mpq.h"
#include "shm/robust_lock.h"
#include "shm/sigbus.h"

/* The size of a new segment when the queue is unused or idle, or the disk is nearly full. */
#define MPQ_SMALL_SEGMENT_BYTES (512u * 1024u)

enum mpq_need {
    MPQ_NEED_NOTHING,
    MPQ_NEED_LOCK,
    MPQ_NEED_SEGMENT,
    MPQ_NEED_HIGH_WATER_MARK,
    MPQ_NEED_SPACE,
    MPQ_NEED_DEDUP_WAIT, /* another put may be writing the same key; call mpq_dedup_wait */
    MPQ_NEED_SMALLER_BATCH /* duplicates were removed from dedup->new_items; retry with the rest */
};

enum mpq_claim_kind {
    MPQ_CLAIM_PUT, /* a new item, which is subject to all size and capacity limits */
    /* An item that moves to or from the dead-letter queue. The destination queue's limits apply,
     * with one exception. The move adds metadata to the item, which can make it larger than
     * max_bytes. Such an item is still accepted if the destination queue is empty. */
    MPQ_CLAIM_MOVE,
    /* Adds no items, but starts a new segment if the given items would not fit in the current one.
     * Success is reported as MPQ_EMPTY. */
    MPQ_CLAIM_ROLL,
    /* A copy of a queued item. It may use the spare segments, and it ignores capacity, max_bytes,
     * max_item, sealing and shutdown. */
    MPQ_CLAIM_COPY
};

/* Returns true if this kind of claim brings new items into the queue, and so must be refused if the
 * queue is full or sealed. A copy does not, because it replaces an item that is already queued. */
static inline bool mpq_claim_adds_items(enum mpq_claim_kind kind)
{
    return kind == MPQ_CLAIM_PUT || kind == MPQ_CLAIM_MOVE;
}

struct mpq_claim {
    struct mpq_dedup_batch *dedup; /* NULL if the put has no deduplication keys */
    enum mpq_claim_kind kind;
    bool waiting; /* the put is waiting for space, so the rules in starvation.c apply to it */
    bool delayed; /* some item in the claim has a due time */
    struct mpq_segment *segment;
    uint64_t offset, bytes; /* offset in `segment` and total size of the claimed frames */
    uint64_t first_seq;
    uint64_t items_after; /* number of items ever put, including those of this put */
    uint64_t enqueued_at;
    enum mpq_need need; /* what the caller must do or wait for before it retries the put */
    uint64_t need_generation, need_bytes;
    bool past_half; /* the segment is over half full, so the next one should be prepared */
};

/* Allocates sequence numbers and space for `items`. Records the allocation in `guard`, so that it
 * can be canceled after a SIGBUS. The caller holds queue->mutex and has set claim->kind,
 * claim->waiting and claim->dedup. With deduplication, `items` must be dedup->new_items. After
 * MPQ_AGAIN or MPQ_FULL, claim->need gives the condition to meet before retrying. */
mpq_status mpq_claim(struct mpq_queue *queue, const struct mpq_item_in *items, uint32_t count,
                     const struct mpq_lock_wait *wait, struct mpq_guard *guard,
                     struct mpq_claim *claim, struct mpq_error *error);

/* Prepares the pages that follow a claim, so that later puts do not have to wait for them. Under
 * the policies `sync` and `group`, the pages are only read into the page cache. Under the others,
 * they are also faulted in for writing. Does nothing if the claim starts with a large body. The
 * caller must not hold the header lock. */
void mpq_prefault_ahead(struct mpq_queue *queue, const struct mpq_claim *claim);
void mpq_claim_write(struct mpq_queue *queue, const struct mpq_item_in *items, uint32_t count,
                     const struct mpq_claim *claim);
mpq_status mpq_claim_publish(struct mpq_queue *queue, const struct mpq_item_in *items,
                             uint32_t count, const struct mpq_claim *claim,
                             struct mpq_error *error);

#endif
