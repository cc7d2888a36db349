/* reread.h - Read an item from its frame. */
#ifndef MPQ_ACK_REREAD_H
#define MPQ_ACK_REREAD_H

#include "include/mpq.h"
#include "log/frame.h"
#include "ack/inflight.h"

struct mpq_scan_result {
    struct mpq_segment *segment;
    uint64_t offset;
    struct mpq_frame_info frame;
    mpq_status status; /* why the walk stopped */
};

struct mpq_segment *mpq_consumer_segment(struct mpq_consumer *consumer, uint64_t generation,
                                         struct mpq_error *error);

/* consumer->mutex held. The item of an entry, its frame looked at again; the caller gets
 * a reference to its segment, and attempts so far. MPQ_CORRUPT: damaged since, nothing booked. */
mpq_status mpq_entry_read_item(struct mpq_consumer *consumer, struct mpq_entry *entry,
                               struct mpq_item *item, struct mpq_error *error);

/* Books that. MPQ_CORRUPT. */
mpq_status mpq_entry_record_loss(struct mpq_consumer *consumer, struct mpq_entry *entry,
                                 struct mpq_error *error);

/* Nothing held: the item of a hand-out. MPQ_STALE. */
mpq_status mpq_item_reread(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                           struct mpq_item *item, struct mpq_error *error);

/* What a copy has from before: who it is, and how often it was handed out. */
void mpq_item_read_origin(struct mpq_item *item);

/* Before anything is booked: the copy may fault. */
void mpq_item_from_frame(struct mpq_consumer *consumer, const struct mpq_scan_result *out,
                         struct mpq_buffer *room, struct mpq_item *item);

/* An item that was walked before: its frame is looked at again. MPQ_CORRUPT: damaged since. */
mpq_status mpq_entry_read_frame(struct mpq_consumer *consumer, const struct mpq_entry *entry,
                                struct mpq_scan_result *out, struct mpq_error *error);

#endif
