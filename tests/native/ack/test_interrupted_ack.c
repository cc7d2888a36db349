/* test_interrupted_ack.c - An item keeps its attempts if the consumer dies while acking it. */
#include "ack/ack.h"
#include "ack/inflight.h"

#include "timed.h"

/* Runs `work` in another consumer process, which is then killed. */
static void crash_after(void (*work)(void))
{
    int status;
    detach();
    const pid_t child = fork();
    if (child == 0) {
        attach();
        work();
        raise(SIGKILL);
    }
    CHECK(waitpid(child, &status, 0) == child && WIFSIGNALED(status) &&
          WTERMSIG(status) == SIGKILL);
    attach();
}

/* Acks a marked item, but stops before the commit. */
static void begin_ack(struct delivery delivery, bool held)
{
    const struct mpq_entry *entry = mpq_entry_of(consumer, delivery.seq);
    CHECK(entry->marked && entry->held == held);
    mpq_resolve(consumer, delivery.seq, entry->extent, MPQ_RESOLVE_ACK);
}

static void ack_within_the_window(void)
{
    (void)take(0); /* This item keeps the window from advancing. */
    nack(take(1), 0);
    const struct delivery first = take(1);
    nack(take(2), 0);
    const struct delivery second = take(2);
    mpq_mutex_lock(&consumer->mutex);
    begin_ack(first, false);
    begin_ack(second, false);
}

static void items_in_the_window_keep_their_attempts(void)
{
    start(8, 10);
    for (uint32_t id = 0; id < 3; id++)
        PUT(id, 8, 0);
    crash_after(ack_within_the_window);
    ack(take(0));
    for (uint32_t id = 1; id < 3; id++) {
        const struct delivery again = take(id);
        CHECK_EQ(again.attempts, 3);
        ack(again);
    }
    end();
}

/* Also leaves in flight the two items that reuse the held items' words of the attempts table. */
static void ack_held_items(void)
{
    const struct delivery first = take(0), second = take(1);
    for (uint32_t id = 2; id < WINDOW; id++)
        ack(take(id));
    (void)take(WINDOW);
    (void)take(WINDOW + 1);
    mpq_mutex_lock(&consumer->mutex);
    begin_ack(first, true);
    begin_ack(second, true);
}

static void held_items_keep_their_attempts(void)
{
    for (int rebuilt = 0; rebuilt < 2; rebuilt++) {
        start(8, 0);
        for (uint32_t id = 0; id < WINDOW + 2; id++)
            PUT(id, 8, 0);
        crash_after(ack_held_items);
        if (rebuilt) /* The restored count must be in the mark, which survives a reboot. */
            rebuild();
        uint32_t count = 0;
        for (struct delivery again; try_take(&again) == MPQ_OK; count++) {
            if (!rebuilt || again.id < WINDOW)
                CHECK_EQ(again.attempts, 2);
            ack(again);
        }
        CHECK(count >= 3 && stats().depth == 0);
        end();
    }
}

int main(void)
{
    RUN(items_in_the_window_keep_their_attempts);
    RUN(held_items_keep_their_attempts);
    return 0;
}
