/* ack.h - Record that items are finished ("resolved"), because they were acked, dead-lettered, lost
 * or skipped, or because their put never finished. Unless noted, the caller holds
 * consumer->mutex. */
#ifndef MPQ_ACK_ACK_H
#define MPQ_ACK_ACK_H

#include "include/mpq.h"
#include "ack/inflight.h"

enum mpq_resolve_kind { MPQ_RESOLVE_ACK, MPQ_RESOLVE_GAP, MPQ_RESOLVE_LOST, MPQ_RESOLVE_SKIP };

/* Records in the consumer's memory that item `seq` needs no further delivery. Other processes see
 * the change after mpq_resolve_commit(). `bytes` is the item's stored size. */
void mpq_resolve(struct mpq_consumer *consumer, uint64_t seq, uint64_t bytes,
                 enum mpq_resolve_kind kind);

/* Stores the pending acks and the totals of resolved items in shared memory, where they survive a
 * crash of this process. Also advances the ack window, the bitmap of recent acks. */
void mpq_resolve_commit(struct mpq_consumer *consumer);

/* Advances the ack window (the fixed-size bitmap of recent acks) until it is empty or has a bit for
 * item `seq`, and stores the change in shared memory. Unresolved items that leave the bitmap are
 * tracked individually (see held.c). Fails if that is impossible, because memory ran out or an
 * item's segment file could not be mapped. */
mpq_status mpq_window_make_room(struct mpq_consumer *consumer, uint64_t seq,
                                struct mpq_error *error);

/* Sets `error` to say that the delivery of item `seq` has already ended, and returns MPQ_STALE.
 * `acked` is true if the delivery ended with an ack. The caller need not hold consumer->mutex. */
mpq_status mpq_fail_stale(struct mpq_consumer *consumer, uint64_t seq, bool acked,
                          struct mpq_error *error);

#endif
