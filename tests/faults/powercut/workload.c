/* workload.c - The recorded processes: producers, a consumer, an administrator and early writeback.
 *
 * Each queue user opens its own handle and writes journal positions directly to the shared ledger,
 * where they survive a kill. The writeback process starts writing random pages without a flush. The
 * kernel may do this at any time, but rarely does during a short test.
 */
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/statvfs.h>
#include <sys/wait.h>
#include <unistd.h>

#include "shm/handle.h"
#include "log/segment.h"

#include "workload.h"

#define MS 1000000ull

enum { CONSUMER = PRODUCERS, ADMINISTRATOR, WRITEBACK, PROCESSES };

struct worker {
    struct store *store;
    struct ledger *ledger;
    const char *path;
    const char *name;
    uint64_t random;
    struct mpq_queue *queue;
    struct mpq_consumer *consumer;
    uint64_t acked[ITEMS]; /* the seq that this process acked, by item; 0 if none */
};

static const struct mpq_call no_timeout = {UINT64_MAX, nullptr, nullptr};

static struct mpq_call within(uint64_t ns)
{
    return (struct mpq_call){mpq_monotonic_ns() + ns, nullptr, nullptr};
}

[[noreturn]] static void fail(const struct worker *worker, const char *what, mpq_status status)
{
    fprintf(stderr, "powercut: recording of seed %llu, %s: %s (%s)\n",
            (unsigned long long)worker->ledger->seed, worker->name, what, mpq_status_name(status));
    _exit(1);
}

static uint32_t position(const struct worker *worker)
{
    return atomic_load(&worker->store->position);
}

static void lower(_Atomic uint32_t *word, uint32_t value)
{
    uint32_t old = atomic_load(word);
    while (value < old && !atomic_compare_exchange_weak(word, &old, value))
        ;
}

static bool uses(const struct worker *worker, uint32_t features)
{
    return (worker->ledger->features & features) != 0;
}

static uint32_t below(struct worker *worker, uint32_t limit)
{
    return (uint32_t)(mix(&worker->random) % limit);
}

static bool disk_is_full(const struct worker *worker, mpq_status status)
{
    if (status != MPQ_NO_SPACE || !uses(worker, FULL_DISK))
        return false;
    atomic_fetch_add(&worker->ledger->no_space, 1);
    usleep(1000);
    return true;
}

/* Returns whether a call took effect. Exits on an error that the workload does not explain. */
static bool succeeded(const struct worker *worker, mpq_status status, const struct mpq_error *error)
{
    if (status == MPQ_STALE && uses(worker, LEASES))
        atomic_fetch_add(&worker->ledger->expired, 1);
    else if (status != MPQ_OK && status != MPQ_FULL && status != MPQ_LOCK_TIMEOUT &&
             status != MPQ_TIMEOUT && !disk_is_full(worker, status))
        fail(worker, error->message, status);
    return status == MPQ_OK;
}

static void attach(struct worker *worker)
{
    struct mpq_open_args args = {.path = worker->path, .create = true};
    struct mpq_error error;
    args.options = worker->ledger->options;
    mpq_status status;
    do
        status = mpq_open(&args, &no_timeout, &worker->queue, &error);
    while (disk_is_full(worker, status));
    if (status != MPQ_OK)
        fail(worker, error.message, status);
    mpq_semaphore_open(worker->queue, nullptr);
    lower(&worker->ledger->created, position(worker));
}

static void leave(struct worker *worker)
{
    struct mpq_error error;
    const mpq_status status = mpq_close(worker->queue, &no_timeout, &error);
    if (status != MPQ_OK)
        fail(worker, error.message, status);
    mpq_free(worker->queue);
}

/* ---- Flushes, which make the earlier puts of all producers durable */

struct published {
    bool was[ITEMS];
};

static void snapshot_published(const struct worker *worker, struct published *published)
{
    for (uint32_t id = 0; id < ITEMS; id++)
        published->was[id] = atomic_load(&worker->ledger->items[id].returned) != NEVER;
}

static void all_durable(struct worker *worker, const struct published *published)
{
    const uint32_t after = position(worker);
    for (uint32_t id = 0; id < ITEMS; id++)
        if (published->was[id])
            lower(&worker->ledger->items[id].durable, after);
}

static void flush(struct worker *worker)
{
    struct published published;
    struct mpq_error error;
    snapshot_published(worker, &published);
    const mpq_status status = mpq_flush(worker->queue, &no_timeout, &error);
    if (status != MPQ_OK)
        fail(worker, error.message, status);
    all_durable(worker, &published);
}

/* ---- Producers */

static mpq_status send(struct worker *worker, const struct mpq_item_in *in, uint32_t count,
                       uint64_t *seq, struct mpq_error *error)
{
    const struct mpq_call call = within(20 * MS);
    struct mpq_dedup_batch keyed;
    uint64_t ticket = 0;
    mpq_status status;
    if (!uses(worker, DEDUPLICATION)) {
        status = mpq_put_batch(worker->queue, in, count, &call, seq, &ticket, error);
    } else if ((status = mpq_dedup_batch_init(worker->queue, &keyed, in, count, error)) == MPQ_OK) {
        status = mpq_put_dedup(worker->queue, &keyed, &call, &ticket, error);
        *seq = keyed.keys[0].seq;
        mpq_dedup_batch_free(worker->queue, &keyed);
    }
    return status == MPQ_FLUSH ? mpq_put_flush(worker->queue, ticket, &no_timeout, error) : status;
}

/* Puts up to `count` items, starting with id `first`. Returns the number of ids used. */
static uint32_t put(struct worker *worker, uint32_t first, uint32_t count)
{
    static uint8_t bodies[BATCH_MAX][128 * 1024];
    struct mpq_item_in in[BATCH_MAX];
    struct item *items = &worker->ledger->items[first];
    struct mpq_error error;
    uint8_t exts[BATCH_MAX][24] = {};
    uint64_t seq = 0, repeated = 0;
    const bool distant = uses(worker, LONG_DELAYS) && count == 1 && below(worker, 25) == 0;
    const bool delayed = distant || (uses(worker, DELAYS) && below(worker, 5) == 0);
    const uint64_t due = mpq_wall_ns() + (distant ? LONG_DELAY_NS : below(worker, 50) * MS);
    for (uint32_t i = 0; i < count; i++) {
        const uint32_t length = payload_length(worker->ledger->seed, first + i);
        if (i != 0 && length > 3000)
            count = i; /* batches stay small */
        payload_fill(worker->ledger->seed, first + i, bodies[i]);
        in[i] = (struct mpq_item_in){.body = bodies[i], .length = length, .delayed = delayed};
        const uint32_t id = first + i;
        if (delayed)
            payload_extend(&in[i], exts[i], MPQ_EXT_NOT_BEFORE, &due, sizeof due);
        if (uses(worker, DEDUPLICATION))
            payload_extend(&in[i], exts[i], MPQ_EXT_KEY, &id, sizeof id);
    }
    if (count > 1 && in[0].length > 3000)
        count = 1;
    for (uint32_t i = 0; i < count; i++) {
        items[i].first = first;
        items[i].count = count;
        atomic_store(&items[i].attempted, position(worker));
    }
    const mpq_status status = send(worker, in, count, &seq, &error);
    if (status == MPQ_TOO_LARGE || !succeeded(worker, status, &error)) {
        for (uint32_t i = 0; i < count; i++) /* A rejected item must not appear in any image. */
            atomic_store(&items[i].attempted, NEVER);
        atomic_fetch_add(&worker->ledger->refused, count);
        return count;
    }
    const uint32_t after = position(worker);
    for (uint32_t i = 0; i < count; i++) {
        atomic_store(&items[i].seq, seq + i);
        atomic_store(&items[i].returned, after);
        if (worker->ledger->durability >= MPQ_DURABILITY_GROUP)
            lower(&items[i].durable, after);
    }
    /* The consumer could release a key by dead-lettering its item between the two puts. */
    if (uses(worker, DEDUPLICATION) && below(worker, 4) == 0 &&
        !uses(worker, DEAD_LETTERS | MAX_ATTEMPTS) &&
        succeeded(worker, send(worker, in, count, &repeated, &error), &error) && repeated != seq)
        fail(worker, "a key was accepted twice", MPQ_OK);
    return count;
}

static void produce(struct worker *worker, uint32_t number)
{
    const uint32_t operations = 40 + (uint32_t)(mix(&worker->random) % 60);
    uint32_t used = 0;
    while (worker->ledger->items[number * ITEMS_EACH + used].count != 0)
        used++; /* Skip ids that were used before a reboot. */
    const uint32_t first = number * ITEMS_EACH + used;
    attach(worker);
    for (uint32_t i = 0; i < operations && used + BATCH_MAX <= ITEMS_EACH - 1; i++) {
        const uint64_t choice = mix(&worker->random) % 100;
        const uint32_t next = number * ITEMS_EACH + used;
        if (choice < (uses(worker, BATCHES) ? 70u : 85u)) {
            used += put(worker, next, 1);
        } else if (choice < 85) {
            used += put(worker, next, 2 + (uint32_t)(mix(&worker->random) % (BATCH_MAX - 1)));
        } else if (choice < 92) {
            flush(worker);
        } else if (choice < 95) {
            struct published published;
            snapshot_published(worker, &published);
            leave(worker); /* flushes what this process published */
            for (uint32_t id = 0; id < ITEMS; id++)
                published.was[id] &= id >= first && id / ITEMS_EACH == number;
            all_durable(worker, &published);
            attach(worker);
        } else {
            usleep((useconds_t)(mix(&worker->random) % 3000));
        }
    }
    leave(worker);
}

/* ---- The consumer */

static void acks_durable(struct worker *worker)
{
    const uint32_t after = position(worker);
    for (uint32_t id = 0; id < ITEMS; id++) {
        struct item *item = &worker->ledger->items[id];
        if (worker->acked[id] != 0 && item->ack_durable == NEVER) {
            item->ack_seq = worker->acked[id];
            item->ack_durable = after;
        }
    }
}

/* An ack that is refused because the lease expired does not excuse the loss of the item. */
static void ack_leased(struct worker *worker, const struct mpq_item *item, uint32_t id)
{
    struct mpq_error error;
    _Atomic uint32_t *attempted = &worker->ledger->items[id].ack_attempted;
    const uint32_t before = *attempted;
    lower(attempted, position(worker));
    if (succeeded(worker, mpq_ack(worker->consumer, item->seq, item->token, &error), &error))
        worker->acked[id] = item->seq;
    else
        *attempted = before;
}

/* Fails an item. It must remain in the queue or among the dead letters. */
static void reject(struct worker *worker, const struct mpq_item *item, uint32_t id)
{
    struct mpq_error error;
    mpq_status status;
    if (uses(worker, DEAD_LETTERS) && below(worker, 3) == 0) {
        atomic_store(&worker->ledger->items[id].dead_lettered, true);
        status = mpq_dead_letter(worker->consumer, item->seq, item->token, "test", 4, &error);
        if (status == MPQ_OK) /* A dead letter is durable under every policy. */
            lower(&worker->ledger->items[id].durable, position(worker));
    } else if (uses(worker, RETRIES) && below(worker, 3) == 0) {
        status = mpq_requeue(worker->consumer, item->seq, item->token, &error);
    } else {
        uint64_t delay = mpq_backoff(worker->queue, item->attempts);
        if (uses(worker, LONG_DELAYS) && below(worker, 6) == 0)
            delay = LONG_DELAY_NS;
        else if (uses(worker, RETRIES) && below(worker, 2) == 0)
            delay = below(worker, 30) * MS;
        const bool postponed = delay != 0 && below(worker, 3) == 0;
        if (postponed)
            atomic_store(&worker->ledger->items[id].postponed, true);
        status =
            mpq_nack_delayed(worker->consumer, item->seq, item->token, !postponed, delay, &error);
        atomic_fetch_add(&worker->ledger->retried, status == MPQ_OK && delay != 0);
    }
    succeeded(worker, status, &error);
}

/* Returns true if the item must stay in flight, because fewer than 150 later items were put. */
static bool is_slow(const struct worker *worker, const struct mpq_item *item, uint32_t id)
{
    struct mpq_error error;
    uint64_t end = 0;
    return uses(worker, SLOW_ITEMS) && id % 32 == 7 &&
           mpq_end_seq(worker->consumer, &end, &error) == MPQ_OK && end < item->seq + 150;
}

static void take(struct worker *worker)
{
    struct mpq_error error;
    struct mpq_item items[16];
    uint64_t seqs[16], tokens[16];
    uint32_t taken = 0, acks = 0;
    const struct ledger *ledger = worker->ledger;
    const struct mpq_control *control = worker->queue->control;
    mpq_status status =
        mpq_reserve_many_try(worker->consumer, items, 1 + (uint32_t)(mix(&worker->random) % 16), 0,
                             &taken, &error);
    if (status == MPQ_EMPTY || status == MPQ_AGAIN) {
        const struct mpq_call call = within(2 * MS);
        const uint64_t moved = control->moved_items;
        status = mpq_reserve_wait(worker->consumer, &call, &error);
        atomic_fetch_add(&worker->ledger->compacted, (uint32_t)(control->moved_items - moved));
        if (status != MPQ_OK && status != MPQ_TIMEOUT)
            fail(worker, error.message, status);
        return;
    }
    if (status != MPQ_OK)
        fail(worker, error.message, status);
    for (uint32_t i = 0; i < taken; i++) {
        uint32_t id = 0;
        if (!payload_matches(ledger->seed, items[i].body, items[i].length, &id))
            fail(worker, "delivered an altered item before the cut", MPQ_CORRUPT);
        struct item *item = &worker->ledger->items[id];
        if (ledger->durability >= MPQ_DURABILITY_GROUP)
            /* Under `group` and `sync`, an item is delivered only after it is durable. */
            lower(&item->durable, position(worker));
        const bool detached = items[i].segment->generation < control->oldest_generation;
        mpq_segment_release(items[i].segment);
        if (is_slow(worker, &items[i], id))
            continue;
        const uint64_t choice = mix(&worker->random) % 100;
        atomic_fetch_add(&worker->ledger->held_acks, detached && choice < 75);
        if (choice < 75 && uses(worker, LEASES)) {
            ack_leased(worker, &items[i], id);
        } else if (choice < 75) {
            lower(&item->ack_attempted, position(worker));
            seqs[acks] = worker->acked[id] = items[i].seq;
            tokens[acks++] = items[i].token;
        } else if (choice < 92) {
            reject(worker, &items[i], id);
        }
    }
    if (acks != 0) {
        status = mpq_ack_many(worker->consumer, seqs, tokens, acks, nullptr, &error);
        if (status != MPQ_OK)
            fail(worker, error.message, status);
    }
    if (mpq_ack_needs_sync(worker->consumer) || mix(&worker->random) % 5 == 0) {
        status = mpq_consumer_sync(worker->consumer, &error);
        if (status != MPQ_OK)
            fail(worker, error.message, status);
        acks_durable(worker);
    }
}

static void open_consumer(struct worker *worker)
{
    struct mpq_error error;
    mpq_status status;
    if (uses(worker, NO_CONSUMER))
        usleep(below(worker, 60000));
    do
        status = mpq_consumer_open(worker->queue, &no_timeout, &worker->consumer, &error);
    while (disk_is_full(worker, status));
    if (status != MPQ_OK)
        fail(worker, error.message, status);
}

static void consume(struct worker *worker)
{
    struct mpq_error error;
    struct published published;
    mpq_status status;
    attach(worker);
    open_consumer(worker);
    for (int rounds = 0; atomic_load(&worker->ledger->finished) < PRODUCERS || rounds++ < 20;) {
        const uint64_t choice = mix(&worker->random) % 100;
        uint64_t items, bytes;
        if (choice < 88) {
            take(worker);
        } else if (choice < 92) {
            snapshot_published(worker, &published);
            status = mpq_checkpoint(worker->consumer, &no_timeout, &error);
            if (status != MPQ_OK)
                fail(worker, error.message, status);
            all_durable(worker, &published);
            acks_durable(worker);
        } else if (choice < 97) {
            if ((status = mpq_rewind(worker->consumer, &items, &bytes, &(uint32_t){}, &error)) !=
                MPQ_OK)
                fail(worker, error.message, status);
        } else {
            if ((status = mpq_consumer_close(worker->consumer, &error)) != MPQ_OK)
                fail(worker, error.message, status);
            acks_durable(worker);
            mpq_consumer_free(worker->consumer);
            open_consumer(worker);
        }
    }
    if ((status = mpq_consumer_close(worker->consumer, &error)) != MPQ_OK)
        fail(worker, error.message, status);
    acks_durable(worker);
    mpq_consumer_free(worker->consumer);
    leave(worker);
}

/* ---- The administrator */

static void choose_tunable_options(struct worker *worker, struct mpq_options *options)
{
    if (uses(worker, SMALL_SEGMENTS)) {
        options->max_segments = 4 + below(worker, 6);
        options->keep_segments = below(worker, 3);
    }
    if (uses(worker, CAPACITY))
        options->capacity = 50 + below(worker, 200);
    if (uses(worker, LEASES))
        options->lease_timeout_ns = (1 + below(worker, 20)) * MS;
    if (uses(worker, MAX_ATTEMPTS))
        options->max_attempts = 1 + below(worker, 3);
    options->backoff_count = 1; /* The default delays are longer than the whole workload. */
    options->backoff_ns[0] = uses(worker, BACKOFF) ? (1 + below(worker, 20)) * MS : 0;
}

static void change_options(struct worker *worker)
{
    const uint32_t given = MPQ_GIVEN_MAX_SEGMENTS | MPQ_GIVEN_KEEP_SEGMENTS | MPQ_GIVEN_CAPACITY |
                           MPQ_GIVEN_LEASE_TIMEOUT | MPQ_GIVEN_MAX_ATTEMPTS | MPQ_GIVEN_BACKOFF |
                           MPQ_GIVEN_DURABILITY;
    struct mpq_options options = worker->ledger->options;
    struct mpq_error error;
    choose_tunable_options(worker, &options);
    if (below(worker, 2) == 0) /* never weaker than the policy that the oracle assumes */
        options.durability = MPQ_DURABILITY_GROUP + below(worker, 2);
    succeeded(worker, mpq_options_set(worker->queue, given, &options, &no_timeout, &error), &error);
}

static void redrive(struct worker *worker)
{
    char path[512];
    struct mpq_open_args args = {.path = path};
    struct mpq_queue *dead;
    struct mpq_consumer *consumer;
    struct mpq_error error;
    struct mpq_item item;
    snprintf(path, sizeof path, "%s/dead", worker->path);
    mpq_options_default(&args.options);
    const mpq_status status = mpq_open(&args, &no_timeout, &dead, &error);
    if (status == MPQ_NOT_A_QUEUE || !succeeded(worker, status, &error))
        return;
    mpq_semaphore_open(dead, nullptr);
    if (succeeded(worker, mpq_consumer_open(dead, &no_timeout, &consumer, &error), &error)) {
        uint64_t seqs[4], tokens[4];
        uint32_t count = 0, moved = 0;
        for (; count < 4 && mpq_reserve_try(consumer, &item, &error) == MPQ_OK; count++) {
            seqs[count] = item.seq;
            tokens[count] = item.token;
            mpq_segment_release(item.segment);
        }
        const struct mpq_call call = within(5 * MS);
        if (count != 0 && succeeded(worker,
                                    mpq_redrive(consumer, seqs, tokens, count, worker->queue, &call,
                                                &moved, &error),
                                    &error))
            atomic_fetch_add(&worker->ledger->redriven, moved);
        succeeded(worker, mpq_consumer_close(consumer, &error), &error);
        mpq_consumer_free(consumer);
    }
    succeeded(worker, mpq_close(dead, &no_timeout, &error), &error);
    mpq_free(dead);
}

static void fill_disk(struct worker *worker, const char *ballast)
{
    struct statvfs disk;
    const int file = open(ballast, O_WRONLY | O_CREAT | O_CLOEXEC, 0600);
    if (file < 0 || fstatvfs(file, &disk) != 0)
        fail(worker, strerror(errno), MPQ_SYSTEM);
    for (off_t at = 0, step = (off_t)(disk.f_bfree * disk.f_frsize); step >= PAGE; step /= 2)
        if (fallocate(file, 0, at, step) == 0)
            at += step;
    close(file);
}

static void administer(struct worker *worker)
{
    char ballast[512];
    snprintf(ballast, sizeof ballast, BALLAST, worker->path);
    unlink(ballast); /* left by a reboot */
    attach(worker);
    while (atomic_load(&worker->ledger->finished) <= PRODUCERS) { /* the consumer finishes last */
        if (uses(worker, FULL_DISK) && below(worker, 2) == 0)
            fill_disk(worker, ballast);
        usleep(below(worker, 30000));
        if (uses(worker, OPTION_CHANGES))
            change_options(worker);
        if (uses(worker, DEAD_LETTERS | MAX_ATTEMPTS))
            redrive(worker);
        unlink(ballast);
    }
    leave(worker);
}

/* ---- Early writeback */

static void write_back_one(struct worker *worker, int folder, const char *name)
{
    const int file = openat(folder, name, O_RDONLY | O_CLOEXEC);
    if (file < 0)
        return; /* The file was renamed or removed after it was listed. */
    const off_t end = lseek(file, 0, SEEK_END);
    if (end > 0) {
        const off_t page = (off_t)(mix(&worker->random) % ((uint64_t)end / PAGE + 1)) * PAGE;
        (void)sync_file_range(file, page, PAGE * (off_t)(1 + mix(&worker->random) % 8),
                              SYNC_FILE_RANGE_WRITE);
    }
    close(file);
}

static void write_back(struct worker *worker)
{
    while (atomic_load(&worker->ledger->finished) < PRODUCERS) {
        const int folder = open(worker->path, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
        DIR *directory = folder < 0 ? nullptr : fdopendir(folder);
        for (struct dirent *entry; directory != nullptr && (entry = readdir(directory)) != nullptr;)
            if (mix(&worker->random) % 2 == 0)
                write_back_one(worker, folder, entry->d_name);
        if (directory != nullptr)
            closedir(directory);
        usleep((useconds_t)(mix(&worker->random) % 2000));
    }
}

/* ---- Process management */

static void kill_all(const pid_t *children, uint32_t count)
{
    for (uint32_t i = 0; i < count; i++)
        if (children[i] != 0)
            kill(children[i], SIGKILL);
}

static pid_t start(struct worker worker, uint32_t number)
{
    const pid_t child = fork();
    if (child != 0)
        return child;
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    worker.random = mix(&worker.random) + number;
    if (number < PRODUCERS) {
        worker.name = "producer";
        produce(&worker, number);
    } else if (number == CONSUMER) {
        worker.name = "consumer";
        consume(&worker);
    } else if (number == WRITEBACK) {
        write_back(&worker);
    } else if (uses(&worker, FULL_DISK | OPTION_CHANGES | DEAD_LETTERS | MAX_ATTEMPTS)) {
        worker.name = "administrator";
        administer(&worker);
    }
    if (number <= CONSUMER)
        atomic_fetch_add(&worker.ledger->finished, 1);
    _exit(0);
}

/* Runs all processes. Unless `kill_after` is 0, kills them after that many journal entries. */
static void run_processes(struct worker *worker, uint32_t kill_after)
{
    pid_t children[PROCESSES];
    const uint32_t count = below(worker, 3) != 0 ? PROCESSES : WRITEBACK;
    const uint32_t began = position(worker);
    worker->ledger->finished = 0;
    for (uint32_t i = 0; i < count; i++)
        children[i] = start(*worker, i);
    uint32_t left = count;
    bool killed = false, failed = false;
    while (left != 0) {
        int status = 0;
        const pid_t ended = waitpid(-1, &status, kill_after != 0 && !killed ? WNOHANG : 0);
        if (ended == 0) {
            killed = position(worker) - began >= kill_after;
            if (killed)
                kill_all(children, count);
            usleep(100);
            continue;
        }
        for (uint32_t i = 0; i < count; i++)
            if (children[i] == ended) {
                children[i] = 0;
                left--;
                if (status != 0 && !(killed && WIFSIGNALED(status)))
                    failed = killed = true;
            }
        if (failed)
            kill_all(children, count);
    }
    if (failed)
        exit(1);
}

void workload_run(struct store *store, struct ledger *ledger, const char *path)
{
    struct worker worker = {.store = store, .ledger = ledger, .path = path, .random = ledger->seed};
    struct mpq_options *options = &ledger->options;
    mpq_options_default(options);
    options->durability = ledger->durability;
    if (uses(&worker, SMALL_SEGMENTS)) {
        options->segment_size = 65536;
        options->window_items = 64u << below(&worker, 3);
        options->max_members = 16;
        options->interval_items = 8;
    }
    if (uses(&worker, DEDUPLICATION))
        options->key_window = 2 * ITEMS;
    choose_tunable_options(&worker, options);
    if (uses(&worker, REBOOTS)) {
        run_processes(&worker, 200 + below(&worker, 800));
        setenv("MPQ_BOOT_ID", "rebooted", 1);
        ledger->reboots++;
    }
    run_processes(&worker, below(&worker, 2) == 0 ? 0 : 200 + below(&worker, 3000));
}
