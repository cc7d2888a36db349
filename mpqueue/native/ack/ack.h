/* ack.h - Settle items and advance the ack floor. */
#ifndef MPQ_ACK_ACK_H
#define MPQ_ACK_ACK_H

#include "include/mpq.h"
#include "ack/inflight.h"

enum mpq_settle_kind { MPQ_SETTLE_ACK, MPQ_SETTLE_GAP, MPQ_SETTLE_LOST, MPQ_SETTLE_SKIP };

/* Settles one item in the consumer's memory. Other processes see the change after
 * mpq_settle_commit(). `bytes` is the size of the item's frame. */
void mpq_settle(struct mpq_consumer *consumer, uint64_t seq, uint64_t bytes,
                enum mpq_settle_kind kind);

/* Advances the ack floor and stores the pending settlements in the control file. */
void mpq_settle_commit(struct mpq_consumer *consumer);

/* Adds `seq` to the end of the linked list of scanned entries. The caller must then fill in the
 * entry for `seq`. */
void mpq_entry_link(struct mpq_consumer *consumer, uint64_t seq, uint64_t position);

/* Creates the entry for a scanned frame and moves the read position past the frame. */
void mpq_entry_append(struct mpq_consumer *consumer, uint64_t seq, uint64_t position,
                      uint64_t extent, uint16_t flags, enum mpq_entry_state state);

/* Ends a delivery and makes the item ready for redelivery. Returns MPQ_OK or MPQ_MEMORY. */
mpq_status mpq_entry_release(struct mpq_consumer *consumer, struct mpq_entry *entry,
                             struct mpq_error *error);

mpq_status mpq_fail_stale(struct mpq_consumer *consumer, uint64_t seq, bool acked,
                          struct mpq_error *error);

/* Returns true if `seq` cannot be delivered yet because it lies beyond the end of the ack window.
 * The window advances only when the oldest unsettled item is settled. */
bool mpq_window_blocks(struct mpq_consumer *consumer, uint64_t seq);

#endif
