/* ack.h - Settle items and advance the ack floor. */
#ifndef MPQ_ACK_ACK_H
#define MPQ_ACK_ACK_H

#include "include/mpq.h"
#include "ack/inflight.h"

enum mpq_settle_kind { MPQ_SETTLE_ACK, MPQ_SETTLE_GAP, MPQ_SETTLE_LOST, MPQ_SETTLE_SKIP };

void mpq_settle(struct mpq_consumer *consumer, uint64_t seq, uint64_t bytes,
                enum mpq_settle_kind how);

/* Makes gathered settles visible: one flip, then the window word. */
void mpq_settle_commit(struct mpq_consumer *consumer);

/* The entry of seq, about to be made, follows the newest one. */
void mpq_entry_link(struct mpq_consumer *consumer, uint64_t seq, uint64_t position);

/* The walk met a frame: chains its entry and moves the read position behind it. */
void mpq_entry_append(struct mpq_consumer *consumer, uint64_t seq, uint64_t position,
                      uint64_t extent, uint16_t flags, enum mpq_entry_state state);

/* What is out is ready again in its place; its hand-out is over. MPQ_OK or MPQ_MEMORY. */
mpq_status mpq_entry_release(struct mpq_consumer *consumer, struct mpq_entry *entry,
                             struct mpq_error *error);

mpq_status mpq_fail_stale(struct mpq_consumer *consumer, uint64_t seq, bool acked,
                          struct mpq_error *error);

/* True: seq lies beyond the window and something below is outstanding. */
bool mpq_window_blocks(struct mpq_consumer *consumer, uint64_t seq);

#endif
