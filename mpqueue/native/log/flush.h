/* flush.h - Flush published frames to disk and advance the durable watermark. */
#ifndef MPQ_LOG_FLUSH_H
#define MPQ_LOG_FLUSH_H

#include "include/mpq.h"

#define MPQ_TICKET_OWN UINT64_MAX /* put_flush: a flush of its own, whatever others do */

/* The one act of flushing: number, snapshot, msync, done, watermark, wake. Nothing held. */
mpq_status mpq_flush_now(struct mpq_queue *queue, struct mpq_error *error);

/* Marks pages as changed, without changing them: the next msync writes them again. */
void mpq_redirty(struct mpq_segment *segment, uint64_t from, uint64_t to);

/* What a put must wait for after publishing: 0 = nothing, else a ticket. */
uint64_t mpq_flush_ticket(struct mpq_queue *queue, uint64_t items_after);

/* Maps a segment and returns a new reference to it. The caller must not hold queue->mutex. */
struct mpq_segment *mpq_flush_map(struct mpq_queue *queue, uint64_t generation,
                                  struct mpq_error *error);

/* Closing, nobody inside: what was published since, or waits for its flush, is flushed. */
mpq_status mpq_flush_on_close(struct mpq_queue *queue, struct mpq_error *error);
bool mpq_visible_is_durable(const struct mpq_queue *queue);

#endif
