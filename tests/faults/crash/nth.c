/* nth.c - the N-th call of each kind fails: for N = 1, 2, ... until a run meets no failure.
 *
 * usage: nth [group | all | KIND] [on]    all policies, or group, or one kind under group;
 *                                         on: goes on after a violation
 *        nth POLICY KIND ERRNO N once|always SCRIPT
 *
 * One script (create, put, batch, roll, flush, consume, ack, checkpoint with reclaim, a second
 * handle, set, seal, key, close, reopen, reopen under another boot id) runs over an I/O table in
 * memory whose N-th call of one kind fails with one errno, once or from then on. Then the fault is
 * lifted. A second script makes dead letters and brings them back.
 *
 *   - The call that met it returns an error of a documented class or hides it (a retry, work done
 *     ahead of need); a failed write-back of something published is never hidden.
 *   - A failed put is absent, or, where its flush failed, of unknown outcome; after a single fault
 *     the same call works, unless the queue is poisoned.
 *   - Poison holds for a handle that is opened later while another one lives; reading goes on; the
 *     next opener that is alone clears it. What is not known to be durable is not handed out.
 *   - Whatever had been accepted is delivered, in order, once; acks hold; nothing counts as lost
 *     and nothing is put aside as corrupt, because nothing was damaged.
 *   - A failed opening leaves the files as they were and nothing open or allocated; so does a
 * failed repair, except for conclusions that the next one draws again.
 *
 * `all` runs every policy. Built with the address sanitizer. */
#include <errno.h>
#include <setjmp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#include "log/flush.h"

#include "nth.h"
#include "workers.h"

static struct run *current;
static bool survey;
static jmp_buf next_one;
static uint64_t violations;

void failed(const char *what, const char *detail, uint64_t a, uint64_t b)
{
    fprintf(stderr, "FAILED at %s: %s%s%s (%llu, %llu)\n",
            current != NULL ? current->step : "the end", what, detail[0] != '\0' ? ": " : "",
            detail, (unsigned long long)a, (unsigned long long)b);
    workers_tell();
    violations++;
    if (survey && current != NULL)
        longjmp(next_one, 1);
    exit(1);
}

static void on_complaint(const char *what)
{
    failed("the core misuses its table", what, 0, 0);
}

/* ---- classes of errors */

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
    return queue != NULL && queue->control != NULL && mpq_load(queue->control->poison_errno) != 0;
}

/* ... or says so to the next opener. */
static bool is_latched(const struct run *run, const char *name)
{
    struct memory *world = &run->f->world;
    const struct memory_file *meta = memory_find(world, name);
    for (uint64_t i = 0; meta != NULL && (i + 1) * MPQ_PAGE <= meta->bytes; i++) {
        const struct mpq_meta_slot *slot = (const void *)(meta->data + i * MPQ_PAGE);
        if (slot->poison_errno != 0)
            return true;
    }
    return is_poisoned(run->a);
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
    {"leave", leave_role},
    {"close", close_a},
    {"reopen", open_a},
    {"put", put_a},
    {"consumer", consume},
    {"reserve", reserve},
    {"ack", ack_some},
    {"leave", leave_role},
    {"close", close_a},
    {"reboot", reboot},
    {"rebuild", open_a},
    {"put", put_a},
    {"consumer", consume},
    {"reserve", reserve},
    {"ack", ack_some},
    {"leave", leave_role},
    {"close", close_a},
    {"reboot", reboot},
    {"rebuild", open_a},
    {"put", put_a},
    {"close", close_a},
    {"look", repair_dry},
    {"repair", repair},
    {"reopen", open_a},
    {"put", put_a},
    {"close", close_a},
    {NULL, NULL},
};

static const struct step letters[] = {
    {"create", open_a},    {"batch", put_batch},       {"put large", put_large},
    {"consumer", consume}, {"reserve", reserve},       {"bury", bury},
    {"bury", bury},        {"bring back", bring_back}, {"bury", bury},
    {"leave", leave_role}, {"close", close_a},         {"reboot", reboot},
    {"rebuild", open_a},   {"bring back", bring_back}, {"close", close_a},
    {NULL, NULL},
};

static const struct step *const scripts[] = {life, letters};
#define SCRIPTS (sizeof scripts / sizeof *scripts)

/* ---- openings that fail */

struct image {
    uint64_t files, leaks;
};

/* All but control, which is volatile, and what lies in preparation. */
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
        failed("a failed opening leaves something open", "", after.leaks, before->leaks);
    /* Rebuilding writes what it concluded, and making a queue makes it. */
    if (strcmp(step->name, "reopen") == 0 && after.files != before->files)
        failed("a failed opening changed files", "", 0, 0);
}

/* ---- afterwards */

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
                failed("items are left that nobody gets", "", mpq_depth(run->a), last);
            status = mpq_reserve_wait(run->consumer, &patient, &error);
            if (status == MPQ_OK)
                continue;
        }
        if (status != MPQ_OK)
            failed("the drain", error.message, status, last);
        check_item(run, &item);
        memcpy(&id, item.body, 4);
        if ((seen[id] && !run->moved[id]) || item.seq <= last)
            failed("out of order or twice", "", id, item.seq);
        if (run->ack[id] == KEPT)
            failed("an ack was undone", "", id, item.seq);
        seen[id] = true;
        last = item.seq;
        mpq_segment_release(item.segment);
        if (mpq_ack(run->consumer, item.seq, item.token, &error) != MPQ_OK)
            failed("ack", error.message, 0, 0);
    }
    for (uint32_t id = 0; id < run->next; id++)
        if (run->put[id] == KEPT && run->ack[id] == ABSENT && !seen[id])
            failed("lost", "", id, 0);
    struct mpq_stats stats;
    mpq_stats_get(run->a, &stats);
    if (stats.depth != 0 || stats.lost_items != 0 || stats.torn_items != 0 ||
        stats.corrupt_saved != 0)
        failed("something is left, lost or put aside", "", stats.lost_items, stats.corrupt_saved);
}

static void must(mpq_status status, const struct mpq_error *error, const char *what)
{
    if (status != MPQ_OK)
        failed(what, error->message, status, 0);
}

/* Somebody is still attached: everybody else meets the poison, and reading goes on. */
static void poison_holds(struct run *run)
{
    struct mpq_error error;
    struct mpq_queue *later = NULL;
    struct mpq_item_in in = {.body = "poisoned", .length = 8};
    uint64_t seq, ticket;
    must(attach(run, &later, &error), &error, "opening a poisoned queue beside a living member");
    mpq_status status = mpq_put(later, &in, &patient, &seq, &ticket, &error);
    if (status != MPQ_POISONED)
        failed("a put into a poisoned queue", mpq_status_name(status), status, 0);
    if (mpq_flush(later, &patient, &error) != MPQ_POISONED)
        failed("a flush of a poisoned queue", "", 0, 0);
    must(close_handle(&later, &error), &error, "close");
    if (run->consumer == NULL)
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

static void afterwards(struct run *run)
{
    struct mpq_error error;
    run->f->at = 0;
    run->step = "afterwards";
    if (is_poisoned(run->a))
        poison_holds(run);
    (void)leave_role(run, &error);
    (void)close_b(run, &error);
    (void)close_a(run, &error);
    if (memory_leaks(&run->f->world) != 0)
        failed("something stays open", "", memory_leaks(&run->f->world), 0);
    if (run->n % 2 == 0) {
        (void)reboot(run, &error);
        for (uint32_t i = 0; i < run->next; i++) /* those are in the cursor, or may come again */
            if (run->policy == MPQ_DURABILITY_NONE && run->ack[i] == KEPT)
                run->ack[i] = UNKNOWN;
    }
    must(attach(run, &run->a, &error), &error, "opening again");
    if (is_poisoned(run->a))
        failed("a sole opener leaves the poison", "", 0, 0);
    must(mpq_seal(run->a, true, &patient, &error), &error, "lifting the seal");
    must(put(run, run->a, 1, false, &error), &error, "the next put");
    must(bring_back(run, &error), &error, "the way back of dead letters");
    must(consume(run, &error), &error, "the next consumer");
    drain(run);
    must(leave_role(run, &error), &error, "leaving");
    must(close_a(run, &error), &error, "closing");
    if (memory_leaks(&run->f->world) != 0)
        failed("something stays open at the end", "", memory_leaks(&run->f->world), 0);
    if (run->f->world.directories[MEMORY_SHELF] || run->f->world.directories[MEMORY_DEAD_SHELF])
        failed("something was put aside as corrupt", "", 0, 0);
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
            failed("without any fault", error.message, status, 0);
        if (!documented(run->f, status))
            failed("an error of another class", error.message, status, 0);
        if (status != MPQ_MEMORY && error.os_errno != run->f->error)
            failed("the reported errno is not the injected one", error.message, status,
                   (uint64_t)error.os_errno);
        if (status == MPQ_FLUSH_FAILED && write_back(run->f->kind) && !is_latched(run, "meta") &&
            !is_latched(run, "dead/meta"))
            failed("a failed write-back is not latched", error.message, 0, 0);
        if (is_opening(step))
            check_failed_opening(run, step, &before);
        const bool gone =
            step->call == close_a || step->call == close_b || step->call == leave_role;
        if (is_poisoned(run->a) || status == MPQ_FLUSH_FAILED || run->f->always || gone) {
            run->over = true;
            return;
        }
        if (attempt > 0 && run->f->fired == fired)
            failed("it does not work again after a single fault", error.message, status, 0);
    }
}

/* True when the fault was met. */
static bool one(unsigned script, uint32_t policy, enum kind kind, int error, uint64_t n,
                bool always)
{
    struct faulty *f = calloc(1, sizeof *f);
    struct run *run = calloc(1, sizeof *run);
    if (f == NULL || run == NULL)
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
    workers_replay("nth %u %s %d %llu %s %u", policy, faulty_names[kind], error,
                   (unsigned long long)n, always ? "always" : "once", script);
    alarm(120);
    if (setjmp(next_one) != 0)
        return true;
    for (const struct step *step = scripts[script]; step->name != NULL && !run->over; step++)
        perform(run, step);
    const bool met = f->fired != 0;
    afterwards(run);
    memory_end(&f->world);
    free(f);
    free(run);
    current = NULL;
    return met;
}

static bool all;
static const char *only; /* kind */

static uint64_t all_of(unsigned script, uint32_t policy, unsigned worker, uint64_t *most)
{
    uint64_t runs = 0;
    unsigned job = 0;
    for (int kind = 0; kind < KIND_COUNT; kind++)
        for (int i = 0; faulty_errnos[kind][i] != 0; i++)
            for (int always = 0; always < 2; always++) {
                if ((only != NULL && strcmp(only, faulty_names[kind]) != 0) ||
                    job++ % WORKERS != worker)
                    continue;
                /* A write that is interrupted for ever is no fault but a livelock. */
                if (always && faulty_errnos[kind][i] == EINTR &&
                    (kind == KIND_pread || kind == KIND_pwrite))
                    continue;
                uint64_t n = 1;
                while (one(script, policy, (enum kind)kind, faulty_errnos[kind][i], n, always))
                    n++;
                runs += n;
                *most = mpq_max64(*most, n);
                if (n == 1 && scripts[script] == life)
                    failed("no call of this kind was met", faulty_names[kind], 0, 0);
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
    bool met = one(script, (uint32_t)atoi(argv[1]), (enum kind)kind, atoi(argv[3]),
                   strtoull(argv[4], NULL, 10), strcmp(argv[5], "always") == 0);
    printf("nth: the fault was %s, 0 violations\n", met ? "met" : "not met");
    return 0;
}

static int work(unsigned worker, struct figures *figures)
{
    for (uint32_t policy = 0; policy < 4; policy++)
        if (all || policy == MPQ_DURABILITY_GROUP)
            for (unsigned script = 0; script < SCRIPTS; script++)
                figures->sum[0] += all_of(script, policy, worker, &figures->most);
    return violations == 0 ? 0 : 1;
}

int main(int argc, char **argv)
{
    memory_complaint = on_complaint;
    if (argc > 6)
        return replay(argv);
    survey = argc > 2;
    all = argc > 1 && strcmp(argv[1], "all") == 0;
    only = argc > 1 && !all && strcmp(argv[1], "group") != 0 ? argv[1] : NULL;
    struct figures total;
    const int rc = workers_run(work, &total);
    workers_compare(total.sum[0], 3000, "runs");
    printf("nth: %llu runs, up to %llu calls of a kind, %s\n", (unsigned long long)total.sum[0],
           (unsigned long long)total.most, rc == 0 ? "0 violations" : "FAILED");
    return rc;
}
