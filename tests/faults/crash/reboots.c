/* reboots.c - Keep using one queue through many power cuts, kills and disk failures.
 *
 * usage: reboots FIRST_SEED RUNS [verbose]
 *
 * power.c examines many outcomes of one power cut. This program instead examines sequences of
 * faults, in which one fault leaves a state that only a later fault turns into a loss. Three
 * simulated processes run random operations on the I/O table of shadow.h. Any of them can be
 * suspended or killed at any crash point, including those of a recovery. After a power cut, the run
 * continues on one crash state. Each run uses a random subset of the features and faults in `enum
 * feature`. reboots_workload.c has the operations and lists the guarantees that are checked.
 */
#include <ftw.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include "log/flush.h"
#include "log/segment.h"
#include "producer/claim.h"

#include "reboots.h"

static uint64_t first_seed, seeds;
static char base[200];
bool verbose;
struct counters *counted;

static uint64_t features;
static uint64_t set_back_ns; /* the sum of all clock resets */
uint64_t seed, latest_ns;
unsigned boot, process;
struct shadow world;
bool may_be_poisoned;

void fail(const char *what, uint64_t a, uint64_t b)
{
    fprintf(stderr, "FAILED seed %llu boot %u features %llx: %s (%llu, %llu)\n",
            (unsigned long long)seed, boot, (unsigned long long)features, what,
            (unsigned long long)a, (unsigned long long)b);
    exit(1);
}

uint32_t below(uint32_t limit)
{
    return (uint32_t)(shadow_random(&world) % limit);
}

uint64_t elapsed_ns(void)
{
    return world.clock_ns + set_back_ns;
}

bool has(enum feature feature)
{
    return (features & 1u << feature) != 0;
}

bool chance(enum feature feature, uint32_t n)
{
    return has(feature) && below(n) == 0;
}

/* ---- Processes */

/* Each operation runs in its own thread, so that it can be suspended or abandoned at any crash
 * point. Only one thread runs at a time, which keeps the run reproducible. */
static struct task {
    void (*operation)(void); /* NULL if the process is idle */
    pthread_t thread;
    sem_t turn;
    jmp_buf abandon;
    uint64_t calls_left; /* crash points before the process can be killed */
    unsigned suspended; /* turns that the process still has to skip */
    bool killed;
} tasks[PROCESSES];
static sem_t scheduler_turn;
static uint64_t calls_until_cut;
/* Kills come before calls of this kind. A kill before a sync is the most revealing, because it
 * leaves a change that looks complete but is not durable. */
static enum shadow_call kill_before;

static void on_call(enum shadow_call call)
{
    struct task *task = &tasks[process];
    if (call != SLEEP) {
        calls_until_cut--;
        task->calls_left -= task->calls_left != 0;
        task->killed = task->calls_left == 0 && call == kill_before;
        if (calls_until_cut != 0 && !task->killed && !chance(PREEMPTION, 6))
            return;
        task->suspended = below(1 + below(8));
        TRACE("  stopped\n");
    }
    sem_post(&scheduler_turn);
    sem_wait(&task->turn);
    if (task->killed)
        longjmp(task->abandon, 1);
}

/* These steps make no system call, so the linker redirects them here (see Makefile). */
typeof(mpq_claim_write) __real_mpq_claim_write, __wrap_mpq_claim_write;
typeof(mpq_redirty) __real_mpq_redirty, __wrap_mpq_redirty;

void __wrap_mpq_claim_write(struct mpq_queue *queue, const struct mpq_item_in *batch,
                            uint32_t count, const struct mpq_claim *claim)
{
    TRACE("    claimed\n");
    on_call(CHANGE);
    __real_mpq_claim_write(queue, batch, count, claim);
    TRACE("    written\n");
    on_call(CHANGE);
}

void __wrap_mpq_redirty(struct mpq_segment *segment, uint64_t from, uint64_t to)
{
    __real_mpq_redirty(segment, from, to);
    shadow_redirty(&world, segment->base, from, to);
}

static void *run_task(void *argument)
{
    struct task *task = argument;
    sem_wait(&task->turn);
    operation_begin();
    if (setjmp(task->abandon) == 0)
        task->operation();
    task->operation = nullptr;
    sem_post(&scheduler_turn);
    return nullptr;
}

/* Lets a process run until its operation ends or stops in on_call(). */
static void switch_to(unsigned actor)
{
    process = actor;
    world.process = 1 + actor;
    if (tasks[actor].operation == nullptr)
        return;
    sem_post(&tasks[actor].turn);
    sem_wait(&scheduler_turn);
    if (tasks[actor].operation == nullptr)
        pthread_join(tasks[actor].thread, nullptr);
}

static void kill_process(unsigned victim)
{
    tasks[victim].killed = true;
    switch_to(victim);
    shadow_kill(&world);
    forget_handles();
}

static void resume(unsigned actor)
{
    if (actor != process)
        TRACE("process %u resumes\n", actor);
    switch_to(actor);
    if (calls_until_cut == 0)
        longjmp(world.crash, 1);
    if (!tasks[actor].killed && (tasks[actor].operation != nullptr || !chance(KILLS, 30)))
        return;
    const bool all = below(2) == 0;
    TRACE(all ? "  all are killed\n" : "  killed\n");
    counted->sum[KILLED]++;
    for (unsigned victim = 0; victim < PROCESSES; victim++)
        if (all || victim == actor)
            kill_process(victim);
    if (below(4) == 0)
        calls_until_cut = 1 + below(30);
}

static void finish_operations(void)
{
    for (bool busy = true; busy;) {
        busy = false;
        for (unsigned actor = 0; actor < PROCESSES; actor++)
            if (tasks[actor].operation != nullptr) {
                busy = true;
                resume(actor);
            }
    }
}

/* Gives a process a turn. It continues its unfinished operation, or else starts the given one. An
 * operation that runs `alone` overlaps with no other. */
#define PERFORM(actor, operation) perform(actor, operation, #operation, !has(PREEMPTION))
#define PERFORM_ALONE(actor, operation) perform(actor, operation, #operation, true)
static void perform(unsigned actor, void (*operation)(void), const char *name, bool alone)
{
    struct task *task = &tasks[actor];
    if (alone)
        finish_operations();
    if (task->operation == nullptr) {
        TRACE("process %u: %s\n", actor, name);
        process = actor;
        *task = (struct task){.operation = operation, .calls_left = UINT64_MAX};
        if (chance(KILLS, kill_before == DIRECTORY_SYNC ? 2 : 4))
            task->calls_left = 1 + below(1 + below(!is_open() ? 40 : 12));
        if (sem_init(&task->turn, 0, 0) != 0 ||
            pthread_create(&task->thread, nullptr, run_task, task) != 0)
            fail("cannot start a thread", 0, 0);
    }
    if (task->suspended != 0)
        task->suspended--;
    else
        resume(actor);
    if (alone)
        finish_operations();
}

/* ---- Runs */

static void restart_all(void)
{
    for (unsigned actor = 0; actor < PROCESSES; actor++)
        PERFORM_ALONE(actor, close_queue);
    world.fail_sync = 0;
    if (!may_be_poisoned)
        delete_files();
    may_be_poisoned = false;
    if (was_created() && chance(REPAIRS, 2))
        PERFORM_ALONE(1, repair);
}

static void play(void)
{
    const bool has_consumer = below(4) != 0;
    for (uint32_t left = 1 + below(1 + below(has(PREEMPTION) ? 400 : 120)); left != 0; left--) {
        const uint32_t choice = below(100), actor = below(PROCESSES);
        if (chance(FULL_DISK, world.full ? 6 : 30)) {
            finish_operations();
            world.full = !world.full;
        }
        if (chance(SYSTEM_ERRORS, 10)) {
            finish_operations();
            errors_toggle();
        }
        if (chance(FAILED_FLUSHES, 30)) {
            world.fail_sync = 1 + below(6);
            may_be_poisoned = true;
            settle_acks(UNCERTAIN); /* Recovery from a failed flush starts from the cursor. */
        }
        if (chance(DELAYS, 40))
            world.clock_ns += HOUR_NS;
        if (choice < 3 || (may_be_poisoned && below(5) == 0))
            restart_all();
        else if (choice < 7)
            PERFORM(actor, close_queue);
        else if (choice < 11)
            PERFORM(actor, flush);
        else if (chance(OPTION_CHANGES, 25))
            PERFORM_ALONE(actor, change_options);
        else if (chance(DEAD_LETTERS, 40))
            PERFORM(actor, redrive);
        else if (choice < 65 || !has_consumer)
            PERFORM(actor, put);
        else if (choice < 70)
            PERFORM(CONSUMER, checkpoint);
        else if (!world.full && !may_be_poisoned && !errors_active() && chance(AUDITS, 20))
            PERFORM_ALONE(CONSUMER, audit);
        else
            PERFORM(CONSUMER, consume);
    }
}

static void make_directory(char path[256])
{
    snprintf(path, 256, "%s/boot-%u", base, boot);
    if (mkdir(path, 0700) != 0)
        fail(path, 0, 0);
}

/* Cuts the power and continues on a crash state. */
static void reboot_machine(void)
{
    static const unsigned percents[] = {0, 0, 10, 50, 90, 100};
    const unsigned percent = percents[below(6)], unit = below(3) == 0 ? 512 : 4096;
    const uint64_t clock_ns = world.clock_ns, random = shadow_random(&world);
    char path[256];
    boot++;
    TRACE("power cut that keeps %u%% of the unsynced blocks of %u bytes; boot %u\n", percent, unit,
          boot);
    make_directory(path);
    for (unsigned victim = 0; victim < PROCESSES; victim++)
        kill_process(victim);
    (void)shadow_crash(&world, path, percent, unit);
    corrupt_files(path);
    shadow_end(&world);
    shadow_start(&world, path, random);
    latest_ns = mpq_max64(latest_ns, clock_ns);
    if (!chance(CLOCK_RESETS, 2))
        world.clock_ns += clock_ns;
    else
        set_back_ns += clock_ns;
    settle_puts(UNCERTAIN);
    settle_acks(UNCERTAIN);
    may_be_poisoned = false;
    counted->sum[POWER_CUTS]++;
}

static void run(void)
{
    char path[256];
    make_directory(path);
    shadow_start(&world, path, seed);
    features = below(1u << FEATURES) | below(2) << KILLS;
    /* Corruption weakens the checks, so each kind is limited to a quarter of the runs. */
    features &= below(1u << FEATURES) | ((1u << BIT_FLIPS) - 1);
    workload_begin();
    sem_init(&scheduler_turn, 0, 0);
    for (;; reboot_machine()) {
        world.crash_at = calls_until_cut = UINT64_MAX;
        world.on_call = on_call;
        world.writeback = has(WRITEBACK);
        shadow_adopt(&world);
        errors_install();
        if (boot == 1 + seed % 12)
            break;
        calls_until_cut = 1 + below(1 + below(800));
        kill_before = (enum shadow_call)below(SLEEP);
        if (chance(SYSTEM_ERRORS, 2))
            errors_toggle();
        if (setjmp(world.crash) == 0)
            play();
    }
    features &= ~(1u << KILLS);
    PERFORM_ALONE(CONSUMER, audit);
}

static int remove_entry(const char *path, [[maybe_unused]] const struct stat *status,
                        [[maybe_unused]] int type, [[maybe_unused]] struct FTW *walk)
{
    return remove(path);
}

static int work(unsigned worker, struct counters *counters)
{
    const char *root = getenv("MPQ_CRASH_DIR");
    snprintf(base, sizeof base, "%s/mpq-reboots-%d", root != nullptr ? root : "/dev/shm", getpid());
    counted =
        mmap(nullptr, sizeof *counted, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    for (seed = first_seed + worker; seed < first_seed + seeds; seed += WORKERS) {
        workers_replay("reboots %llu 1 v", (unsigned long long)seed);
        if (counted == MAP_FAILED || mkdir(base, 0700) != 0)
            return 2;
        int status = 0;
        const pid_t child = fork();
        if (child == 0) {
            prctl(PR_SET_PDEATHSIG, SIGKILL);
            alarm(120);
            run();
            _exit(0);
        }
        if (waitpid(child, &status, 0) != child || status != 0) {
            fprintf(stderr, "seed %llu ended with wait status %x; its files are in %s\n",
                    (unsigned long long)seed, (unsigned)status, base);
            return 1;
        }
        (void)nftw(base, remove_entry, 8, FTW_DEPTH | FTW_PHYS);
    }
    *counters = *counted;
    return 0;
}

int main(int argc, char **argv)
{
    if (argc < 3) {
        fprintf(stderr, "usage: reboots FIRST_SEED RUNS [v]\n");
        return 2;
    }
    first_seed = strtoull(argv[1], nullptr, 10);
    seeds = strtoull(argv[2], nullptr, 10);
    verbose = argc > 3;
    struct counters total;
    const int rc = workers_run(work, &total);
    printf("reboots: seeds %llu..%llu, %llu power cuts, %llu kills, %llu failed calls, %llu "
           "deliveries, %llu audits, %s\n",
           (unsigned long long)first_seed, (unsigned long long)(first_seed + seeds - 1),
           (unsigned long long)total.sum[POWER_CUTS], (unsigned long long)total.sum[KILLED],
           (unsigned long long)total.sum[FAILED_CALLS], (unsigned long long)total.sum[DELIVERIES],
           (unsigned long long)total.sum[AUDITED], rc == 0 ? "0 violations" : "FAILED");
    return rc;
}
