/* semaphore.h - The semaphore on which waiters for the header lock sleep. */
#ifndef MPQ_SHM_SEMAPHORE_H
#define MPQ_SHM_SEMAPHORE_H

#include "include/mpq.h"

/* Closes the handle's semaphore if the other members use a different one. A handle without a
 * semaphore waits for the header lock on a futex instead. For such a handle, this function sets
 * control->futex_fallback, which makes every member also wake that futex when it wakes a waiter. */
void mpq_semaphore_verify(struct mpq_queue *queue);

#endif
