/* inflight.c - Basic operations on the consumer state: checks that the consumer is usable, the heap
 * of items that are ready for delivery, and the counters.
 *
 * I1. The ready heap changes only while consumer->mutex is held. */
#include "ack/inflight.h"

#include "base/array.h"
#include "base/error.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "shm/member.h"

mpq_status mpq_consumer_check(struct mpq_consumer *consumer, struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    if (mpq_forked(queue) || queue->incarnation != consumer->incarnation)
        return mpq_fail(error, MPQ_FORKED,
                        "%s: the consumer belongs to the parent process; open one in this process",
                        queue->path);
    if (consumer->closed || atomic_load_explicit(&queue->closing, memory_order_relaxed) != 0)
        return mpq_fail(error, MPQ_CLOSED, "%s: this consumer was closed", queue->path);
    return MPQ_OK;
}

mpq_status mpq_consumer_enter(struct mpq_consumer *consumer, struct mpq_error *error)
{
    static const struct mpq_call unbounded = {UINT64_MAX, NULL, NULL};
    mpq_status status = mpq_consumer_check(consumer, error);
    return status != MPQ_OK ? status : mpq_enter(consumer->queue, &unbounded, error);
}

bool mpq_consumer_is_closed(const struct mpq_consumer *consumer)
{
    return consumer->closed || mpq_load(consumer->queue->closing) != 0;
}

bool mpq_ready_push(struct mpq_consumer *consumer, uint64_t seq)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    mpq_io *io = consumer->queue->io;
    if (consumer->ready_count == consumer->ready_capacity &&
        !mpq_array_grow(io, &consumer->ready, consumer->ready_count, &consumer->ready_capacity))
        return false;
    uint32_t at = consumer->ready_count++;
    uint64_t *heap = consumer->ready;
    while (at > 0 && heap[(at - 1) / 2] > seq) {
        heap[at] = heap[(at - 1) / 2];
        at = (at - 1) / 2;
    }
    heap[at] = seq;
    return true;
}

uint64_t mpq_ready_pop(struct mpq_consumer *consumer)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    uint64_t *heap = consumer->ready;
    uint64_t lowest = heap[0];
    uint64_t last = heap[--consumer->ready_count];
    uint32_t at = 0;
    for (;;) {
        uint32_t child = 2 * at + 1;
        if (child >= consumer->ready_count)
            break;
        if (child + 1 < consumer->ready_count && heap[child + 1] < heap[child])
            child++;
        if (heap[child] >= last)
            break;
        heap[at] = heap[child];
        at = child;
    }
    heap[at] = last;
    return lowest;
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
    return (consumer->ready_count | consumer->delayed | consumer->moving) == 0 &&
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

void mpq_count_delayed(struct mpq_consumer *consumer, const struct mpq_entry *entry, int by)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_control *control = consumer->queue->control;
    consumer->delayed += (uint32_t)by;
    if (entry->due != MPQ_DUE_PENDING)
        mpq_store(control->delayed_in_place,
                  mpq_load(control->delayed_in_place) + (uint64_t)(int64_t)by);
}

void mpq_ready_remove(struct mpq_consumer *consumer, uint64_t seq)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    uint64_t *heap = consumer->ready;
    uint32_t at = 0;
    while (at < consumer->ready_count && heap[at] != seq)
        at++;
    if (at == consumer->ready_count)
        return;
    /* Overwrite `seq` by moving each of its ancestors down one level. The root is then redundant,
     * and mpq_ready_pop() removes it. */
    for (; at > 0; at = (at - 1) / 2)
        heap[at] = heap[(at - 1) / 2];
    (void)mpq_ready_pop(consumer);
}
