/* interleave.c - Interleave real processes at instruction granularity.
 *
 * usage: interleave SEED ROUNDS POINTS [random ROUND | PAIR SYSCALLS STEPS]
 *
 * In a pair, actor A stops partway through its operation while actor B runs. A resumes when B
 * finishes or has waited for several turns. One time in four, A is killed instead. This repeats at
 * POINTS evenly spaced instructions of A, from an offset set by SEED, or at every instruction if
 * POINTS is 0. With FIRST_CLAIMED, B makes its claim before A starts.
 *
 * In a random round, two or three actors take turns. A turn lasts a few instructions, or until the
 * next system call or sleep. Actors are occasionally killed and restarted.
 *
 * A wait advances a simulated clock and ends the turn, so hangs are detected by counting turns.
 * Completed puts must not be lost, altered or duplicated, and must be as durable as the policy
 * requires (referee.c). The counters must match, and the drained queue must reopen empty.
 */
#include <ftw.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include "shm/control.h"

#include "referee.h"
#include "tracer.h"
#include "workers.h"

#define WAIT_TURNS 12 /* turns that B gets while A is stopped */
#define LONG_WAIT_TURNS 400 /* for pairs in which B must time out waiting for A */
#define SPANS 256

static uint64_t seed_given, random_state;
static struct referee referee;
static int word_count;
static char **words; /* command-line arguments */

static uint64_t next_random(void)
{
    random_state += 0x9E3779B97F4A7C15ULL; /* splitmix64 */
    uint64_t z = random_state;
    z = (z ^ (z >> 30)) * 0xBF58476D1CE4E5B9ULL;
    z = (z ^ (z >> 27)) * 0x94D049BB133111EBULL;
    return z ^ (z >> 31);
}

void failed(const char *format, ...)
{
    va_list arguments;
    va_start(arguments, format);
    fprintf(stderr, "FAILED ");
    vfprintf(stderr, format, arguments);
    va_end(arguments);
    for (unsigned i = 0; i < ACTORS; i++)
        if (referee.shared->actor[i].failure[0] != '\0')
            fprintf(stderr, "\n  %s reported %s", referee.traced[i].actor.program,
                    referee.shared->actor[i].failure);
    fprintf(stderr, "\n");
    exit(1);
}

void tracer_failed(const char *what, int detail)
{
    failed("%s %d", what, detail);
}

/* ---- Initial queue states */

static void few(void)
{
    referee_put(&referee, 3, 0);
    referee_put(&referee, 1, 0);
}

/* Fills the segment so that the next page-sized put rolls over to a new one. */
static void nearly_full(void)
{
    referee_put(&referee, 1, 0);
    for (;;) {
        const struct mpq_tail_snapshot tail = mpq_tail_read(referee.home->control);
        const uint64_t offset = MPQ_POSITION_OFF(tail.position);
        if (65536 - offset < 4096)
            return;
        referee_put(&referee, 1, 65536 - offset > 9000 ? 4000 : 300);
    }
}

/* Fills the segment to the point where one more page-sized put prepares the next segment. */
static void half_full(void)
{
    for (int i = 0; i < 4; i++)
        referee_put(&referee, 1, 3900);
}

static void three_segments(void)
{
    for (int i = 0; i < 36; i++)
        referee_put(&referee, 1, 4000);
}

static void many_segments(void)
{
    for (int i = 0; i < 52; i++)
        referee_put(&referee, 1, 4000);
}

static void dead_owner(void)
{
    few();
    referee_start(&referee, 0, "o|p");
    while (mpq_load(referee.home->control->owner) == 0)
        if (!referee_steps(&referee, 0, 1))
            failed("the put never took the header lock");
    referee_kill(&referee, 0);
}

/* Leaves a frame that a dead producer has claimed but not published, which must become a gap. */
static void dead_claimant(void)
{
    few();
    const uint64_t next = mpq_tail_read(referee.home->control).next_seq;
    referee_start(&referee, 0, "o|p");
    while (mpq_tail_read(referee.home->control).next_seq == next)
        if (!referee_steps(&referee, 0, 1))
            failed("the put never claimed a frame");
    referee_kill(&referee, 0);
}

static void nothing(void)
{
}

enum { NO_MEMBERS = 1, NEW_BOOT = 2, FIRST_CLAIMED = 4, LONG_WAIT = 8 };

static void prepare(void (*before)(void), uint32_t durability, unsigned flags)
{
    referee_begin(&referee, durability);
    if (before != nothing) {
        referee_open(&referee);
        before();
    }
    if ((flags & (NO_MEMBERS | NEW_BOOT)) != 0)
        referee_close(&referee);
    if ((flags & NEW_BOOT) != 0)
        setenv("MPQ_BOOT_ID", "another", 1);
    referee_watch(&referee);
}

/* ---- Pairs */

static const struct pair {
    const char *name;
    uint32_t durability;
    unsigned flags;
    void (*before)(void);
    const char *a, *b;
} pairs[] = {
    {"put-put", 2, 0, few, "o|p", "o|p"},
    {"put-batch", 0, 0, few, "o|p", "o|b"},
    {"batch-put", 3, 0, few, "o|b", "o|p"},
    {"put-flush", 1, 0, few, "o|p", "op|f"},
    {"put-reclaim", 2, 0, three_segments, "o|p", "ocrrrrrr|ak"},
    {"reclaim-put", 2, 0, three_segments, "ocrrrrrr|ak", "o|pl"},
    {"roll-put", 2, 0, nearly_full, "o|l", "o|p"},
    {"put-roll", 2, 0, nearly_full, "o|p", "o|l"},
    {"roll-roll", 0, 0, nearly_full, "o|l", "o|l"},
    {"late-preparer", 0, LONG_WAIT, half_full, "o|l", "oc|llllllllllllllllllllllllrrrrrrrrrrak"},
    {"open-put", 2, 0, few, "|op", "o|p"},
    {"create-create", 2, 0, nothing, "|op", "|op"},
    {"open-open", 2, NO_MEMBERS, few, "|op", "|op"},
    {"rebuild-open", 2, NEW_BOOT, few, "|op", "|op"},
    {"takeover-put", 0, 0, dead_owner, "o|p", "o|p"},
    {"gap-put", 2, 0, dead_claimant, "o|p", "o|p"},
    {"flush-flush", 1, 0, few, "op|f", "op|f"},
    {"checkpoint-put", 2, 0, few, "ocra|k", "o|p"},
    {"reserve-close", 0, FIRST_CLAIMED, few, "ocrra|r", "o|px"},
    {"reserve-batch-close", 0, FIRST_CLAIMED, few, "ocrra|r", "o|bx"},
    {"watch-close", 2, FIRST_CLAIMED, few, "ocrra|r", "o|px"},
    {"hold-put", 2, 0, many_segments, "ocrhrarararara|rarak", "o|pl"},
    {"put-trim", 2, 0, many_segments, "o|l", "ocrhrarararhrarararararara|k"},
    {"trim-role", 1, 0, many_segments, "ocrhrarararhrarararararara|k", "o|cra"},
    {"release-held", 0, 0, many_segments, "ocrhrarararhrarararararaku|ak", "|opl"},
    {"role-ack", 2, 0, few, "o|cr", "ocr|a"},
};
#define PAIRS (sizeof pairs / sizeof *pairs)

static void start_pair(const struct pair *pair)
{
    prepare(pair->before, pair->durability, pair->flags);
    referee_start(&referee, 1, pair->b);
    if ((pair->flags & FIRST_CLAIMED) != 0) {
        const uint64_t next = mpq_tail_read(referee.home->control).next_seq;
        while (mpq_tail_read(referee.home->control).next_seq == next)
            (void)referee_steps(&referee, 1, 1);
        (void)referee_steps(&referee, 1, 60); /* enough to release the lock */
    }
    referee_start(&referee, 0, pair->a);
}

static void advance_to(unsigned index, uint32_t calls, uint32_t steps)
{
    bool going = true;
    for (uint32_t i = 0; going && i < calls; i++)
        going = referee_call(&referee, index);
    if (going && steps != 0)
        (void)referee_steps(&referee, index, steps);
}

static void pair_at(const struct pair *pair, uint32_t calls, uint32_t steps)
{
    workers_replay("interleave %llu 1 1 %s %u %u", (unsigned long long)seed_given, pair->name,
                   calls, steps);
    random_state = seed_given + calls * 7919 + steps;
    start_pair(pair);
    advance_to(0, calls, steps);
    const int wait_turns = (pair->flags & LONG_WAIT) != 0 ? LONG_WAIT_TURNS : WAIT_TURNS;
    for (int i = 0; i < wait_turns && referee.traced[1].pid != 0; i++)
        (void)referee_run(&referee, 1);
    if (referee.traced[0].pid != 0 && next_random() % 4 == 0) {
        referee_kill(&referee, 0);
        referee.counters.kills++;
    }
    referee_finish(&referee);
    referee_verify(&referee);
}

/* Runs A by itself and counts the instructions between its system calls. */
static uint32_t measure(const struct pair *pair, uint32_t spans[SPANS], uint32_t cap)
{
    uint32_t count = 0;
    bool going = true;
    workers_replay("interleave %llu 1 1 %s 0 0", (unsigned long long)seed_given, pair->name);
    start_pair(pair);
    while (going && count < SPANS) {
        uint32_t *span = &spans[count++];
        *span = 0;
        while (going && *span < cap && !tracer_at_call(referee.traced[0].pid)) {
            going = referee_steps(&referee, 0, 1);
            ++*span;
        }
        if (going)
            going = referee_call(&referee, 0);
    }
    referee_finish(&referee);
    referee_verify(&referee);
    return count;
}

static void explore_pair(const struct pair *pair, uint64_t points)
{
    static uint32_t spans[SPANS];
    const struct tally was = referee.counters;
    const uint32_t count = measure(pair, spans, 3000);
    uint64_t total = 0, done = 0;
    for (uint32_t i = 0; i < count; i++)
        total += spans[i];
    const uint64_t apart = points == 0 || points > total ? 16 : total * 16 / points;
    random_state = seed_given * 1000003 + (uint64_t)(pair - pairs);
    for (uint64_t at = next_random() % apart; at < total * 16; at += apart) {
        uint64_t left = at / 16;
        uint32_t calls = 0;
        while (calls + 1 < count && left >= spans[calls])
            left -= spans[calls++];
        pair_at(pair, calls, (uint32_t)left);
        done++;
    }
    printf("interleave: %-19s %6llu instructions, %3u calls, %4llu points, %3llu kills, "
           "%3llu takeovers, %3llu gaps\n",
           pair->name, (unsigned long long)total, count - 1, (unsigned long long)done,
           (unsigned long long)(referee.counters.kills - was.kills),
           (unsigned long long)(referee.counters.takeovers - was.takeovers),
           (unsigned long long)(referee.counters.gaps - was.gaps));
}

/* ---- Random rounds */

static const struct cast {
    unsigned flags;
    void (*before)(void);
    const char *program[ACTORS];
} casts[] = {
    {0, few, {"o|ppbp", "o|pbp", "|oppx"}},
    {0, few, {"o|pbpp", "o|lplp", "oc|rararak"}},
    {0, nearly_full, {"o|lpl", "o|ll", "|olx"}},
    {0, three_segments, {"o|plpl", "ocrrrrrrrr|akrak", "o|lllp"}},
    {0, few, {"oc|raray", "o|cra", "o|pppf"}},
    {NO_MEMBERS, few, {"|opp", "|opcra", "|opx"}},
    {NEW_BOOT, three_segments, {"|op", "|oplx", "|ocra"}},
    {0, nothing, {"|opb", "|op", "|oppx"}},
    {0, dead_owner, {"o|pp", "o|bp", "oc|rara"}},
};
#define CASTS (sizeof casts / sizeof *casts)

static bool one_turn(unsigned index)
{
    const uint64_t way = next_random() % 100;
    if (way < 75) {
        uint64_t steps = 1; /* drawn from a geometric distribution with a mean of 32 */
        while (next_random() % 32 != 0)
            steps++;
        return referee_steps(&referee, index, steps);
    }
    if (way < 80)
        return referee_steps(&referee, index, 1 + next_random() % 600);
    return way < 92 ? referee_call(&referee, index) : referee_run(&referee, index);
}

static void round_of(uint64_t round)
{
    workers_replay("interleave %llu 1 1 random %llu", (unsigned long long)seed_given,
                   (unsigned long long)round);
    random_state = seed_given * 0x9E3779B1ULL + round * 0xC2B2AE3DULL;
    const struct cast *cast = &casts[next_random() % CASTS];
    const unsigned count = 2 + (unsigned)(next_random() % 2);
    unsigned restarts = 3;
    prepare(cast->before, (uint32_t)(next_random() % 4), cast->flags);
    for (unsigned i = 0; i < count; i++)
        referee_start(&referee, i, cast->program[i]);
    for (int turns = 0; turns < 3000; turns++) {
        const unsigned index = (unsigned)(next_random() % count);
        if (referee.traced[index].pid == 0)
            continue;
        if (next_random() % 250 == 0) {
            referee_kill(&referee, index);
            referee.counters.kills++;
            /* Restart only actors without setup steps. Setup is not traced, so it could block
             * forever on a lock that a stopped actor holds. */
            if (restarts > 0 && cast->program[index][0] == '|') {
                restarts--;
                referee_start(&referee, index, cast->program[index]);
            }
            continue;
        }
        (void)one_turn(index);
    }
    referee_finish(&referee);
    referee_verify(&referee);
}

/* ---- Main program */

static int work(unsigned worker, struct counters *counters)
{
    const char *root = getenv("MPQ_CRASH_DIR");
    snprintf(referee.base, sizeof referee.base, "%s/mpq-interleave-%d",
             root != nullptr ? root : "/dev/shm", getpid());
    referee.shared = mmap(nullptr, sizeof *referee.shared, PROT_READ | PROT_WRITE,
                          MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (mkdir(referee.base, 0700) != 0 || referee.shared == MAP_FAILED)
        return 2;
    tracer_pin(worker);
    const uint64_t rounds = strtoull(words[2], nullptr, 10),
                   points = strtoull(words[3], nullptr, 10);
    const bool named = word_count > 5;
    if (named && worker == 0 && strcmp(words[4], "random") == 0)
        round_of(strtoull(words[5], nullptr, 10));
    for (size_t i = 0; i < PAIRS; i++) {
        if (named && word_count > 6 && worker == 0 && strcmp(words[4], pairs[i].name) == 0)
            pair_at(&pairs[i], (uint32_t)strtoul(words[5], nullptr, 10),
                    (uint32_t)strtoul(words[6], nullptr, 10));
        else if (!named && i % WORKERS == worker)
            explore_pair(&pairs[i], points);
        fflush(stdout);
    }
    for (uint64_t round = worker; !named && round < rounds; round += WORKERS)
        round_of(round);
    (void)rmdir(referee.base);
    static_assert(sizeof referee.counters <= sizeof counters->sum,
                  "struct tally must fit in the worker counters");
    memcpy(counters->sum, &referee.counters, sizeof referee.counters);
    return 0;
}

int main(int argc, char **argv)
{
    tracer_init(argv);
    if (argc < 4) {
        fprintf(stderr, "usage: interleave SEED ROUNDS POINTS [random ROUND | PAIR CALLS STEPS]\n");
        return 2;
    }
    seed_given = strtoull(argv[1], nullptr, 10);
    word_count = argc;
    words = argv;
    struct counters total;
    struct tally sum;
    const int rc = workers_run(work, &total);
    workers_report_short_run(total.sum[0], 1000, "runs");
    memcpy(&sum, total.sum, sizeof sum);
    printf("interleave: seed %llu, %llu runs, %llu turns, %llu steps, %llu kills, %llu takeovers, "
           "%llu gaps, %llu write-backs, %llu puts unfinished, %s\n",
           (unsigned long long)seed_given, (unsigned long long)sum.runs,
           (unsigned long long)sum.turns, (unsigned long long)sum.steps,
           (unsigned long long)sum.kills, (unsigned long long)sum.takeovers,
           (unsigned long long)sum.gaps, (unsigned long long)sum.flushes,
           (unsigned long long)sum.unfinished, rc == 0 ? "0 violations" : "FAILED");
    return rc;
}
