/* io_errors.c - Fail the Nth I/O call of each kind, for N = 1, 2, ... until no call fails.
 *
 * usage: io_errors [group | all | sample | quick | KIND] [on]
 *        io_errors POLICY KIND ERRNO N once|always SCRIPT
 *
 * `all` tests every durability policy instead of only `group`. `sample` fails only every fifth call
 * of a kind after the first 40. `quick` fails the same calls, but takes the errno values in turn
 * instead of trying them all. KIND selects one kind of call, and `on` continues after a violation.
 * The second form replays one run.
 *
 * Script 0 covers the life cycle of a queue, and script 1 dead-letters and redrives items. Script 2
 * holds items, and detaches, compacts and frees their segments. Each script runs in memory under
 * AddressSanitizer. The Nth call fails once or from then on, and the fault is removed before the
 * final checks.
 *
 * - The operation returns a documented error or recovers internally. A failed writeback of
 *   published data is always reported.
 * - A failed put leaves no item, unless its flush failed, in which case the outcome is unknown.
 * - After a single fault, a retry succeeds unless the queue is poisoned.
 * - A poisoned queue stays readable, and stays poisoned until it is opened with no other member.
 * - Under `group` and `sync`, an item whose flush failed is not delivered while it is poisoned.
 * - Accepted items are delivered in order, and only copied items may repeat. Durable acks persist.
 * - Nothing is counted as lost or quarantined.
 * - A failed open leaks nothing. It changes no files unless it creates or rebuilds the queue.
 */
#include <errno.h>
#include <setjmp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#include "log/flush.h"

#include "io_errors.h"
#include "order.h"
#include "workers.h"

static struct run *current;
static bool keep_going;
static jmp_buf next_one;
static uint64_t violations;

void failed(const char *what, const char *detail, uint64_t a, uint64_t b)
{
    fprintf(stderr, "FAILED at %s: %s%s%s (%llu, %llu)\n",
            current != nullptr ? current->step : "the end", what, detail[0] != '\0' ? ": " : "",
            detail, (unsigned long long)a, (unsigned long long)b);
    workers_print_replay();
    violations++;
    if (keep_going && current != nullptr)
        longjmp(next_one, 1);
    exit(1);
}

static void on_fatal(const char *what)
{
    failed("the core made an invalid I/O call", what, 0, 0);
}

/* ---- Classes of errors */

static bool documented(const struct faulty *f, mpq_status status)
{
    switch (status) {
    case MPQ_SYSTEM:
    case MPQ_NO_SPACE:
    case MPQ_MEMORY:
    case MPQ_FLUSH_FAILED:
    case MPQ_POISONED: return true;
    case MPQ_FILESYSTEM: return f->kind == KIND_lock || f->kind == KIND_locked;
    default: return false;
    }
}

bool is_poisoned(const struct mpq_queue *queue)
{
    return queue != nullptr && queue->control != nullptr &&
           mpq_load(queue->control->poison_errno) != 0;
}

/* Returns whether the poison is recorded in the meta file `name` or in shared memory. */
static bool is_latched(const struct run *run, const char *name)
{
    struct memory *world = &run->f->world;
    const struct memory_file *meta = memory_find(world, name);
    for (uint64_t i = 0; meta != nullptr && (i + 1) * MPQ_PAGE <= meta->bytes; i++) {
        const struct mpq_meta_slot *slot = (const void *)(meta->data + i * MPQ_PAGE);
        if (slot->poison_errno != 0)
            return true;
    }
    return is_poisoned(run->a);
}

/* A failed write of `meta` can be recorded only in the control file. */
static bool dead_control_is_poisoned(const struct run *run)
{
    const struct memory_file *file = memory_find(&run->f->world, "dead/control");
    return file != nullptr &&
           mpq_load(((const struct mpq_control *)(const void *)file->data)->poison_errno) != 0;
}

bool write_back(enum kind kind)
{
    return kind == KIND_msync || kind == KIND_datasync;
}

struct step {
    const char *name;
    step_call *call;
};

static const struct step life[] = {
    {"create", open_a},
    {"put", put_a},
    {"put", put_a},
    {"batch", put_batch},
    {"put large", put_large},
    {"put large", put_large},
    {"put after a death", put_after_death},
    {"consumer", consume},
    {"reserve", reserve},
    {"requeue", requeue},
    {"retry", retry},
    {"ack", ack_some},
    {"sync", sync_acks},
    {"join", open_b},
    {"put joined", put_b},
    {"put large", put_large},
    {"put large", put_large},
    {"put large", put_large},
    {"put large", put_large},
    {"put large", put_large},
    {"flush", flush},
    {"close joined", close_b},
    {"reserve", reserve},
    {"reserve", reserve},
    {"ack", ack_rest},
    {"checkpoint", checkpoint},
    {"set", set_option},
    {"seal", seal},
    {"unseal", unseal},
    {"key", add_key},
    {"batch", put_batch},
    {"put large", put_large},
    {"put large", put_large},
    {"put large", put_large},
    {"put large", put_large},
    {"put large", put_large},
    {"put large", put_large},
    {"flush", flush},
    {"close consumer", close_consumer},
    {"close", close_a},
    {"reopen", open_a},
    {"put", put_a},
    {"consumer", consume},
    {"reserve", reserve},
    {"ack", ack_some},
    {"close consumer", close_consumer},
    {"close", close_a},
    {"reboot", reboot},
    {"rebuild", open_a},
    {"put", put_a},
    {"consumer", consume},
    {"reserve", reserve},
    {"ack", ack_some},
    {"close consumer", close_consumer},
    {"close", close_a},
    {"reboot", reboot},
    {"rebuild", open_a},
    {"put", put_a},
    {"close", close_a},
    {"dry-run repair", repair_dry},
    {"repair", repair},
    {"reopen", open_a},
    {"put", put_a},
    {"close", close_a},
    {nullptr, nullptr},
};

static const struct step dead_letters[] = {
    {"create", open_a},           {"batch", put_batch},
    {"put large", put_large},     {"consumer", consume},
    {"reserve", reserve},         {"dead-letter", dead_letter},
    {"dead-letter", dead_letter}, {"redrive", redrive_all},
    {"dead-letter", dead_letter}, {"close consumer", close_consumer},
    {"close", close_a},           {"reboot", reboot},
    {"rebuild", open_a},          {"redrive", redrive_all},
    {"close", close_a},           {nullptr, nullptr},
};

static const struct step held[] = {
    {"create", open_a},
    {"consumer", consume},
    {"put", put_a},
    {"keep", keep_one},
    {"fill the window", put_window},
    {"hold", ack_ready},
    {"put delayed", put_delayed},
    {"put a segment", put_segment},
    {"put a segment", put_segment},
    {"retry later", delay_one},
    {"put delayed", put_delayed},
    {"put a segment", put_segment},
    {"put a segment", put_segment},
    {"put delayed", put_delayed},
    {"put a segment", put_segment},
    {"put a segment", put_segment},
    {"read ahead", ack_ready},
    {"detach", checkpoint},
    {"put a segment", put_segment},
    {"put a segment", put_segment},
    {"compact", compact},
    {"free in the middle", checkpoint},
    {"close consumer", close_consumer},
    {"close", close_a},
    {"reopen", open_a},
    {"load", consume},
    {"keep", keep_one},
    {"resolve", ack_rest},
    {"close consumer", close_consumer},
    {"close", close_a},
    {"reboot", reboot},
    {"rebuild", open_a},
    {"close", close_a},
    {"repair", repair},
    {nullptr, nullptr},
};

static const struct step *const scripts[] = {life, dead_letters, held};
#define SCRIPTS (sizeof scripts / sizeof *scripts)

/* ---- Failed opens */

struct image {
    uint64_t files, leaks;
};

/* Hashes the persistent files, which excludes the control file and temporary files. */
static struct image image_of(const struct run *run)
{
    const struct memory *world = &run->f->world;
    struct image image = {0, memory_leaks(world)};
    for (int i = 0; i < MEMORY_FILES; i++) {
        const struct memory_file *file = &world->files[i];
        if (file->used && file->links != 0 &&
            (strcmp(file->name, "meta") == 0 || strcmp(file->name, "cursor") == 0 ||
             strncmp(file->name, "segment-", 8) == 0))
            image.files +=
                mpq_xxh64(file->data, file->bytes, mpq_xxh64(file->name, strlen(file->name), 0));
    }
    return image;
}

static bool is_opening(const struct step *step)
{
    return step->call == open_a || step->call == open_b;
}

static void check_failed_opening(const struct run *run, const struct step *step,
                                 const struct image *before)
{
    const struct image after = image_of(run);
    if (after.leaks != before->leaks)
        failed("a failed open leaked resources", "", after.leaks, before->leaks);
    /* Creating or rebuilding a queue may write files before it fails. */
    if (strcmp(step->name, "reopen") == 0 && after.files != before->files)
        failed("a failed open changed files", "", 0, 0);
}

/* ---- Checks after the fault is removed */

static void drain(struct run *run)
{
    bool seen[ITEMS] = {false};
    struct mpq_error error;
    uint64_t last = 0;
    for (int idle = 0;;) {
        struct mpq_item item;
        uint32_t id;
        mpq_status status = mpq_reserve_try(run->consumer, &item, &error);
        if (status == MPQ_EMPTY || status == MPQ_AGAIN) {
            if (mpq_depth(run->a) == 0)
                break;
            if (idle++ == 40)
                failed("the remaining items are never delivered", "", mpq_depth(run->a), last);
            status = mpq_reserve_wait(run->consumer, &no_timeout, &error);
            if (status == MPQ_OK)
                continue;
        }
        if (status != MPQ_OK)
            failed("draining the queue", error.message, status, last);
        check_item(run, &item);
        memcpy(&id, item.body, 4);
        if ((seen[id] && !run->moved[id]) || !is_in_order(&item, &last))
            failed("an item was delivered out of order or twice", "", id, item.seq);
        if (run->ack[id] == KEPT)
            failed("an ack was undone", "", id, item.seq);
        seen[id] = true;
        mpq_segment_release(item.segment);
        if (mpq_ack(run->consumer, item.seq, item.token, &error) != MPQ_OK)
            failed("ack", error.message, 0, 0);
    }
    for (uint32_t id = 0; id < run->next; id++)
        if (run->put[id] == KEPT && run->ack[id] == ABSENT && !seen[id])
            failed("an item was lost", "", id, 0);
    struct mpq_stats stats;
    mpq_stats_get(run->a, &stats);
    if (stats.depth != 0 || stats.lost_items != 0 || stats.torn_items != 0 ||
        stats.corrupt_saved != 0)
        failed("items remain after the drain, or were counted as lost, torn or quarantined", "",
               stats.lost_items, stats.corrupt_saved);
}

static void must(mpq_status status, const struct mpq_error *error, const char *what)
{
    if (status != MPQ_OK)
        failed(what, error->message, status, 0);
}

/* While a handle stays open, new handles must also see the poison, and reads must still work. */
static void check_poisoned(struct run *run)
{
    struct mpq_error error;
    struct mpq_queue *newcomer = nullptr;
    struct mpq_item_in in = {.body = "poisoned", .length = 8};
    uint64_t seq, ticket;
    must(attach(run, &newcomer, &error), &error, "opening a poisoned queue that has a live member");
    mpq_status status = mpq_put(newcomer, &in, &no_timeout, &seq, &ticket, &error);
    if (status != MPQ_POISONED)
        failed("a put did not report the poison", mpq_status_name(status), status, 0);
    if (mpq_flush(newcomer, &no_timeout, &error) != MPQ_POISONED)
        failed("a flush did not report the poison", "", 0, 0);
    must(close_handle(&newcomer, &error), &error, "close");
    if (run->consumer == nullptr)
        return;
    status = mpq_consumer_sync(run->consumer, &error);
    if (status != MPQ_POISONED && status != MPQ_OK)
        failed("a sync of a poisoned queue", error.message, status, 0);
    struct mpq_item item;
    while ((status = mpq_reserve_try(run->consumer, &item, &error)) == MPQ_OK) {
        uint32_t id;
        check_item(run, &item);
        memcpy(&id, item.body, 4);
        mpq_segment_release(item.segment);
        if (run->put[id] == UNKNOWN && mpq_visible_is_durable(run->a))
            failed("an item whose flush failed is visible", "", id, item.seq);
    }
    if (status != MPQ_EMPTY && status != MPQ_SEALED && status != MPQ_AGAIN)
        failed("reading a poisoned queue", error.message, status, 0);
}

static void check_recovery(struct run *run)
{
    struct mpq_error error;
    run->f->at = 0;
    run->step = "afterwards";
    run->f->world.clock_ns += 2 * DELAY_NS;
    if (is_poisoned(run->a))
        check_poisoned(run);
    (void)close_consumer(run, &error);
    (void)close_b(run, &error);
    (void)close_a(run, &error);
    if (memory_leaks(&run->f->world) != 0)
        failed("resources leaked", "", memory_leaks(&run->f->world), 0);
    if (run->n % 2 == 0) {
        (void)reboot(run, &error);
        for (uint32_t i = 0; i < run->next; i++) /* Under `none`, a reboot may undo acks. */
            if (run->policy == MPQ_DURABILITY_NONE && run->ack[i] == KEPT)
                run->ack[i] = UNKNOWN;
    }
    must(attach(run, &run->a, &error), &error, "opening again");
    if (is_poisoned(run->a))
        failed("an open with no other member did not clear the poison", "", 0, 0);
    must(mpq_seal(run->a, true, &no_timeout, &error), &error, "unsealing");
    must(put(run, run->a, 1, false, &error), &error, "the next put");
    must(redrive_all(run, &error), &error, "redriving dead letters");
    must(consume(run, &error), &error, "the next consumer");
    drain(run);
    must(close_consumer(run, &error), &error, "closing the consumer");
    must(close_a(run, &error), &error, "closing");
    if (memory_leaks(&run->f->world) != 0)
        failed("resources leaked after the final close", "", memory_leaks(&run->f->world), 0);
    if (run->f->world.directories[MEMORY_QUARANTINE] ||
        run->f->world.directories[MEMORY_DEAD_QUARANTINE])
        failed("intact data was quarantined", "", 0, 0);
}

static void perform(struct run *run, const struct step *step)
{
    struct mpq_error error;
    run->step = step->name;
    for (int attempt = 0;; attempt++) {
        const struct image before = is_opening(step) ? image_of(run) : (struct image){0, 0};
        const uint64_t fired = run->f->fired;
        mpq_status status = step->call(run, &error);
        if (status == MPQ_OK)
            return;
        if (run->f->fired == 0)
            failed("a call failed before any fault was injected", error.message, status, 0);
        if (!documented(run->f, status))
            failed("a call returned an undocumented error", error.message, status, 0);
        if (status != MPQ_MEMORY && error.os_errno != run->f->error)
            failed("the reported errno is not the injected one", error.message, status,
                   (uint64_t)error.os_errno);
        if (status == MPQ_FLUSH_FAILED && write_back(run->f->kind) && !is_latched(run, "meta") &&
            !is_latched(run, "dead/meta") && !dead_control_is_poisoned(run))
            failed("a failed writeback did not poison the queue", error.message, 0, 0);
        if (is_opening(step))
            check_failed_opening(run, step, &before);
        const bool gone =
            step->call == close_a || step->call == close_b || step->call == close_consumer;
        if (is_poisoned(run->a) || status == MPQ_FLUSH_FAILED || run->f->always || gone) {
            run->over = true;
            return;
        }
        if (attempt > 0 && run->f->fired == fired)
            failed("the retry failed after a single fault", error.message, status, 0);
    }
}

/* Runs one script and returns whether the fault was triggered. */
static bool run_case(unsigned script, uint32_t policy, enum kind kind, int error, uint64_t n,
                     bool always)
{
    struct faulty *f = calloc(1, sizeof *f);
    struct run *run = calloc(1, sizeof *run);
    if (f == nullptr || run == nullptr)
        exit(2);
    faulty_start(f);
    f->kind = kind;
    f->error = error;
    f->always = always;
    f->at = n;
    run->f = f;
    run->policy = policy;
    run->n = n;
    current = run;
    workers_replay("io_errors %u %s %d %llu %s %u", policy, faulty_names[kind], error,
                   (unsigned long long)n, always ? "always" : "once", script);
    alarm(120);
    if (setjmp(next_one) != 0)
        return true;
    for (const struct step *step = scripts[script]; step->name != nullptr && !run->over; step++)
        perform(run, step);
    const bool triggered = f->fired != 0;
    check_recovery(run);
    memory_end(&f->world);
    free(f);
    free(run);
    current = nullptr;
    return triggered;
}

static bool all, sample, quick;
static const char *only; /* the kind of call to test; NULL = all */

/* Returns the N that comes `count` places after `n` in the sequence of calls to fail. */
static uint64_t advance(uint64_t n, int count)
{
    while (count-- > 0)
        n += sample && n >= 40 ? 5 : 1;
    return n;
}

static int errno_count(int kind)
{
    int count = 0;
    while (faulty_errnos[kind][count] != 0)
        count++;
    return count;
}

static uint64_t all_of(unsigned script, uint32_t policy, unsigned worker, uint64_t *most)
{
    uint64_t runs = 0;
    unsigned job = 0;
    for (int kind = 0; kind < KIND_COUNT; kind++)
        for (int i = 0; faulty_errnos[kind][i] != 0; i++)
            for (int always = 0; always < 2; always++) {
                if ((only != nullptr && strcmp(only, faulty_names[kind]) != 0) ||
                    job++ % WORKERS != worker)
                    continue;
                /* The core retries on EINTR, so a permanent EINTR would loop forever. */
                if (always && faulty_errnos[kind][i] == EINTR &&
                    (kind == KIND_pread || kind == KIND_pwrite))
                    continue;
                /* A permanent fault gets the next errno value, so most calls get two values. */
                const int turns = quick ? errno_count(kind) : 1;
                uint64_t n = advance(1, (i + always) % turns);
                for (; run_case(script, policy, (enum kind)kind, faulty_errnos[kind][i], n, always);
                     n = advance(n, turns))
                    runs++;
                runs++;
                *most = mpq_max64(*most, n);
                if (n == 1 && scripts[script] == life)
                    failed("the script made no call of this kind", faulty_names[kind], 0, 0);
            }
    return runs;
}

static int replay(char **argv)
{
    int kind = 0;
    while (kind < KIND_COUNT && strcmp(faulty_names[kind], argv[2]) != 0)
        kind++;
    const unsigned script = (unsigned)atoi(argv[6]);
    if (kind == KIND_COUNT || script >= SCRIPTS)
        return 2;
    bool triggered = run_case(script, (uint32_t)atoi(argv[1]), (enum kind)kind, atoi(argv[3]),
                              strtoull(argv[4], nullptr, 10), strcmp(argv[5], "always") == 0);
    printf("io_errors: the fault was %s, 0 violations\n",
           triggered ? "triggered" : "not triggered");
    return 0;
}

static int work(unsigned worker, struct counters *counters)
{
    for (uint32_t policy = 0; policy < 4; policy++)
        if (all || policy == MPQ_DURABILITY_GROUP)
            for (unsigned script = 0; script < SCRIPTS; script++)
                counters->sum[0] += all_of(script, policy, worker, &counters->most);
    return violations == 0 ? 0 : 1;
}

int main(int argc, char **argv)
{
    memory_on_fatal = on_fatal;
    if (argc > 6)
        return replay(argv);
    keep_going = argc > 2;
    all = argc > 1 && strcmp(argv[1], "all") == 0;
    quick = argc > 1 && strcmp(argv[1], "quick") == 0;
    sample = quick || (argc > 1 && strcmp(argv[1], "sample") == 0);
    only = argc > 1 && !all && !sample && strcmp(argv[1], "group") != 0 ? argv[1] : nullptr;
    struct counters total;
    const int rc = workers_run(work, &total);
    workers_report_short_run(total.sum[0], 3000, "runs");
    printf("io_errors: %llu runs, up to %llu calls of a kind, %s\n",
           (unsigned long long)total.sum[0], (unsigned long long)total.most,
           rc == 0 ? "0 violations" : "FAILED");
    return rc;
}
