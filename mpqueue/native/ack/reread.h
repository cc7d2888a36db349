/* reread.h - Read an item from its frame. */
#ifndef MPQ_ACK_REREAD_H
#define MPQ_ACK_REREAD_H

#include "include/mpq.h"
#include "log/frame.h"
#include "log/mark.h"
#include "ack/inflight.h"

struct mpq_scan_result {
    struct mpq_segment *segment;
    uint64_t offset;
    struct mpq_frame_info frame;
    uint16_t attempts; /* the number of the item's earlier deliveries that counted as attempts */
    bool attributed, marked; /* see the fields of the same names in struct mpq_entry */
    mpq_status status; /* why the scan stopped */
};

/* Returns true if the item was released with a delay, as opposed to being put or nacked with one. A
 * release is recognized by a mark (the retry state in the frame header) that has a due time but an
 * attempt count of 0. If the count is not 0, a release cannot be told from a nack, and the result
 * is false. */
static inline bool mpq_is_postponed(const struct mpq_scan_result *frame)
{
    return frame->marked && frame->attempts == 0 &&
           mpq_mark_decode(frame->frame.header.state).due != 0;
}

static inline struct mpq_entry mpq_entry_from_frame(const struct mpq_scan_result *frame,
                                                    uint64_t position, enum mpq_entry_state state)
{
    const struct mpq_frame *header = &frame->frame.header;
    size_t length;
    const bool copied = (header->flags & MPQ_FLAG_DELAYED) != 0 &&
                        mpq_extension_find(frame->segment->base + frame->offset + MPQ_FRAME_HEADER,
                                           header->ext_length, MPQ_EXT_ORIGIN, &length) != nullptr;
    return (struct mpq_entry){.seq = header->seq,
                              .position = position,
                              .extent = (uint32_t)mpq_min64(frame->frame.extent, UINT32_MAX),
                              .attempts = frame->attempts,
                              .state = state & 7u,
                              .attributed = frame->attributed,
                              .marked = frame->marked,
                              .copied = copied,
                              .postponements = mpq_is_postponed(frame)};
}

/* Makes the segment the consumer's current one, and loads its epoch. Returns NULL on failure. */
struct mpq_segment *mpq_consumer_segment(struct mpq_consumer *consumer, uint64_t generation,
                                         struct mpq_error *error);

/* Verifies the entry's frame and fills in `item`, including its attempt count. The caller must
 * release item->segment. Returns MPQ_CORRUPT, without recording a loss, if verification fails. */
mpq_status mpq_entry_read_item(struct mpq_consumer *consumer, struct mpq_entry *entry,
                               struct mpq_item *item, struct mpq_error *error);

/* Removes a corrupt item from the queue, saves its bytes in corrupt/ and counts it as lost. Returns
 * MPQ_CORRUPT. */
mpq_status mpq_entry_record_loss(struct mpq_consumer *consumer, struct mpq_entry *entry,
                                 struct mpq_error *error);

/* Removes an item from the queue, counts it as skipped and releases its deduplication key. The
 * caller must then call mpq_resolve_commit(). */
void mpq_entry_discard(struct mpq_consumer *consumer, const struct mpq_entry *entry);

/* Reads an in-flight item again. Returns MPQ_STALE if its delivery has ended. If the frame is
 * corrupt, returns MPQ_CORRUPT and, if `record_loss` is true, resolves the item as lost. The caller
 * holds no lock. */
mpq_status mpq_item_reread(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                           bool record_loss, struct mpq_item *item, struct mpq_error *error);

/* Fills in `item` from a scanned frame. The extension and body are copied to `buffer` if it is not
 * NULL and they fit. Otherwise `item` points into the segment and holds a reference to it. Copying
 * can raise SIGBUS, so call this function before updating consumer state. */
void mpq_item_from_frame(const struct mpq_scan_result *out, struct mpq_buffer *buffer,
                         struct mpq_item *item);

/* Reads and verifies a previously scanned frame. Returns MPQ_CORRUPT if it is no longer valid. */
mpq_status mpq_entry_read_frame(struct mpq_consumer *consumer, const struct mpq_entry *entry,
                                struct mpq_scan_result *out, struct mpq_error *error);

#endif
