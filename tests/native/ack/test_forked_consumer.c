/* test_forked_consumer.c - A forked child can inspect inherited items without deadlocking, even
 * if the consumer mutex was locked at the time of the fork. */
#include <sys/wait.h>
#include <unistd.h>

#include "shm/handle.h"
#include "ack/inflight.h"

#include "fixture.h"

int main(void)
{
    struct fixture fixture;
    struct mpq_error error;
    fixture_make(&fixture);
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    struct mpq_queue *queue = open_queue(&args);
    (void)put_ok(queue, "item", 4);
    struct mpq_consumer *consumer = open_consumer(queue);
    struct mpq_item item = reserve_ok(consumer);
    CHECK(mpq_is_in_flight(consumer, item.seq, item.token));

    mpq_mutex_lock(&consumer->mutex); /* The cursor writer thread could hold it during a fork. */
    const pid_t child = fork();
    if (child == 0) {
        alarm(60);
        const uint8_t *body;
        CHECK(mpq_is_in_flight(consumer, item.seq, item.token));
        CHECK_STATUS(mpq_check_item_resolved(consumer, &error), MPQ_OK, error);
        struct mpq_segment *view = mpq_item_view(consumer, &item, &body);
        CHECK(view != nullptr && memcmp(body, "item", 4) == 0);
        mpq_segment_release(view);
        _exit(0);
    }
    mpq_mutex_unlock(&consumer->mutex);
    int status;
    CHECK(waitpid(child, &status, 0) == child && status == 0);
    ack_ok(consumer, &item);
    close_consumer(consumer);
    close_queue(queue);
    fixture_remove(&fixture);
    return 0;
}
