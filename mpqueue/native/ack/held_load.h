/* held_load.h - Find the slow, delayed and failing items that previous consumers left
 * unresolved. */
#ifndef MPQ_ACK_HELD_LOAD_H
#define MPQ_ACK_HELD_LOAD_H

#include "include/mpq.h"

/* Loads the held items, which are the unresolved items below the ack window. The caller holds
 * consumer->mutex, has armed a SIGBUS guard and has read the cursor file. */
mpq_status mpq_held_load(struct mpq_consumer *consumer, struct mpq_error *error);
/* Compares the number of held items that mpq_held_load() found with `expected`, the number that the
 * previous consumer recorded, and corrects the totals if they differ. If items are missing, saves
 * an error for the first reserve to report. Call this only once opening the consumer can no longer
 * fail, because a failed open would discard the saved error. */
void mpq_held_reconcile(struct mpq_consumer *consumer, uint64_t expected);

#endif
