/* flush_timer.h - Enforce the time and item bounds of the interval policy. */
#ifndef MPQ_LOG_FLUSH_TIMER_H
#define MPQ_LOG_FLUSH_TIMER_H

#include "include/mpq.h"

/* Returns true if a put can return without a flush, and in that case arranges for the timer thread
 * to flush its items later. Returns false if the put must wait for a flush. `items` is the queue's
 * lifetime count of items, including that put. The caller holds queue->mutex. */
bool mpq_interval_defer(struct mpq_queue *queue, uint64_t items);

/* Returns true if the policy is interval, the queue is not poisoned, and any process has put items
 * that are not flushed yet. */
bool mpq_interval_unsynced(const struct mpq_queue *queue);

/* Flushes if the time or item limit of the interval policy is exceeded. The consumer calls this,
 * because a producer that has died can no longer flush its own items. */
void mpq_flush_if_due(struct mpq_queue *queue);

/* Returns how long the consumer may wait before it calls mpq_flush_if_due() again, or UINT64_MAX
 * if the policy is not interval. */
uint64_t mpq_interval_check_ns(struct mpq_queue *queue);

/* Called when a queue is opened. Under the policy `interval`, schedules a flush if the queue has
 * unflushed items, because their producer may have died before it could flush them. */
void mpq_interval_open(struct mpq_queue *queue);

/* Stops the timer permanently and waits for its thread. */
void mpq_interval_close(struct mpq_queue *queue);

/* Returns true if items that were left to the timer thread are still unflushed. The caller holds
 * queue->mutex. */
bool mpq_interval_pending(const struct mpq_queue *queue);

#endif
