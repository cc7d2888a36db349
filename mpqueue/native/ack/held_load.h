/* held_load.h - Find the slow, delayed and failing items that previous consumers left
 * unresolved. */
#ifndef MPQ_ACK_HELD_LOAD_H
#define MPQ_ACK_HELD_LOAD_H

#include "include/mpq.h"

/* Loads the held items, which are the unresolved items below the ack window. The caller holds
 * consumer->mutex, has armed a SIGBUS guard and has read the cursor file. */
mpq_status mpq_held_load(struct mpq_consumer *consumer, struct mpq_error *error);
/* Corrects the totals if mpq_held_load() did not find `expected` held items, the number that the
 * previous consumer recorded. Saves any loss for the first reserve to report. Call this after every
 * step of opening the consumer that can fail, because a failed open would discard the saved
 * report. */
void mpq_held_reconcile(struct mpq_consumer *consumer, uint64_t expected);

#endif
