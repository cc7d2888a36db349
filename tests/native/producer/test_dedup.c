/* test_dedup.c - Test lock-free searches of the deduplication ring during concurrent appends.
 *
 * The test protects one page of the ring. When the search reads that page, the SIGSEGV handler
 * appends keys, as other producers could while the searching thread is preempted. */
#include <signal.h>
#include <sys/mman.h>

#include "shm/file_lock.h"
#include "shm/handle.h"
#include "producer/dedup.h"

#include "fixture.h"

#define WINDOW 16384u
#define POSITION MPQ_POSITION(1, MPQ_SEGMENT_FIRST)

static struct mpq_queue *queue;
static struct {
    uint8_t *page;
    size_t bytes;
    uint64_t appended; /* the number of keys that the handler appends */
    unsigned hits;
} trap;

static void append(uint64_t count)
{
    /* No other handle is open, so the test may append without the header lock. */
    atomic_fetch_or(&queue->file_locks, MPQ_LOCKED_EXCLUSIVE);
    for (uint64_t i = 0; i < count; i++) {
        const uint64_t seq = mpq_load(queue->dedup->count) + 1;
        mpq_dedup_append(queue, (uint64_t[2]){seq, ~seq}, seq, POSITION);
    }
    atomic_fetch_and(&queue->file_locks, ~(uint32_t)MPQ_LOCKED_EXCLUSIVE);
}

static void on_fault(int number)
{
    (void)number;
    if (mprotect(trap.page, trap.bytes, PROT_READ | PROT_WRITE) != 0)
        _exit(9);
    trap.hits++;
    append(trap.appended);
}

static void set_trap(uint64_t number, uint64_t appended)
{
    struct sigaction action = {.sa_handler = on_fault};
    const uintptr_t at = (uintptr_t)mpq_dedup_slot_at(queue, number);
    trap.bytes = (size_t)sysconf(_SC_PAGESIZE);
    trap.page = (uint8_t *)queue->dedup + (at / trap.bytes * trap.bytes - (uintptr_t)queue->dedup);
    trap.appended = appended;
    trap.hits = 0;
    CHECK(sigaction(SIGSEGV, &action, nullptr) == 0);
    CHECK(mprotect(trap.page, trap.bytes, PROT_NONE) == 0);
}

static uint64_t position_of(uint64_t number)
{
    return mpq_load(mpq_dedup_slot_at(queue, number)->position);
}

/* Invalidate the key that is `age` entries old while `appended` keys are added. */
static void invalidate_during_appends(uint64_t age, uint64_t appended)
{
    struct fixture fixture;
    fixture_make(&fixture);
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    args.options.key_window = WINDOW;
    args.given |= MPQ_GIVEN_KEY_WINDOW;
    queue = open_queue(&args);
    append(2 * WINDOW);
    const uint64_t gap = 2 * WINDOW - age;
    set_trap(2 * WINDOW - WINDOW / 2, appended); /* near the first slot that the search reads */
    mpq_dedup_invalidate(queue, gap);
    signal(SIGSEGV, SIG_DFL);
    CHECK_EQ(trap.hits, 1);
    const bool remembered = age + appended < WINDOW;
    CHECK_EQ(position_of(gap), remembered ? MPQ_DEDUP_INVALID : POSITION);
    for (uint64_t number = gap + 1; number <= 2 * WINDOW + appended; number++)
        CHECK_EQ(position_of(number), POSITION);
    close_queue(queue);
    fixture_remove(&fixture);
}

static void gap_key_is_invalidated_despite_concurrent_appends(void)
{
    static const uint64_t ages[] = {0, 1, WINDOW / 8, WINDOW / 2, WINDOW - 1};
    static const uint64_t appended[] = {
        0, 1, MPQ_BATCH_MAX - 1, MPQ_BATCH_MAX, WINDOW / 2, WINDOW - 1, WINDOW - WINDOW / 8 - 1};
    for (size_t i = 0; i < sizeof ages / sizeof *ages; i++)
        for (size_t j = 0; j < sizeof appended / sizeof *appended; j++)
            if (ages[i] + appended[j] < WINDOW)
                invalidate_during_appends(ages[i], appended[j]);
}

static void search_stops_when_the_key_leaves_the_window(void)
{
    static const uint64_t rounds[] = {1, 2, 5};
    /* The ring wraps this many times. */
    for (size_t i = 0; i < sizeof rounds / sizeof *rounds; i++)
        invalidate_during_appends(WINDOW / 8, rounds[i] * MPQ_DEDUP_SLOTS(WINDOW));
}

int main(void)
{
    RUN(gap_key_is_invalidated_despite_concurrent_appends);
    RUN(search_stops_when_the_key_leaves_the_window);
    return 0;
}
