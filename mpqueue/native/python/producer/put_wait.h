/* put_wait.h - The blocking steps of a put: waiting for space and waiting for a flush. */
#ifndef MPQ_PYTHON_PRODUCER_PUT_WAIT_H
#define MPQ_PYTHON_PRODUCER_PUT_WAIT_H

#include "python/handle/objects.h"

/* Makes a blocking put of the batch `keyed`, whose items have deduplication keys. If `keyed` is
 * NULL, puts the `count` items in the array `in` instead. While a put without a deadline waits for
 * space, it periodically calls Queue._put_blocked(), which can raise to end the wait. */
mpq_status put_wait(struct queue_object *self, const struct mpq_item_in *in, uint32_t count,
                    struct mpq_dedup_batch *keyed, uint64_t deadline_ns, uint64_t *first,
                    uint64_t *ticket, struct mpq_error *error);
/* Waits for the flush identified by `ticket`, with the GIL released. Even after a successful flush,
 * fails if another queue has replaced this one at its path. */
mpq_status flush_wait(struct queue_object *self, uint64_t ticket, struct mpq_error *error);

/* put_many(atomic=False) splits its items into atomic batches, called parts. This structure holds
 * the number of items in one part and the deadline for putting them. */
struct put_part {
    uint32_t count;
    uint64_t deadline_ns;
};

/* Chooses how many of the `count` remaining items to put next: as many as fit in one atomic batch
 * and in the free space, but at least one. If `previous`, the status of the last part, is a
 * failure, only one item is chosen.
 *
 * The part gets an expired deadline, so that it does not wait for space, in two cases:
 * - It has several items. The queue might never have room for all of them at once.
 * - `needs_flush` is true, which means that earlier parts are not flushed yet. The consumer is not
 *   woken for those parts until they are flushed. A wait could therefore stall, because the
 *   consumer would not process them and free their space. */
struct put_part put_next_part(struct queue_object *self, const struct mpq_item_in *in,
                              uint32_t count, uint64_t deadline_ns, mpq_status previous,
                              bool needs_flush);

/* Call this after a part of put_many(atomic=False) has failed with *status. If put_next_part() did
 * not allow that part to wait and it failed only for that reason, this function flushes the earlier
 * parts, clears *needs_flush and returns true. The caller should then retry with a single item,
 * which may wait. Otherwise the result is false. If the flush fails, the result is false too, and
 * *status receives the flush's error. */
bool put_prepare_to_wait(struct queue_object *self, struct put_part part, bool *needs_flush,
                         uint64_t ticket, mpq_status *status, struct mpq_error *error);

#endif
