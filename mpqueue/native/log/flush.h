/* flush.h - Flush completed puts to disk and record how far the queue has been flushed. */
#ifndef MPQ_LOG_FLUSH_H
#define MPQ_LOG_FLUSH_H

#include "include/mpq.h"

/* Passed to mpq_put_flush() in place of a flush number, this makes the put run its own flush
 * instead of sharing another put's. */
#define MPQ_TICKET_OWN UINT64_MAX

/* Flushes the completed puts of all producers. The calling thread runs the flush itself, even if
 * another process is already flushing. The caller must hold no locks. */
mpq_status mpq_flush_now(struct mpq_queue *queue, struct mpq_error *error);

/* Dirties the segment's pages from offset `from` to offset `to` without changing their contents, so
 * that the next msync writes them again. */
void mpq_redirty(struct mpq_segment *segment, uint64_t from, uint64_t to);

/* Applies the durability policy to a put that has just published its frames. Returns the number of
 * the flush that the put must wait for, or 0 if it need not wait. Under the policy `sync`, returns
 * MPQ_TICKET_OWN instead. `items_after` is the number of items ever put, including those of this
 * put. */
uint64_t mpq_flush_ticket(struct mpq_queue *queue, uint64_t items_after);

/* Implements mpq_put_flush(). Pass false for `reported` if the application may never see the
 * result, as when the consumer copies items to the tail. If the queue turns out to be removed or
 * poisoned, mpq_close() can then still report that. */
mpq_status mpq_finish_put(struct mpq_queue *queue, uint64_t ticket, bool reported,
                          const struct mpq_call *call, struct mpq_error *error);

/* Flushes the handle's unflushed items during close, unless the queue is poisoned. Under the
 * interval policy, also flushes the items of other producers. If this process has put items or
 * waited for a flush, the function then syncs the watermark record (see watermark.c). No other call
 * may be in progress. */
mpq_status mpq_flush_on_close(struct mpq_queue *queue, struct mpq_error *error);

/* Returns true if the policy (group or sync) hides items from the consumer until they are
 * flushed. */
bool mpq_visible_is_durable(const struct mpq_queue *queue);

/* Returns `status`, the result of a put or flush that the application requested. If `status` says
 * that the queue was removed or is poisoned, also records that the application has been told, so
 * that mpq_close() need not report the failure again. */
mpq_status mpq_report_failure(struct mpq_queue *queue, mpq_status status);

#endif
