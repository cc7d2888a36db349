/* corruption.h - Record and report items that were lost to corruption. */
#ifndef MPQ_ACK_CORRUPTION_H
#define MPQ_ACK_CORRUPTION_H

#include "include/mpq.h"

/* consumer->mutex held. Books nothing while the consumer peeks. MPQ_CORRUPT, MPQ_EMPTY
 * when the window blocks it, MPQ_OK when nothing was lost after all. headed: it is one frame, whose
 * header holds. */
mpq_status mpq_record_loss(struct mpq_consumer *consumer, uint64_t first, uint64_t from,
                           uint64_t to, uint64_t next_seq, bool headed, struct mpq_error *error);

/* No header holds at the read position: finds where frames go on, and books what is between. */
mpq_status mpq_skip_corruption(struct mpq_consumer *consumer, struct mpq_segment *segment,
                               struct mpq_error *error);

/* The file lost its end, and with it seqs that its successor, or the tail, says it held. */
bool mpq_segment_is_truncated(struct mpq_consumer *consumer, const struct mpq_segment *segment);

/* Counts the event and says it. */
mpq_status mpq_report_corruption(struct mpq_consumer *consumer, uint64_t generation,
                                 uint64_t offset, uint64_t items, uint64_t bytes,
                                 struct mpq_error *error);

/* What a peek says of damage, which it leaves to be booked. */
mpq_status mpq_fail_peek_corrupt(struct mpq_queue *queue, struct mpq_error *error);

/* Its segment is never reused. */
void mpq_segment_mark_corrupt(struct mpq_queue *queue, uint64_t generation);

/* A loss that no call tells of: the next reserve does. Nothing held; or, the other one,
 * consumer->mutex. */
void mpq_defer_error(struct mpq_consumer *consumer, const struct mpq_error *error);
void mpq_defer_error_locked(struct mpq_consumer *consumer, const struct mpq_error *error);

#endif
