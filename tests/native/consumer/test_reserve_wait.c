/* test_reserve_wait.c - A consumer must not sleep if the claim that blocked it has been
 * published, and polling an empty queue must be cheap. */
#include "shm/control.h"
#include "shm/handle.h"
#include "log/segment.h"

#include "fixture.h"

static void publication_just_before_the_wait_is_detected(void)
{
    struct fixture fixture;
    fixture_make(&fixture);
    const struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    struct mpq_queue *queue = open_queue(&args);
    struct mpq_consumer *consumer = open_consumer(queue);
    put_ok(queue, "slow", 4);
    const uint64_t generation = MPQ_POSITION_GEN(mpq_tail_position(queue->control));
    _Atomic uint64_t *state =
        mpq_frame_state((void *)(mpq_segment_mapped(queue, generation)->base + MPQ_SEGMENT_FIRST));
    const struct mpq_call nonblocking = {.deadline_ns =
                                             0}; /* MPQ_TIMEOUT means that it would block. */
    struct mpq_error error;
    struct mpq_item item;

    atomic_store(state, MPQ_STATE(queue->incarnation, MPQ_CLAIMED));
    CHECK_EQ(mpq_reserve_try(consumer, &item, &error), MPQ_EMPTY);
    CHECK_EQ(mpq_reserve_wait(consumer, &nonblocking, &error), MPQ_TIMEOUT);
    atomic_store(state, MPQ_STATE(queue->incarnation, MPQ_READY));
    CHECK_EQ(mpq_reserve_wait(consumer, &nonblocking, &error), MPQ_OK);

    item = reserve_ok(consumer);
    ack_ok(consumer, &item);
    close_consumer(consumer);
    close_queue(queue);
    fixture_remove(&fixture);
}

static thread_local unsigned clock_reads;

static uint64_t counting_clock(mpq_io *io)
{
    clock_reads++;
    return mpq_io_system.monotonic_ns(io);
}

static void an_empty_reserve_does_not_read_the_precise_clock(void)
{
    struct fixture fixture;
    fixture_make(&fixture);
    struct mpq_io table = mpq_io_system;
    table.monotonic_ns = counting_clock;
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_GROUP);
    args.io = &table;
    struct mpq_queue *queue = open_queue(&args);
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_item item;

    clock_reads = 0;
    CHECK_EQ(mpq_reserve_try(consumer, &item, nullptr), MPQ_EMPTY);
    CHECK_EQ(clock_reads, 0);

    close_consumer(consumer);
    close_queue(queue);
    fixture_remove(&fixture);
}

int main(void)
{
    RUN(an_empty_reserve_does_not_read_the_precise_clock);
    RUN(publication_just_before_the_wait_is_detected);
    return 0;
}
