/* reread.c - Read an item from its frame, verifying a previously scanned frame again.
 *
 * I1. A frame that is read again must have the expected sequence number and valid checksums. */
#include "ack/reread.h"

#include <string.h>

#include "shm/handle.h"
#include "log/frame.h"
#include "log/segment.h"
#include "ack/ack.h"
#include "ack/attempts.h"
#include "ack/corruption.h"
#include "ack/inflight.h"
#include "ack/timer.h"

struct mpq_segment *mpq_consumer_segment(struct mpq_consumer *consumer, uint64_t generation,
                                         struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    if (consumer->segment != NULL && consumer->segment->generation == generation)
        return consumer->segment;
    struct mpq_queue *queue = consumer->queue;
    struct mpq_segment *segment = mpq_segment_acquire(queue, generation, error);
    if (segment == NULL)
        return NULL;
    mpq_segment_release(consumer->segment);
    consumer->segment = segment;
    return segment;
}

void mpq_item_read_origin(struct mpq_item *item)
{
    for (uint32_t at = 0; at + 4 <= item->ext_length;) {
        uint16_t type, length;
        memcpy(&type, item->ext + at, 2);
        memcpy(&length, item->ext + at + 2, 2);
        if (type == 0 || at + 4u + length > item->ext_length)
            return;
        if (type == MPQ_EXT_ORIGIN && length == 32) {
            memcpy(&item->epoch, item->ext + at + 4 + 16, 8);
            memcpy(&item->origin_seq, item->ext + at + 4 + 24, 8);
        } else if (type == MPQ_EXT_ATTEMPTS && length == 4) {
            memcpy(&item->attempts, item->ext + at + 4, 4);
        } else if (type == MPQ_EXT_REASON) {
            item->attempts = 0; /* A dead letter does not inherit the original's attempts. */
        }
        at = (at + 4u + length + 7u) & ~7u;
    }
}

void mpq_item_from_frame(struct mpq_consumer *consumer, const struct mpq_scan_result *out,
                         struct mpq_buffer *buffer, struct mpq_item *item)
{
    const struct mpq_frame *header = &out->frame.header;
    item->seq = header->seq;
    item->enqueued_at = header->enqueued_at;
    item->length = header->length;
    item->ext_length = header->ext_length;
    item->ext = out->segment->base + out->offset + MPQ_FRAME_HEADER;
    item->segment = NULL;
    const size_t bytes = (size_t)header->ext_length + header->length;
    if (buffer != NULL && bytes <= buffer->bytes) {
        item->ext = memcpy(buffer->data, item->ext, bytes);
        buffer->data += bytes;
        buffer->bytes -= bytes;
    } else {
        item->segment = out->segment;
        mpq_segment_retain(out->segment);
        /* Callers expect the items in the buffer to come first in a batch, so once an item does not
         * fit, no later item may be copied. */
        if (buffer != NULL)
            buffer->bytes = 0;
    }
    item->body = item->ext + header->ext_length;
    item->origin_seq = item->seq;
    item->epoch = mpq_segment_epoch(consumer->queue, out->segment);
    item->attempts = 0;
    if (item->ext_length != 0)
        mpq_item_read_origin(item);
}

mpq_status mpq_entry_read_frame(struct mpq_consumer *consumer, const struct mpq_entry *entry,
                                struct mpq_scan_result *out, struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    out->segment = mpq_consumer_segment(consumer, MPQ_POSITION_GEN(entry->position), error);
    if (out->segment == NULL && error->status != MPQ_CORRUPT)
        return error->status;
    out->offset = MPQ_POSITION_OFF(entry->position);
    return out->segment != NULL &&
                   mpq_frame_read(consumer->queue, out->segment, out->offset, entry->seq,
                                  &out->frame) == MPQ_FRAME_VALID &&
                   out->frame.header.seq == entry->seq &&
                   mpq_body_is_valid(consumer->queue, out->segment, out->offset, &out->frame.header)
               ? MPQ_OK
               : MPQ_CORRUPT;
}

mpq_status mpq_entry_record_loss(struct mpq_consumer *consumer, struct mpq_entry *entry,
                                 struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const uint64_t generation = MPQ_POSITION_GEN(entry->position);
    mpq_settle(consumer, entry->seq, entry->extent, MPQ_SETTLE_LOST);
    mpq_settle_commit(consumer);
    mpq_segment_mark_corrupt(consumer->queue, generation);
    return mpq_report_corruption(consumer, generation, MPQ_POSITION_OFF(entry->position), 1,
                                 entry->extent, error);
}

mpq_status mpq_entry_read_item(struct mpq_consumer *consumer, struct mpq_entry *entry,
                               struct mpq_item *item, struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_scan_result out;
    mpq_status status = mpq_entry_read_frame(consumer, entry, &out, error);
    if (status != MPQ_OK)
        return status;
    memset(item, 0, sizeof *item);
    mpq_item_from_frame(consumer, &out, NULL, item);
    item->attempts += mpq_attempts_of(consumer->queue, entry->seq);
    return MPQ_OK;
}

mpq_status mpq_item_reread(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                           struct mpq_item *item, struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    if (mpq_entry_is_in_flight(consumer, entry, seq, token)) {
        status = mpq_entry_read_item(consumer, entry, item, error);
        if (status == MPQ_CORRUPT)
            status = mpq_entry_record_loss(consumer, entry, error);
    } else {
        status = mpq_fail_stale(consumer, seq, mpq_entry_is_acked(entry, seq, token), error);
    }
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}
