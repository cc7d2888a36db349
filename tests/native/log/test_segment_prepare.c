/* test_segment_prepare.c - Test a producer that stalls just before linking a new segment, while
 * another handle creates, fills and reclaims the same generation.
 *
 * The other handle runs inside the producer's link() hook, so the interleaving is deterministic. */
#include "shm/control.h"
#include "shm/handle.h"
#include "shm/wait.h"
#include "log/segment.h"
#include "log/segment_prepare.h"
#include "ack/cursor.h"
#include "ack/reclaim.h"

#include "fixture.h"

#define BODY 1000u

static struct fixture fixture;
static struct mpq_queue *others;
static struct mpq_consumer *consumer;
static bool linked; /* Only the first link of segment 2 stalls. */
static uint64_t upto; /* the generation that the other handle reaches during the stall */

static const char *segment(uint64_t generation)
{
    static char path[160];
    char name[MPQ_NAME_MAX];
    mpq_segment_name(generation, name);
    snprintf(path, sizeof path, "%s/%s", fixture.path, name);
    return path;
}

static bool segment_exists(uint64_t generation)
{
    return access(segment(generation), F_OK) == 0;
}

/* Put, ack and reclaim until the tail reaches the given generation. */
static void advance_to(uint64_t generation)
{
    struct mpq_error error;
    struct mpq_stats stats;
    do {
        uint8_t body[BODY] = {};
        put_ok(others, body, sizeof body);
        const struct mpq_item item = reserve_ok(consumer);
        ack_ok(consumer, &item);
        CHECK_STATUS(mpq_consumer_sync(consumer, &error), MPQ_OK, error);
        mpq_reclaim(consumer);
        mpq_stats_get(others, &stats);
    } while (stats.tail_generation < generation);
}

static int late_link(mpq_io *io, int dirfd, const char *from, const char *to)
{
    if (!linked && strcmp(to, "segment-000000000002") == 0) {
        linked = true;
        advance_to(upto);
    }
    return mpq_io_system.link(io, dirfd, from, to);
}

static uint32_t segment_files;
static int count_one(const char *path, const struct stat *status, int kind, struct FTW *where)
{
    (void)status, (void)kind;
    segment_files += strncmp(path + where->base, "segment-", 8) == 0;
    return 0;
}

/* The stalled producer must not leave a segment file that the control file does not track. */
static void stall_before_link(uint32_t keep, uint64_t reach)
{
    fixture_make(&fixture);
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    args.options.keep_segments = keep;
    args.given |= MPQ_GIVEN_KEEP_SEGMENTS;
    others = open_queue(&args);
    consumer = open_consumer(others);
    mpq_cursor_writer_stop(consumer); /* Prevent reclamation while the files are counted. */
    struct mpq_io io = mpq_io_system;
    io.link = late_link;
    args.io = &io;
    struct mpq_queue *late = open_queue(&args);
    linked = false;
    upto = reach;
    uint8_t body[BODY] = {};
    while (!linked) {
        put_ok(late, body, sizeof body);
        const struct mpq_item item = reserve_ok(consumer);
        ack_ok(consumer, &item);
    }
    struct mpq_stats stats;
    mpq_stats_get(others, &stats);
    const uint64_t oldest = stats.oldest_generation;
    CHECK(oldest > 2);
    const uint64_t state = mpq_load(mpq_ring_at(others, 2)->state);
    CHECK(MPQ_STATE_CODE(state) != MPQ_RING_PREPARED);
    CHECK_EQ(segment_exists(2), MPQ_STATE_CODE(state) == MPQ_RING_KEPT);
    segment_files = 0;
    CHECK(nftw(fixture.path, count_one, 16, FTW_PHYS) == 0);
    CHECK_EQ(segment_files, stats.segments + stats.kept_segments);
    close_consumer(consumer);
    close_queue(late);
    close_queue(others);
    fixture_remove(&fixture);
}

static void the_freed_generation_has_no_file(void)
{
    stall_before_link(0, 4);
}

static void a_kept_file_is_left_to_reuse(void)
{
    stall_before_link(2, 4);
}

static void a_reused_generation_is_not_linked_again(void)
{
    stall_before_link(2, 6);
}

/* A producer can also stall after it has learned which segment it needs, but before preparing it.
 */
static void a_reclaimed_generation_does_not_make_the_queue_full(void)
{
    const struct mpq_call call = {.deadline_ns = 0};
    struct mpq_error error;
    fixture_make(&fixture);
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_NONE);
    others = open_queue(&args);
    consumer = open_consumer(others);
    advance_to(8);
    CHECK_STATUS(mpq_segment_prepare(others, 2, others->segment_size, &call, &error), MPQ_OK,
                 error);
    CHECK(!mpq_ring_ready(others, 2));
    close_consumer(consumer);
    close_queue(others);
    fixture_remove(&fixture);
}

/* ---- a preparer that is alive but never finishes, and a clock that advances only in sleeps */

static uint64_t clock_ns = 1000 * MPQ_MS;

static uint64_t fake_monotonic(mpq_io *)
{
    return clock_ns;
}

static int fake_wait(mpq_io *, [[maybe_unused]] _Atomic uint32_t *word,
                     [[maybe_unused]] uint32_t value, uint64_t timeout_ns)
{
    clock_ns += timeout_ns;
    return 0;
}

static void a_stalled_preparer_does_not_delay_a_put_past_its_timeout(void)
{
    static const uint8_t body[40000];
    const struct mpq_item_in item = {.body = body, .length = sizeof body};
    struct mpq_error error;
    fixture_make(&fixture);
    struct mpq_open_args args = fixture_args(&fixture, MPQ_DURABILITY_GROUP);
    others = open_queue(&args);
    struct mpq_io io = mpq_io_system;
    io.monotonic_ns = fake_monotonic;
    io.futex_wait = fake_wait;
    args.io = &io;
    struct mpq_queue *queue = open_queue(&args);
    mpq_store(mpq_ring_at(queue, 2)->state, MPQ_STATE(others->incarnation, MPQ_RING_PREPARING));
    /* The first put only fills half of segment 1, so it has no reason to wait for segment 2. */
    for (uint64_t generation = 1; generation <= 2; generation++) {
        const struct mpq_call call = {.deadline_ns = 0};
        const uint64_t start = clock_ns;
        uint64_t seq, ticket;
        CHECK_STATUS(mpq_put(queue, &item, &call, &seq, &ticket, &error), MPQ_FLUSH, error);
        CHECK_STATUS(mpq_put_flush(queue, ticket, &call, &error), MPQ_OK, error);
        CHECK_EQ(MPQ_POSITION_GEN(mpq_tail_position(queue->control)), generation);
        CHECK_EQ(clock_ns - start, (generation - 1) * MPQ_GRACE_NS);
    }
    close_queue(queue);
    close_queue(others);
    fixture_remove(&fixture);
}

int main(void)
{
    RUN(a_stalled_preparer_does_not_delay_a_put_past_its_timeout);
    RUN(the_freed_generation_has_no_file);
    RUN(a_reclaimed_generation_does_not_make_the_queue_full);
    RUN(a_kept_file_is_left_to_reuse);
    RUN(a_reused_generation_is_not_linked_again);
    return 0;
}
