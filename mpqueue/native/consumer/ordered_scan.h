/* ordered_scan.h - Scan the log for the next item.
 *
 * The caller of each function must have armed a SIGBUS guard. The caller must also hold
 * consumer->mutex, except when it calls mpq_visible_limit(). */
#ifndef MPQ_CONSUMER_ORDERED_SCAN_H
#define MPQ_CONSUMER_ORDERED_SCAN_H

#include "include/mpq.h"
#include "ack/reread.h"

/* Returns the position up to which the durability policy allows the consumer to read. */
uint64_t mpq_visible_limit(const struct mpq_queue *queue);

/* Records that the scan is blocked by an unfinished put whose producer is still alive. `claimant`
 * is that producer's incarnation. If the same put blocks the scan for STALLED_PUT_NS, posts
 * MPQ_EVENT_STALLED_PUT once. */
void mpq_note_unfinished_put(struct mpq_consumer *consumer, uint64_t claimant);

/* Advances the read position to the next deliverable item and describes that item in *out. The read
 * position stays at that item until the caller creates its entry. On the way, the scan adds delayed
 * items to the delay heap and demoted items to the ready tree. Returns MPQ_EMPTY if no further item
 * can be read yet, and MPQ_CORRUPT if the scan found corruption. */
mpq_status mpq_scan_next(struct mpq_consumer *consumer, struct mpq_scan_result *out,
                         struct mpq_error *error);

/* Returns the entry of the ready item that `out` describes. If the item has just been read for the
 * first time, creates the entry and adds it to the ready tree. Returns NULL if out of memory. */
struct mpq_entry *mpq_ready_entry(struct mpq_consumer *consumer, const struct mpq_scan_result *out);

/* Scans the next item and adds it to the ready tree instead of delivering it. */
mpq_status mpq_scan_ahead(struct mpq_consumer *consumer, struct mpq_error *error);

/* Copies the read position and its seq to the control file, for other processes to see. */
static inline void mpq_scan_publish(const struct mpq_consumer *consumer)
{
    mpq_store(consumer->queue->control->read_seq, consumer->read_seq);
    mpq_store(consumer->queue->control->read_position, consumer->read_position);
}

/* Asks the kernel to read ahead a limited range of the segment's pages from `offset` on, but not
 * beyond consumer->limit. Near the end of the segment, also reads ahead at the start of the next
 * segment. Sets segment->read_ahead to the offset at which to call this function again. */
void mpq_read_ahead(struct mpq_consumer *consumer, struct mpq_segment *segment, uint64_t offset);

#endif
