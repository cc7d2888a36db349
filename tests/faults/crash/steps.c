/* steps.c - Kill a process at each instruction of a queue operation.
 *
 * usage: steps SEED STRIDE POINTS|copies|sample [SCENARIO,... [INSTRUCTION]]
 *
 * A child performs one operation under ptrace to record its instruction trace (trail.h). For every
 * STRIDE-th instruction, a new child then runs to that instruction and receives SIGKILL. SEED sets
 * the offset, and POINTS limits the kill points per scenario (0 = no limit). One time in four, a
 * second child is killed as well. The parent, called the "survivor", then checks the queue.
 *
 * - The survivor can put, reserve and ack within a second, not counting waits for a CPU.
 * - Every completed put is delivered once, in order and unaltered, unless it was acked.
 * - A completed ack is never undone. An interrupted put or batch is atomic.
 * - Repeating puts with deduplication keys adds no duplicates.
 * - Held items are delivered too, and no detached segment remains once they are resolved.
 * - An item copied to the tail appears once, or possibly twice if the copy was interrupted.
 * - The depth equals deliveries plus dead letters, gaps and lost items, and ends at 0.
 * - Only deliberately corrupted items are counted as lost.
 *
 * Some scenarios stop the child instead. The survivor must not take over its lock or turn its claim
 * into a gap, and the child must succeed when it resumes.
 *
 * With `copies`, one child runs the operation, and the checks run on a copy of the queue taken at
 * every STRIDE-th instruction (copied.h). Three copies in four have a simulated live member.
 * Duplicate states are skipped, since most instructions change no shared data. `sample` is like
 * `copies`, but after IDLE steps without a new state, the child runs through its next system call.
 *
 * The summary counts takeovers, gaps and interrupted puts to show that recovery was exercised. An
 * instruction is "missed" if repeated children all took a different path. A failure prints the
 * instruction and a replay command.
 */
#include <fcntl.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include "copied.h"
#include "order.h"
#include "steps.h"
#include "tracer.h"
#include "trail.h"
#include "workers.h"

static uint64_t seed_given, random_state;
static uint64_t stride, points; /* the STRIDE and POINTS arguments */
static bool copying, sampling;
static const char *points_given;
static const char *scenario_given; /* the scenarios named on the command line, or NULL for all */
static char **rest_given; /* the arguments after SCENARIO */
static _Atomic unsigned *next_scenario; /* shared by the workers to balance their load */
static struct run *current;

static uint64_t next_random(void)
{
    random_state += 0x9E3779B97F4A7C15ULL; /* splitmix64 */
    uint64_t z = random_state;
    z = (z ^ (z >> 30)) * 0xBF58476D1CE4E5B9ULL;
    z = (z ^ (z >> 27)) * 0x94D049BB133111EBULL;
    return z ^ (z >> 31);
}

[[noreturn, gnu::format(printf, 1, 2)]] void failed(const char *format, ...)
{
    va_list arguments;
    va_start(arguments, format);
    fprintf(stderr, "FAILED at instruction %llu: ",
            (unsigned long long)(copying ? current->instructions : current->at));
    vfprintf(stderr, format, arguments);
    fprintf(stderr, "\n");
    va_end(arguments);
    exit(1);
}

void tracer_failed(const char *what, int detail)
{
    failed("%s %d; the child reported: %s", what, detail, current->shared->failure);
}

static void on_alarm(int number)
{
    (void)number;
    fprintf(stderr, "FAILED the survivor hangs\n");
    _exit(1);
}

/* ---- The survivor */

void survivor_put(struct run *run, uint32_t count, uint32_t length)
{
    struct mpq_error error;
    if (run->next + count >= IDS)
        failed("out of ids");
    mpq_status status = put(run, run->home, run->next, count, length, &error);
    if (status != MPQ_OK)
        failed("the survivor's put: %s: %s", mpq_status_name(status), error.message);
    run->next += count;
}

static void survivor_open(struct run *run)
{
    struct mpq_error error;
    if (run->home != nullptr)
        return;
    mpq_status status = attach(run, &run->home, &error);
    if (status != MPQ_OK)
        failed("the survivor's open: %s: %s", mpq_status_name(status), error.message);
}

static void survivor_close(struct run *run)
{
    struct mpq_error error;
    if (run->home == nullptr)
        return;
    if (mpq_close(run->home, &forever, &error) != MPQ_OK)
        failed("the survivor's close: %s", error.message);
    mpq_free(run->home);
    run->home = nullptr;
}

/* Checks and records a delivery. Returns false for the last item, which is the sentinel. */
static bool account(struct run *run, const struct mpq_item *item, uint8_t *seen)
{
    const struct shared *shared = run->shared;
    uint32_t id = IDS;
    if (item->length >= 4)
        memcpy(&id, item->body, 4);
    if (id < run->base || id >= run->next || shared->put[id] == NOT || shared->put[id] == CORRUPTED)
        failed("delivered an item that was never put: id %u seq %llu", id,
               (unsigned long long)item->seq);
    if (!body_matches(item, id))
        failed("delivered an altered item: id %u", id);
    if (seen[id]++ != 0 && shared->moved[id] != ATTEMPTED)
        failed("delivered twice: id %u", id);
    if (shared->ack[id] == RETURNED)
        failed("an ack was undone: id %u", id);
    if (item->attempts <= shared->attempts[id])
        failed("an interrupted ack reset the attempts: id %u", id);
    if (shared->dead[id] == RETURNED)
        failed("a dead-lettered item was redelivered: id %u", id);
    if (!is_in_order(item, &run->last_seq))
        failed("out of order: seq %llu after %llu", (unsigned long long)item->seq,
               (unsigned long long)run->last_seq);
    return id != run->next - 1;
}

static uint64_t drain(struct run *run, struct mpq_consumer *consumer, uint8_t *seen)
{
    struct mpq_error error;
    const struct mpq_call call = soon();
    uint64_t delivered = 0;
    for (bool more = true;;) { /* An item that has failed twice can follow the sentinel. */
        struct mpq_item item;
        mpq_status status = mpq_reserve_try(consumer, &item, &error);
        if (status == MPQ_OK) {
            delivered++;
            more &= account(run, &item, seen);
            mpq_segment_release(item.segment);
            status = mpq_ack(consumer, item.seq, item.token, &error);
            if (status == MPQ_OK && mpq_ack_needs_sync(consumer))
                status = mpq_consumer_sync(consumer, &error);
        } else if (status == MPQ_EMPTY && !more) {
            break;
        } else if (status == MPQ_EMPTY || status == MPQ_AGAIN) {
            status = mpq_reserve_wait(consumer, &call, &error);
            if (status == MPQ_TIMEOUT)
                failed("the survivor timed out waiting for an item");
        }
        if (status != MPQ_OK && (status != MPQ_CORRUPT || run->corrupted == 0))
            failed("the survivor's reserve: %s: %s", mpq_status_name(status), error.message);
    }
    return delivered;
}

static void compare(struct run *run, const uint8_t *seen)
{
    const struct shared *shared = run->shared;
    for (uint32_t id = run->base; id < run->next; id++) {
        if (shared->put[id] == RETURNED && shared->ack[id] == NOT && !seen[id])
            failed("lost: id %u", id);
        if (shared->put[id] == ATTEMPTED)
            run->half++;
        const uint32_t first = shared->first[id], count = shared->count[id];
        uint32_t there = 0, acked = 0;
        for (uint32_t i = first; i < first + count && id == first; i++) {
            there += seen[i] != 0;
            acked += shared->ack[i] != NOT;
        }
        if (id == first && acked == 0 && there != 0 && there != count)
            failed("only part of a batch survived: %u of %u from id %u", there, count, first);
    }
}

/* Repeats every put with the same deduplication keys, which must not create duplicates. */
static void repeat_keyed_puts(struct run *run)
{
    struct mpq_error error;
    const uint32_t next = run->next;
    for (uint32_t id = run->base; id < next; id++) {
        if (run->shared->put[id] == NOT || run->shared->first[id] != id)
            continue;
        mpq_status status = put(run, run->home, id, run->shared->count[id], 0, &error);
        if (status != MPQ_OK)
            failed("putting id %u again: %s: %s", id, mpq_status_name(status), error.message);
    }
}

/* Returns the total time that this thread has waited for a CPU. */
static uint64_t kept_waiting_ns(void)
{
    unsigned long long ran, waited = 0;
    FILE *file = fopen("/proc/thread-self/schedstat", "re");
    if (file == nullptr || fscanf(file, "%llu %llu", &ran, &waited) != 2)
        waited = 0;
    if (file != nullptr)
        fclose(file);
    return waited;
}

/* Puts a sentinel item, drains the queue, and checks the deliveries and counters. */
static void survive(struct run *run)
{
    static uint8_t seen[IDS], puts[IDS];
    struct mpq_error error;
    struct mpq_consumer *consumer;
    struct mpq_stats before, after;
    const uint64_t began = mpq_monotonic_ns(), waited = kept_waiting_ns();
    alarm(120);
    memset(seen + run->base, 0, run->next + 2 - run->base);
    const uint64_t ahead_ns = run->shared->ahead_ns;
    run->shared->ahead_ns += 3600000 * MPQ_MS;
    survivor_open(run);
    mpq_stats_get(run->home, &before);
    memcpy(puts, run->shared->put, sizeof puts);
    const bool keyed = is_keyed(run->scenario), late = keyed && next_random() % 2 == 0;
    if (keyed && !late)
        repeat_keyed_puts(run);
    survivor_put(run, 1, 0);
    const struct mpq_call call = soon();
    if (mpq_consumer_open(run->home, &call, &consumer, &error) != MPQ_OK)
        failed("the survivor's consumer: %s", error.message);
    uint64_t depth = mpq_depth(run->home);
    uint64_t delivered = drain(run, consumer, seen);
    if (late) {
        repeat_keyed_puts(run);
        survivor_put(run, 1, 0);
        depth += mpq_depth(run->home);
        delivered += drain(run, consumer, seen);
    }
    const uint64_t kept = kept_waiting_ns() - waited, took = mpq_monotonic_ns() - began - kept;
    if (took > WAIT_NS)
        failed("the survivor was blocked for %llu ms", (unsigned long long)(took / MPQ_MS));
    mpq_stats_get(run->home, &after);
    drain_dead(run, seen);
    compare(run, seen);
    if (copying) { /* Restore the shared state for the child, which is still running. */
        memcpy(run->shared->put, puts, sizeof puts);
        run->shared->ahead_ns = ahead_ns;
    }
    if (depth != delivered + after.dead_items - before.dead_items + after.gap_items -
                     before.gap_items + after.lost_items - before.lost_items)
        failed("depth was %llu, not %llu delivered + %llu dead + %llu gaps + %llu lost",
               (unsigned long long)depth, (unsigned long long)delivered,
               (unsigned long long)(after.dead_items - before.dead_items),
               (unsigned long long)(after.gap_items - before.gap_items),
               (unsigned long long)(after.lost_items - before.lost_items));
    if (after.depth != 0 || after.backlog_bytes != 0 || after.lost_items != run->corrupted ||
        after.fault != 0 || after.poison_errno != 0)
        failed("after the drain: depth %llu, backlog %llu, lost %llu (expected %llu), fault %u, "
               "poison %u",
               (unsigned long long)after.depth, (unsigned long long)after.backlog_bytes,
               (unsigned long long)after.lost_items, (unsigned long long)run->corrupted,
               after.fault, after.poison_errno);
    run->gaps += after.gap_items - before.gap_items;
    run->takeovers += after.takeovers - before.takeovers;
    if (mpq_checkpoint(consumer, &call, &error) != MPQ_OK ||
        mpq_consumer_close(consumer, &error) != MPQ_OK)
        failed("the survivor's checkpoint: %s", error.message);
    mpq_consumer_free(consumer);
    if (mpq_load(run->home->control->held_segments) != 0)
        failed("a detached segment was not freed");
    run->longest_ns = mpq_max64(run->longest_ns, took);
    alarm(0);
    run->base = run->next;
    if (run->next > IDS - 2000) {
        memset(run->shared, 0, sizeof *run->shared);
        run->base = run->next = 0;
    }
}

static const struct scenario scenarios[] = {
    {"put-none", 0, false, false, false, before_few, child_open, op_put},
    {"put-interval", 1, false, false, false, before_few, child_open, op_put},
    {"put-group", 2, false, false, false, before_few, child_open, op_put},
    {"put-sync", 3, false, false, false, before_few, child_open, op_put},
    {"put-forked", 2, false, false, false, before_few, child_inherit, op_put},
    {"batch", 2, false, false, false, before_few, child_open, op_batch},
    {"roll", 2, false, false, false, before_roll, child_open, op_put_page},
    {"roll-unprepared", 0, false, false, false, before_roll, child_open, op_put_page},
    {"put-large", 2, false, false, false, before_few, child_open, op_put_large},
    {"takeover", 2, false, false, false, before_dead_owner, child_open, op_put},
    {"put-stopped", 2, false, false, true, before_few, child_open, op_put},
    {"batch-stopped", 0, false, false, true, before_few, child_open, op_batch},
    {"key", 2, false, false, false, before_few, child_open, op_put},
    {"key-none", 0, false, false, false, before_few, child_open, op_put},
    {"key-batch", 2, false, false, false, before_few, child_open, op_batch},
    {"reserve", 2, false, false, false, before_few, child_consume, op_reserve},
    {"lose", 2, false, false, false, before_lost, take_until_lost, op_lose},
    {"ack", 2, false, false, false, before_few, take_all, op_ack},
    {"ack-many", 0, false, false, false, before_few, take_all, op_ack_many},
    {"sync", 3, false, false, false, before_few, ack_all, op_sync},
    {"checkpoint", 2, false, false, false, before_segments, ack_all, op_checkpoint},
    {"dead-letter", 2, false, false, false, before_no_dead, reserve_remaining, op_dead_letter},
    {"attempts", 2, false, false, false, before_dead, reserve_remaining, op_attempts},
    {"last-nack", 2, false, false, false, before_dead, reserve_remaining, op_last_nack},
    {"redrive", 2, false, false, false, before_dead_letters, take_dead_letters, op_redrive},
    {"lease", 2, false, false, false, before_few, reserve_remaining, op_lease},
    {"put-delayed", 2, false, false, false, before_few, child_open, op_put_delayed},
    {"retry", 2, false, false, false, before_few, reserve_remaining, op_retry},
    {"read-delayed", 1, false, false, false, before_delayed, child_consume, op_reserve},
    {"hold-full", 0, false, false, false, before_full_window, fill_window, op_hold},
    {"hold-pinned", 3, false, false, false, before_pinned, fill_window, op_hold},
    {"ack-held", 1, false, false, false, before_held, take_all, op_ack},
    {"ack-many-held", 0, false, false, false, before_held, take_all, op_ack_many},
    {"retry-held", 3, false, false, false, before_held, take_all, op_retry},
    {"detach", 2, false, false, false, before_pinned, take_held, op_checkpoint},
    {"free-detached", 0, false, false, false, before_held, ack_all, op_checkpoint},
    {"trim", 2, false, false, false, before_pinned, take_held_on_full_disk, op_trim},
    {"compact", 2, false, false, false, before_sparse, child_consume, op_compact},
    {"compact-low-disk", 2, false, false, false, before_one_sparse, fill_disk, op_compact},
    {"role-held", 2, false, false, false, before_held, child_open, op_role},
    {"role", 2, false, false, false, before_few, child_open, op_role},
    {"close", 1, false, false, false, before_few, take_all, op_close},
    {"join", 2, false, false, false, before_few, nullptr, child_open},
    {"recover", 2, true, false, false, before_consumed, nullptr, child_open},
    {"rebuild", 2, true, true, false, before_consumed, nullptr, child_open},
    {"rebuild-none", 0, true, true, false, before_few, nullptr, child_open},
    {"checkpoint-keys", 2, false, false, false, before_segments, ack_all, op_checkpoint},
    {"recover-keys", 2, true, false, false, before_keys, nullptr, child_open},
    {"rebuild-keys", 2, true, true, false, before_keys, nullptr, child_open},
    {"create", 2, true, false, false, before_new_place, nullptr, child_open},
};
#define SCENARIOS (sizeof scenarios / sizeof *scenarios)

/* ---- Stepping */

static pid_t start(struct run *run)
{
    run->mine = run->next;
    run->next += 8;
    return tracer_start(run->scenario->setup, run->scenario->op, run);
}

/* Returns false if the child took a different path and never reached the instruction. */
static bool kill_there(struct run *run, uint64_t instruction)
{
    run->mine = run->next;
    run->next += 8;
    const bool there = trail_kill_at(run->scenario->setup, run->scenario->op, run, instruction);
    run->kills += there;
    return there;
}

/* Kills a child after the recorded number of system calls and steps, whichever path it takes. */
static void kill_counted(struct run *run, uint64_t instruction)
{
    pid_t child = start(run);
    run->kills += trail_count(child, instruction);
    tracer_kill(child);
}

static void prepare(struct run *run)
{
    const struct scenario *scenario = run->scenario;
    if (scenario->new_boot) { /* The child will be the first to open the queue after a reboot. */
        char boot[40];
        snprintf(boot, sizeof boot, "boot-%llu", (unsigned long long)++run->serial);
        survivor_open(run);
        scenario->before(run);
        survivor_close(run);
        setenv("MPQ_BOOT_ID", boot, 1);
        return;
    }
    if (scenario->before != before_new_place) {
        survivor_open(run);
        scenario->before(run);
    }
    if (scenario->survivor_closes)
        survivor_close(run);
    if (scenario->before == before_new_place)
        scenario->before(run);
}

/* Checks that a stopped child keeps its lock and its claims, and can finish afterward. */
static void check_while_stopped(struct run *run, pid_t child)
{
    struct mpq_error error;
    struct mpq_stats before, after;
    struct mpq_consumer *consumer;
    struct mpq_item_in in = {.body = bodies_of(run->next), .length = length_of(run->next)};
    uint64_t seq, ticket = 0;
    mpq_stats_get(run->home, &before);
    const uint64_t owner = mpq_load(run->home->control->owner);
    struct mpq_call call = soon();
    if (owner != 0) /* The stopped child holds the lock, so expect a timeout. */
        call.deadline_ns = mpq_monotonic_ns() + 25 * MPQ_MS;
    mpq_status status = mpq_put(run->home, &in, &call, &seq, &ticket, &error);
    if (status != MPQ_OK && status != MPQ_FLUSH && (status != MPQ_LOCK_TIMEOUT || owner == 0))
        failed("put failed while the child was stopped: %s", error.message);
    const bool accepted = status != MPQ_LOCK_TIMEOUT;
    if (accepted && owner != 0)
        failed("the lock of a stopped process was taken");
    run->shared->put[run->next] = accepted ? RETURNED : NOT;
    run->shared->first[run->next] = run->next;
    run->shared->count[run->next++] = 1;
    call = soon();
    if (status == MPQ_FLUSH && mpq_put_flush(run->home, ticket, &call, &error) != MPQ_OK)
        failed("flush failed while the child was stopped: %s", error.message);
    if (mpq_consumer_open(run->home, &call, &consumer, &error) != MPQ_OK)
        failed("the consumer failed while the child was stopped: %s", error.message);
    call.deadline_ns = mpq_monotonic_ns() + 25 * MPQ_MS;
    struct mpq_item item;
    for (status = MPQ_OK; status != MPQ_TIMEOUT;) {
        status = mpq_reserve_try(consumer, &item, &error);
        if (status == MPQ_OK)
            mpq_segment_release(item.segment); /* not acked, so it will be redelivered */
        else if (status == MPQ_EMPTY)
            status = mpq_reserve_wait(consumer, &call, &error);
        if (status != MPQ_OK && status != MPQ_TIMEOUT)
            failed("reserve failed while the child was stopped: %s", error.message);
    }
    if (mpq_consumer_close(consumer, &error) != MPQ_OK)
        failed("the consumer failed while the child was stopped: %s", error.message);
    mpq_consumer_free(consumer);
    mpq_stats_get(run->home, &after);
    if (after.takeovers != before.takeovers || after.gap_items != before.gap_items)
        failed("a stopped process lost its lock or its claim");
    run->takeovers += !accepted; /* In these scenarios, this counts lock timeouts. */
    tracer_finish(child);
    for (uint32_t id = run->mine; id < run->mine + 8; id++)
        if (run->shared->put[id] == ATTEMPTED)
            failed("the resumed process did not finish its put: id %u", id);
}

static bool stop_there(struct run *run)
{
    pid_t child = start(run);
    const bool there = trail_count(child, run->at);
    if (there)
        check_while_stopped(run, child);
    tracer_kill(child);
    run->kills += there;
    survive(run);
    return there;
}

/* Tests the instruction run->at. Returns false if the child did not reach it. */
static bool point(struct run *run)
{
    prepare(run);
    if (run->scenario->stops)
        return stop_there(run);
    const bool there = kill_there(run, run->at);
    if (next_random() % 4 == 0)
        (void)kill_there(run, next_random() % trail_length());
    if (next_random() % 64 == 0) /* This can reach code outside the recorded trace. */
        kill_counted(run, next_random() % trail_length());
    survive(run);
    if (run->scenario->before == before_new_place) {
        survivor_close(run);
        copied_remove(run->path);
    }
    return there;
}

/* ---- Main program */

static void begin(struct run *run, const struct scenario *scenario, const char *base)
{
    memset(run->shared, 0, sizeof *run->shared);
    run->scenario = scenario;
    run->base = run->next = 0;
    run->last_seq = 0;
    run->corrupted = 0;
    run->dead_letters = run->kills = run->same = run->missed = run->takeovers = run->gaps =
        run->half = run->longest_ns = 0;
    run->instructions = 0;
    random_state = seed_given * 1000003 + (uint64_t)(scenario - scenarios);
    current = run;
    /* Replay the whole scenario, because the random state and the queue depend on earlier kills. */
    workers_replay("steps %llu %llu %s %s", (unsigned long long)seed_given,
                   (unsigned long long)stride, points_given, scenario->name);
    setenv("MPQ_BOOT_ID", "boot-0", 1);
    snprintf(run->path, sizeof run->path, "%s/queue", base);
}

static void end(struct run *run, const char *base)
{
    survivor_close(run);
    copied_remove(base);
    if (mkdir(base, 0700) != 0)
        failed("cannot recreate %s", base);
}

static void record_trace(struct run *run)
{
    for (int i = 0; i < 2; i++) { /* The first pass only warms up the heap. */
        prepare(run);
        pid_t child = start(run);
        if (i != 0)
            trail_record(child, points == 0 ? UINT32_MAX : 6000);
        tracer_kill(child);
        survive(run);
    }
}

#define TRIES 6 /* Periodic work, such as writeback, makes some children take another path. */

static void run_kill_points(struct run *run, const struct scenario *scenario, const char *base)
{
    begin(run, scenario, base);
    record_trace(run);
    const uint64_t total = run->instructions = trail_length();
    uint64_t apart = stride * 1000;
    if (points != 0 && total * 1000 / apart > points)
        apart = total * 1000 / points;
    for (uint64_t at = next_random() % apart; at < total * 1000; at += apart) {
        run->at = at / 1000;
        bool there = false;
        for (int i = 0; i < TRIES && !there; i++)
            there = point(run);
        run->missed += !there;
    }
    printf("steps: %-15s %7llu instructions, %3u system calls, %5llu kills, %3llu missed, "
           "%4llu half done, %4llu takeovers, %4llu gaps, longest wait %llu ms\n",
           scenario->name, (unsigned long long)total, trail_calls(), (unsigned long long)run->kills,
           (unsigned long long)run->missed, (unsigned long long)run->half,
           (unsigned long long)run->takeovers, (unsigned long long)run->gaps,
           (unsigned long long)(run->longest_ns / MPQ_MS));
    end(run, base);
}

#define STATES (1u << 20)

/* Hashes all state that the checks depend on. Returns false if this state was already tested. */
static bool is_new(const struct run *run, bool no_live_member)
{
    static uint64_t seen[STATES];
    static const struct run *since;
    static uint64_t of_instruction;
    if (since != run || run->instructions < of_instruction)
        memset(seen, 0, sizeof seen);
    since = run;
    of_instruction = run->instructions;
    const uint32_t ids = run->next - run->base;
    uint64_t hash = mpq_xxh64(&run->shared->put[run->base], ids, no_live_member);
    hash = mpq_xxh64(&run->shared->ack[run->base], ids, hash);
    hash = mpq_xxh64(&run->shared->dead[run->base], ids, hash);
    hash = mpq_xxh64(&run->shared->moved[run->base], ids, hash);
    hash = copied_hash(run->path, hash) | 1;
    uint32_t at = (uint32_t)(hash >> 32) % STATES;
    while (seen[at] != 0 && seen[at] != hash)
        at = (at + 1) % STATES;
    const bool is_new = seen[at] == 0;
    seen[at] = hash;
    return is_new;
}

/* Runs the survivor's checks on a copy of the queue, as if the child had died now. */
static void check_copy(struct run *run)
{
    const bool no_live_member = run->home == nullptr || next_random() % 4 == 0;
    if (!is_new(run, no_live_member)) {
        run->same++;
        return;
    }
    const struct run before = *run;
    char *name = strrchr(run->path, '/');
    snprintf(name, sizeof run->path - (size_t)(name - run->path), "/copy");
    copied_make(before.path, run->path);
    const int held = no_live_member ? -1 : copied_hold(run->path, before.home->incarnation);
    run->home = nullptr;
    survive(run);
    survivor_close(run);
    if (held >= 0)
        close(held);
    memcpy(run->path, before.path, sizeof run->path);
    run->home = before.home;
    run->base = before.base;
    run->next = before.next;
    run->last_seq = before.last_seq;
    run->kills++;
}

#define IDLE 20000

/* Steps one child through its operation. If `only` is nonzero, tests only that instruction. */
static void copies(struct run *run, const struct scenario *scenario, const char *base,
                   uint64_t only)
{
    begin(run, scenario, base);
    prepare(run);
    const uint64_t phase = next_random() % stride;
    run->mine = run->next;
    run->next += 8;
    pid_t child = tracer_start(scenario->setup, scenario->op, run);
    uint64_t idle = 0;
    for (bool running = true; running && (only == 0 || run->instructions <= only);) {
        const uint64_t states = run->kills;
        if (only != 0 ? run->instructions == only : run->instructions % stride == phase)
            check_copy(run);
        run->instructions++;
        idle = run->kills == states ? idle + 1 : 0;
        const bool skip = sampling && only == 0 && idle % IDLE == IDLE - 1;
        running = skip ? tracer_skip(child) : tracer_step(child);
    }
    tracer_kill(child);
    survive(run);
    printf("steps: %-15s %7llu instructions, %7llu deaths, %6llu distinct, %6llu half done, "
           "%4llu takeovers, %5llu gaps, longest wait %llu ms\n",
           scenario->name, (unsigned long long)run->instructions,
           (unsigned long long)(run->kills + run->same), (unsigned long long)run->kills,
           (unsigned long long)run->half, (unsigned long long)run->takeovers,
           (unsigned long long)run->gaps, (unsigned long long)(run->longest_ns / MPQ_MS));
    end(run, base);
}

static void play(struct run *run, const struct scenario *scenario, const char *base)
{
    if (copying) {
        copies(run, scenario, base,
               rest_given[0] == nullptr ? 0 : strtoull(rest_given[0], nullptr, 10));
    } else if (rest_given[0] == nullptr) {
        run_kill_points(run, scenario, base);
    } else {
        begin(run, scenario, base);
        record_trace(run);
        run->at = strtoull(rest_given[0], nullptr, 10);
        point(run);
        end(run, base);
    }
}

enum { KILLS, SAME, HALF, TAKEOVERS, GAPS, INSTRUCTIONS, MISSED };

static bool is_wanted(const struct scenario *scenario)
{
    char list[512], name[64];
    if (copying && scenario->stops)
        return false; /* A copy can simulate only a dead process. */
    if (scenario_given == nullptr)
        return true;
    snprintf(list, sizeof list, ",%s,", scenario_given);
    snprintf(name, sizeof name, ",%s,", scenario->name);
    return strstr(list, name) != nullptr;
}

static int work(unsigned worker, struct counters *counters)
{
    static struct run run;
    char base[128];
    const char *root = getenv("MPQ_CRASH_DIR");
    snprintf(base, sizeof base, "%s/mpq-steps-%d", root != nullptr ? root : "/dev/shm", getpid());
    run.shared = mmap(nullptr, sizeof *run.shared, PROT_READ | PROT_WRITE,
                      MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (mkdir(base, 0700) != 0 || run.shared == MAP_FAILED)
        return 2;
    tracer_pin(worker);
    for (unsigned i; (i = atomic_fetch_add(next_scenario, 1)) < SCENARIOS;) {
        if (!is_wanted(&scenarios[i]))
            continue;
        play(&run, &scenarios[i], base);
        fflush(stdout);
        counters->sum[KILLS] += run.kills;
        counters->sum[MISSED] += run.missed;
        counters->sum[SAME] += run.same;
        counters->sum[HALF] += run.half;
        counters->sum[TAKEOVERS] += run.takeovers;
        counters->sum[GAPS] += run.gaps;
        counters->sum[INSTRUCTIONS] += run.instructions;
    }
    (void)rmdir(base);
    return 0;
}

int main(int argc, char **argv)
{
    tracer_init(argv);
    if (argc < 4 || strtoull(argv[2], nullptr, 10) == 0) {
        fprintf(stderr, "usage: steps SEED STRIDE POINTS|copies|sample [SCENARIO [INSTRUCTION]]\n");
        return 2;
    }
    seed_given = strtoull(argv[1], nullptr, 10);
    stride = strtoull(argv[2], nullptr, 10);
    sampling = strcmp(argv[3], "sample") == 0;
    copying = sampling || strcmp(argv[3], "copies") == 0;
    points = strtoull(argv[3], nullptr, 10);
    points_given = argv[3];
    scenario_given = argv[4];
    rest_given = argc > 4 ? argv + 5 : argv + argc;
    next_scenario = mmap(nullptr, sizeof *next_scenario, PROT_READ | PROT_WRITE,
                         MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (next_scenario == MAP_FAILED)
        return 2;
    steps_begin();
    signal(SIGALRM, on_alarm);
    struct counters total;
    const int rc = workers_run(work, &total);
    workers_report_short_run(total.sum[KILLS] + total.sum[SAME], copying ? 150000 : 1200,
                             copying ? "deaths" : "kills");
    printf("steps: seed %llu, %llu instructions, ", (unsigned long long)seed_given,
           (unsigned long long)total.sum[INSTRUCTIONS]);
    if (copying)
        printf("%llu deaths, ", (unsigned long long)(total.sum[KILLS] + total.sum[SAME]));
    printf("%llu %s, %llu half done, %llu takeovers, %llu gaps, %llu missed, %s\n",
           (unsigned long long)total.sum[KILLS], copying ? "distinct states" : "kills",
           (unsigned long long)total.sum[HALF], (unsigned long long)total.sum[TAKEOVERS],
           (unsigned long long)total.sum[GAPS], (unsigned long long)total.sum[MISSED],
           rc == 0 ? "0 violations" : "FAILED");
    return rc;
}
