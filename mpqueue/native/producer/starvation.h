/* starvation.h - Keep smaller puts from starving a larger one while the queue is full. */
#ifndef MPQ_PRODUCER_STARVATION_H
#define MPQ_PRODUCER_STARVATION_H

#include "include/mpq.h"

/* Call this whenever a waiting put of `items` items and `bytes` bytes still does not fit. The put
 * becomes the priority put (see starvation.c) if there is none, or renews its priority if it
 * already has it. `bytes` is 0 if the queue has no max_bytes. The caller holds the header lock. */
void mpq_priority_request(struct mpq_queue *queue, uint64_t items, uint64_t bytes);

/* Returns true if a waiting put that now fits may proceed, or false if it must leave the space to
 * the priority put (see starvation.c). `items` and `bytes` are as for mpq_priority_request().
 * `depth` and `resolved` are the queue's counts of unresolved and resolved items. If the put is
 * itself the priority put, this call ends its priority. The caller holds the header lock. */
bool mpq_priority_admits(struct mpq_queue *queue, uint64_t items, uint64_t bytes, uint64_t depth,
                         uint64_t resolved);

#endif
