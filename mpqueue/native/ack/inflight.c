/* inflight.c - Basic operations on the consumer state: checks that the consumer is usable, and
 * the counters.
 *
 * I1. The entries change only while consumer->mutex is held. */
#include "ack/inflight.h"

#include "base/error.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "shm/member.h"

mpq_status mpq_consumer_check(struct mpq_consumer *consumer, struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    /* Check this first, because mpq_forked() is also true for a closed handle. */
    if (consumer->closed || atomic_load_explicit(&queue->closing, memory_order_relaxed) != 0)
        return mpq_fail(error, MPQ_CLOSED, "%s: this consumer was closed", queue->path);
    if (mpq_forked(queue) || queue->incarnation != consumer->incarnation)
        return mpq_fail(error, MPQ_FORKED,
                        "%s: the consumer belongs to the parent process; open one in this process",
                        queue->path);
    return MPQ_OK;
}

mpq_status mpq_consumer_enter(struct mpq_consumer *consumer, struct mpq_error *error)
{
    static const struct mpq_call unbounded = {UINT64_MAX, nullptr, nullptr};
    mpq_status status = mpq_consumer_check(consumer, error);
    return status != MPQ_OK ? status : mpq_enter(consumer->queue, &unbounded, error);
}

bool mpq_consumer_is_closed(const struct mpq_consumer *consumer)
{
    return consumer->closed || mpq_load(consumer->queue->closing) != 0;
}

mpq_status mpq_fail_memory(const struct mpq_consumer *consumer, struct mpq_error *error)
{
    return mpq_fail_alloc(error, consumer->queue->path);
}

bool mpq_consumer_is_local(const struct mpq_consumer *consumer)
{
    return !mpq_forked(consumer->queue) && consumer->queue->incarnation == consumer->incarnation;
}

bool mpq_consumer_lock_if_local(struct mpq_consumer *consumer)
{
    const bool local = mpq_consumer_is_local(consumer);
    if (MPQ_LIKELY(local))
        mpq_mutex_lock(&consumer->mutex);
    return local;
}

void mpq_consumer_unlock_if_local(struct mpq_consumer *consumer, bool local)
{
    if (MPQ_LIKELY(local))
        mpq_mutex_unlock(&consumer->mutex);
}

bool mpq_nothing_pending(const struct mpq_consumer *consumer)
{
    return (consumer->ready.count | consumer->delays.count | consumer->moving) == 0 &&
           consumer->read_position >= mpq_tail_read(consumer->queue->control).position;
}

bool mpq_drained(const struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const struct mpq_queue *queue = consumer->queue;
    return mpq_load(queue->shutdown) == MPQ_SHUTDOWN_IMMEDIATE ||
           (mpq_input_closed(queue) && consumer->in_flight == 0 && mpq_nothing_pending(consumer));
}

bool mpq_is_acked(const struct mpq_queue *queue, uint64_t seq)
{
    const struct mpq_window_word *word = mpq_window_word_at(queue, seq);
    uint64_t value = mpq_load(word->value);
    return value == ~mpq_load(word->complement) && value >> 32 == ((seq >> 5) & 0xFFFFFFFFu) &&
           (value >> (seq & 31) & 1) != 0;
}

void mpq_count_in_flight(struct mpq_consumer *consumer, int64_t items, int64_t bytes)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_control *control = consumer->queue->control;
    consumer->in_flight += (uint64_t)items;
    consumer->in_flight_bytes += (uint64_t)bytes;
    mpq_store(control->reserved_items, consumer->in_flight);
    mpq_store(control->reserved_bytes, consumer->in_flight_bytes);
}
