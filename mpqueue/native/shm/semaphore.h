/* semaphore.h - The semaphore on which waiters for the header lock sleep. */
#ifndef MPQ_SHM_SEMAPHORE_H
#define MPQ_SHM_SEMAPHORE_H

#include "include/mpq.h"

/* Closes the handle's semaphore if the other members use a different one. If the handle then has no
 * semaphore, it must wait on a futex, so this function also tells all members to wake that futex
 * when they release the header lock. */
void mpq_semaphore_verify(struct mpq_queue *queue);

#endif
