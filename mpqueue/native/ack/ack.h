/* ack.h - Resolve items and commit the result. The caller holds consumer->mutex. */
#ifndef MPQ_ACK_ACK_H
#define MPQ_ACK_ACK_H

#include "include/mpq.h"
#include "ack/inflight.h"

enum mpq_resolve_kind { MPQ_RESOLVE_ACK, MPQ_RESOLVE_GAP, MPQ_RESOLVE_LOST, MPQ_RESOLVE_SKIP };

/* Resolves one item in the consumer's memory. Other processes see the change after
 * mpq_resolve_commit(). `bytes` is the size of the item's frame. */
void mpq_resolve(struct mpq_consumer *consumer, uint64_t seq, uint64_t bytes,
                 enum mpq_resolve_kind kind);

/* Advances the ack window and stores the pending changes in the control file. */
void mpq_resolve_commit(struct mpq_consumer *consumer);

/* Advances the ack window until it is empty or covers `seq`, and commits. Does nothing if it covers
 * `seq` already. The unresolved items that the window passes become held. Fails if one cannot be
 * held, because memory ran out or its segment could not be opened or mapped. */
mpq_status mpq_window_make_room(struct mpq_consumer *consumer, uint64_t seq,
                                struct mpq_error *error);

mpq_status mpq_fail_stale(struct mpq_consumer *consumer, uint64_t seq, bool acked,
                          struct mpq_error *error);

#endif
