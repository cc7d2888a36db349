/* reread.c - Read an item from its frame, verifying a previously scanned frame again.
 *
 * I1. A frame that is read again must have the expected sequence number and valid checksums. */
#include "ack/reread.h"

#include <string.h>

#include "shm/handle.h"
#include "log/frame.h"
#include "log/quarantine.h"
#include "log/segment.h"
#include "log/segment_epoch.h"
#include "producer/dedup.h"
#include "ack/ack.h"
#include "ack/corruption.h"
#include "ack/inflight.h"
#include "ack/timer.h"

struct mpq_segment *mpq_consumer_segment(struct mpq_consumer *consumer, uint64_t generation,
                                         struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    if (consumer->segment != nullptr && consumer->segment->generation == generation &&
        consumer->segment->epoch != 0)
        return consumer->segment;
    struct mpq_held_segment *held = mpq_held_segment(consumer, generation);
    struct mpq_segment *segment = held != nullptr ? mpq_held_mapping(consumer, held) : nullptr;
    if (segment != nullptr)
        mpq_segment_retain(segment);
    else
        segment = mpq_segment_acquire(consumer->queue, generation, error);
    if (segment == nullptr)
        return nullptr;
    mpq_segment_release(consumer->segment);
    consumer->segment = segment;
    /* Reading the epoch can raise SIGBUS and abort this function. The segment was therefore stored
     * in consumer->segment first, so that its reference cannot leak. */
    return mpq_segment_load_epoch(consumer->queue, segment, error) == MPQ_OK ? segment : nullptr;
}

/* If the item is a copy, such as a requeued item or a dead letter, gives it the ID of the
 * original. */
static void read_origin(struct mpq_item *item)
{
    size_t length;
    const uint8_t *origin =
        mpq_extension_find(item->ext, item->ext_length, MPQ_EXT_ORIGIN, &length);
    if (origin != nullptr && length == 32) {
        memcpy(&item->epoch, origin + 16, 8);
        memcpy(&item->origin_seq, origin + 24, 8);
    }
}

void mpq_item_from_frame(const struct mpq_scan_result *out, struct mpq_buffer *buffer,
                         struct mpq_item *item)
{
    const struct mpq_frame *header = &out->frame.header;
    item->seq = header->seq;
    item->enqueued_at = header->enqueued_at;
    item->length = header->length;
    item->ext_length = header->ext_length;
    item->ext = out->segment->base + out->offset + MPQ_FRAME_HEADER;
    item->segment = nullptr;
    const size_t bytes = (size_t)header->ext_length + header->length;
    if (buffer != nullptr && bytes <= buffer->bytes) {
        item->ext = memcpy(buffer->data, item->ext, bytes);
        buffer->data += bytes;
        buffer->bytes -= bytes;
    } else {
        item->segment = out->segment;
        mpq_segment_retain(out->segment);
        /* In a batch, callers expect all items that were copied to the buffer to precede those that
         * were not. This item was not copied, so treat the buffer as full. */
        if (buffer != nullptr)
            buffer->bytes = 0;
    }
    item->body = item->ext + header->ext_length;
    item->origin_seq = item->seq;
    item->epoch = item->frame_epoch = out->segment->epoch;
    item->attempts = out->attempts;
    if (item->ext_length != 0)
        read_origin(item);
}

mpq_status mpq_entry_read_frame(struct mpq_consumer *consumer, const struct mpq_entry *entry,
                                struct mpq_scan_result *out, struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    out->segment = mpq_consumer_segment(consumer, MPQ_POSITION_GEN(entry->position), error);
    if (out->segment == nullptr && error->status != MPQ_CORRUPT)
        return error->status;
    out->offset = MPQ_POSITION_OFF(entry->position);
    out->attempts = entry->attempts;
    out->attributed = entry->attributed;
    out->marked = entry->marked;
    return out->segment != nullptr &&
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
    const uint64_t offset = MPQ_POSITION_OFF(entry->position), extent = entry->extent;
    const struct mpq_segment *segment = mpq_consumer_segment(consumer, generation, error);
    if (segment != nullptr)
        mpq_quarantine(consumer->queue, segment, offset,
                       mpq_min64(offset + extent, segment->bytes));
    mpq_dedup_release_lost(consumer->queue, mpq_dedup_identify(consumer->queue, segment, offset,
                                                               offset + extent, entry->seq));
    mpq_resolve(consumer, entry->seq, extent, MPQ_RESOLVE_LOST);
    mpq_resolve_commit(consumer);
    mpq_segment_set_corrupt(consumer->queue, generation);
    return mpq_report_corruption(consumer, generation, segment != nullptr ? offset : 0, 1, extent,
                                 error);
}

void mpq_entry_discard(struct mpq_consumer *consumer, const struct mpq_entry *entry)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    if (consumer->queue->dedup != nullptr) {
        /* If the segment cannot be mapped, the deduplication key is looked up by seq alone. */
        struct mpq_error ignored;
        const struct mpq_segment *segment =
            mpq_consumer_segment(consumer, MPQ_POSITION_GEN(entry->position), &ignored);
        const uint64_t offset = MPQ_POSITION_OFF(entry->position);
        mpq_dedup_release_lost(consumer->queue,
                               mpq_dedup_identify(consumer->queue, segment, offset,
                                                  offset + entry->extent, entry->seq));
    }
    mpq_resolve(consumer, entry->seq, entry->extent, MPQ_RESOLVE_SKIP);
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
    mpq_item_from_frame(&out, nullptr, item);
    return MPQ_OK;
}

mpq_status mpq_item_reread(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                           bool record_loss, struct mpq_item *item, struct mpq_error *error)
{
    MPQ_CONSUMER_LOCK_OR_RETURN(consumer, guard, error);
    struct mpq_entry *entry = mpq_entry_of(consumer, seq);
    if (mpq_token_is_valid(entry, seq, token)) {
        status = mpq_entry_read_item(consumer, entry, item, error);
        if (status == MPQ_CORRUPT && record_loss)
            status = mpq_entry_record_loss(consumer, entry, error);
    } else {
        status = mpq_fail_stale(consumer, seq, mpq_entry_is_acked(entry, seq, token), error);
    }
    MPQ_CONSUMER_UNLOCK(consumer, guard);
    return status;
}
