/* power.c - Simulate power loss on a filesystem that gives only the POSIX guarantees.
 *
 * usage: power FIRST_SEED RUNS STATES [verbose]
 *
 * A run performs random operations of two producers and a consumer on the I/O table of shadow.h and
 * crashes at a random point. It then builds crash states: first the durable data alone, then random
 * mixtures of durable and unsynced data. Each state is opened under a new boot id, sometimes
 * crashed again during recovery, then drained and checked.
 *
 * - Every durable item is delivered unless an ack was attempted.
 * - A durable ack is never undone. No item is duplicated, altered or invented.
 * - A key repeated within key_window returns the original sequence number, also after the crash.
 *   Half of the runs use deduplication keys.
 * - Dead letters (power_dead_letters.c) survive. They are used in an eighth of the runs.
 * - Held, requeued and compacted items survive, also if consumers were killed (power_consumer.c).
 * - A durable delay is kept. The depth and the number of delayed items are exact.
 * - Batches are atomic, nothing is counted as lost, and sequence numbers are not reused.
 * - Corruption is distinguished from torn writes (power_corrupt.c).
 * - A second open needs no recovery.
 * - Recovery also succeeds on a full disk, which every fourth state with a control file has.
 *
 * A failure prints the seed and the state. The same arguments reproduce it.
 */
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <setjmp.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include "shm/control.h"
#include "shm/sigbus.h"

#include "order.h"
#include "power.h"
#include "workers.h"

#define SEEDS_PER_CHILD 25

static const struct mpq_call no_wait = {0, nullptr, nullptr};
static char base[200];
static int verbose, images; /* images: crash states per seed */
static uint64_t first_seed, seeds;
enum {
    STATES,
    DEAD_LETTERS,
    IN_BOTH,
    RECUTS,
    UNDECIDED,
    FLIPPED,
    DISCARDED,
    DISTINCT,
    FULL_DISKS,
    HELD,
    DETACHED,
    DELAYED,
    COMPACTIONS,
    SMALL_SEGMENTS,
    HOLES,
    KILLS
};
static struct counters counted;

void fail(const struct run *run, int state, const char *what, uint64_t a, uint64_t b)
{
    fprintf(stderr, "FAILED seed %llu state %d policy %u: %s (%llu, %llu)\n",
            (unsigned long long)run->seed, state, run->durability, what, (unsigned long long)a,
            (unsigned long long)b);
    exit(1);
}

static void empty(int fd)
{
    DIR *directory = fdopendir(fd);
    for (struct dirent *entry; directory != nullptr && (entry = readdir(directory)) != nullptr;)
        if (entry->d_name[0] != '.' && unlinkat(fd, entry->d_name, 0) != 0) {
            int inner = openat(fd, entry->d_name, O_RDONLY | O_DIRECTORY);
            if (inner >= 0)
                empty(inner);
            (void)unlinkat(fd, entry->d_name, AT_REMOVEDIR);
        }
    if (directory != nullptr)
        closedir(directory);
}

static void wipe(const char *name, char path[256])
{
    snprintf(path, 256, "%s/%s", base, name);
    int fd = open(path, O_RDONLY | O_DIRECTORY);
    if (fd >= 0)
        empty(fd);
    else if (mkdir(path, 0700) != 0)
        exit(2);
}

/* ---- Item bodies, derived from the seed and the item id */

uint32_t length_of(uint64_t seed, uint32_t item)
{
    uint64_t mix = (seed * 31 + item) * 0x9E3779B97F4A7C15ULL;
    uint32_t kind = (uint32_t)(mix >> 60);
    uint32_t spread = (uint32_t)(mix >> 20);
    if (kind == 0)
        return 4;
    if (kind == 1)
        return 4 + spread % 9000;
    if (kind == 2 && (mix & 7) == 0)
        return 4 + 60000 + spread % 40000; /* too large for a regular segment */
    return 4 + spread % 700;
}

static void fill(uint64_t seed, uint32_t item, uint8_t *body, uint32_t length)
{
    memcpy(body, &item, 4);
    for (uint32_t i = 4; i < length; i++)
        body[i] = (uint8_t)(seed + item * 7 + i * 13);
}

int body_matches(uint64_t seed, uint32_t item, const uint8_t *body, uint32_t length)
{
    if (length != length_of(seed, item))
        return 0;
    for (uint32_t i = 4; i < length; i++)
        if (body[i] != (uint8_t)(seed + item * 7 + i * 13))
            return 0;
    return 1;
}

/* ---- The workload before the crash */

struct mpq_queue *attach(struct shadow *world, const struct mpq_options *options, int create,
                         mpq_status *status, struct mpq_error *error)
{
    struct mpq_open_args args = {.path = world->root, .create = create, .io = &world->io};
    struct mpq_queue *queue = nullptr;
    args.options = *options;
    *status = mpq_open(&args, &no_timeout, &queue, error);
    if (*status == MPQ_OK)
        mpq_semaphore_open(queue, nullptr);
    return *status == MPQ_OK ? queue : nullptr;
}

static void begin(struct run *run)
{
    struct mpq_error error;
    mpq_status status;
    for (int i = 0; i < 2; i++) {
        run->producers[i] = attach(run->world, &run->options, 1, &status, &error);
        if (run->producers[i] == nullptr)
            fail(run, -1, error.message, status, 0);
    }
}

/* Adds an extension entry with the id as the deduplication key. */
static void key_of(uint32_t id, struct mpq_item_in *item, uint8_t ext[8])
{
    const uint16_t head[2] = {MPQ_EXT_KEY, sizeof id};
    memcpy(ext, head, sizeof head);
    memcpy(ext + sizeof head, &id, sizeof id);
    item->ext = ext;
    item->ext_length = 8;
}

static mpq_status put_items(const struct run *run, struct mpq_queue *queue,
                            const struct mpq_item_in *items, uint32_t count,
                            const struct mpq_call *call, uint64_t seqs[8], uint64_t *ticket,
                            struct mpq_error *error)
{
    struct mpq_dedup_batch keyed;
    if (run->options.key_window == 0 && call == nullptr)
        return mpq_put_batch_try(queue, items, count, seqs, ticket, error);
    if (run->options.key_window == 0)
        return mpq_put_batch(queue, items, count, call, seqs, ticket, error);
    mpq_status status = mpq_dedup_batch_init(queue, &keyed, items, count, error);
    if (status != MPQ_OK)
        return status;
    status = mpq_put_dedup(queue, &keyed, call, ticket, error);
    for (uint32_t i = 0; i < count && (status == MPQ_OK || status == MPQ_FLUSH); i++)
        seqs[i] = keyed.keys[i].seq;
    mpq_dedup_batch_free(queue, &keyed);
    return status;
}

/* Repeats the key of item `id`. Returns the reported sequence number, or 0 if the queue is full. */
static uint64_t repeat_put(const struct run *run, int state, struct mpq_queue *queue, uint32_t id)
{
    struct mpq_item_in item = {.body = "again", .length = 5};
    struct mpq_error error;
    uint64_t seqs[8], ticket;
    uint8_t ext[8];
    key_of(id, &item, ext);
    mpq_status status = put_items(run, queue, &item, 1, &no_wait, seqs, &ticket, &error);
    if (status == MPQ_FULL)
        return 0;
    if (status == MPQ_FLUSH)
        status = mpq_put_flush(queue, ticket, &no_timeout, &error);
    if (status != MPQ_OK)
        fail(run, state, error.message, status, id);
    return seqs[0];
}

/* Repeats a key within the window. On return, the original must be as durable as a new put. */
static void retry(struct run *run, struct mpq_queue *queue, uint32_t id)
{
    struct oracle *oracle = &run->oracle;
    if (oracle->items - id > run->options.key_window || may_be_released(run, id))
        return;
    const uint64_t seq = repeat_put(run, -1, queue, id);
    if (seq != oracle->seq[id])
        fail(run, -1, "a duplicate key was accepted", id, seq);
    if (run->durability >= MPQ_DURABILITY_GROUP && oracle->put[id] == ATTEMPTED)
        oracle->put[id] = DURABLE;
}

static void retry_some(struct run *run, struct mpq_queue *queue)
{
    const uint64_t back = shadow_random(run->world) % run->options.key_window;
    if (back < run->oracle.items)
        retry(run, queue, run->oracle.items - 1 - (uint32_t)back);
}

static void put_some(struct run *run, struct mpq_queue *queue, uint32_t count)
{
    struct oracle *oracle = &run->oracle;
    struct mpq_item_in items[8];
    struct mpq_error error;
    uint64_t seq, ticket, seqs[8];
    static uint8_t bodies[8][110000];
    uint8_t exts[8][24] = {};
    const uint64_t delay = consumer_delay(run);
    if (oracle->items + count > ITEMS_MAX)
        return;
    const uint32_t first = oracle->items;
    for (uint32_t i = 0; i < count; i++) {
        uint32_t length = length_of(run->seed, first + i);
        if (count > 1 && length > 3000)
            count = i; /* batches stay small */
        fill(run->seed, first + i, bodies[i], length);
        items[i] = (struct mpq_item_in){.body = bodies[i], .length = length};
        if (run->options.key_window != 0)
            key_of(first + i, &items[i], exts[i]);
        oracle->due[first + i] = delay != 0 ? run->world->clock_ns + delay : 0;
        oracle->delay[first + i] = delay != 0 ? IN_FRAME : NOTHING;
        if (delay != 0)
            delay_until(oracle->due[first + i], &items[i], exts[i]);
    }
    if (count == 0)
        return;
    for (uint32_t i = 0; i < count; i++) {
        oracle->batch_first[first + i] = first;
        oracle->batch_count[first + i] = count;
    }
    mpq_status status = put_items(run, queue, items, count, nullptr, seqs, &ticket, &error);
    if (status == MPQ_AGAIN) {
        /* From here on, a crash may or may not preserve the items. */
        oracle->items = first + count;
        memset(&oracle->put[first], ATTEMPTED, count);
        status = put_items(run, queue, items, count, &no_wait, seqs, &ticket, &error);
    }
    seq = seqs[0];
    if (is_refused(run, status) || status == MPQ_TOO_LARGE) {
        oracle->items = first;
        memset(&oracle->put[first], NOTHING, count);
        return;
    }
    if (status != MPQ_OK && status != MPQ_FLUSH)
        fail(run, -1, error.message, status, 0);
    oracle->items = first + count;
    for (uint32_t i = 0; i < count; i++) {
        oracle->put[first + i] = ATTEMPTED;
        oracle->seq[first + i] = seq + i;
    }
    uint64_t position = mpq_tail_position(queue->control);
    for (uint32_t i = count; i-- > 0;) {
        position -= MPQ_FRAME_EXTENT(items[i].ext_length, items[i].length) / MPQ_FRAME_ALIGN;
        oracle->position[first + i] = position;
    }
    run->last_item[queue == run->producers[1]] = (int)(first + count - 1);
    /* Some puts skip their flush, so that a duplicate put has to perform it. */
    const bool waits = run->options.key_window == 0 || shadow_random(run->world) % 4 != 0;
    if (waits && status == MPQ_FLUSH && mpq_put_flush(queue, ticket, &no_timeout, &error) != MPQ_OK)
        fail(run, -1, error.message, 0, 0);
    if (seq + count - 1 > oracle->max_seq)
        oracle->max_seq = seq + count - 1;
    if (waits && run->durability >= MPQ_DURABILITY_GROUP)
        memset(&oracle->put[first], DURABLE, count);
    if (!waits && shadow_random(run->world) % 2 == 0)
        retry(run, queue, first);
}

uint32_t id_of(const struct mpq_item *item)
{
    uint32_t id;
    memcpy(&id, item->body, 4);
    return id;
}

void all_durable(struct oracle *oracle, uint32_t items)
{
    for (uint32_t i = 0; i < items; i++)
        if (oracle->put[i] == ATTEMPTED && oracle->seq[i] != 0)
            oracle->put[i] = DURABLE;
}

static void play(struct run *run)
{
    struct mpq_error error;
    struct shadow *world = run->world;
    begin(run);
    /* Vary when the consumer starts and when the run ends. Puts under `none` and `interval` may
     * make no I/O call, so only the end of the run can place a crash after them. */
    const int consumer_at = (int)(shadow_random(world) % 2 * (shadow_random(world) % 100));
    int operations = 400 - (int)(shadow_random(world) % 2 * (shadow_random(world) % 400));
    if (run->durability == MPQ_DURABILITY_NONE && shadow_random(world) % 4 == 0)
        operations = 8 + operations % 12; /* Such a run often ends before the first flush. */
    for (int i = 0; i < operations; i++) {
        if (i == consumer_at)
            consumer_perform(run, consumer_open);
        struct mpq_queue *queue = run->producers[shadow_random(world) % 2];
        uint64_t choice = shadow_random(world) % 100;
        uint32_t items = run->oracle.items;
        const bool no_consumer = run->consumer == nullptr;
        if (run->options.key_window != 0 && shadow_random(world) % 4 == 0)
            retry_some(run, queue);
        if (no_consumer && ((choice >= 55 && choice < 85) || (choice >= 90 && choice < 97)))
            continue;
        if (choice < 45) {
            put_some(run, queue, 1);
        } else if (choice < 55) {
            put_some(run, queue, 2 + (uint32_t)(shadow_random(world) % 7));
        } else if (choice < 85) {
            consumer_perform(run, consumer_consume);
            dead_letters_drop(run);
        } else if (choice < 90) {
            if (mpq_flush(queue, &no_timeout, &error) != MPQ_OK)
                fail(run, -1, error.message, 0, 0);
            all_durable(&run->oracle, items);
        } else if (choice < 95) {
            consumer_perform(run, consumer_checkpoint);
        } else if (choice < 97) {
            consumer_perform(run, consumer_reopen);
        } else {
            int which = (int)(shadow_random(world) % 2);
            mpq_status status = mpq_close(run->producers[which], &no_timeout, &error);
            if (status != MPQ_OK)
                fail(run, -1, error.message, status, 0);
            mpq_free(run->producers[which]);
            if (run->last_item[which] > run->flip_item)
                run->flip_item = run->last_item[which];
            all_durable(&run->oracle, (uint32_t)(run->flip_item + 1));
            run->producers[which] = attach(world, &run->options, 1, &status, &error);
            if (status != MPQ_OK)
                fail(run, -1, error.message, status, 0);
        }
    }
}

/* ---- After the crash */

/* Repeats every key in the window, newest first. The key of an item that did not survive must be
 * accepted once, and all others must be deduplicated. Returns the number accepted. */
static uint64_t retry_all(const struct run *run, int state, struct mpq_queue *queue,
                          const uint8_t *seen, const uint8_t *dead_letters, uint64_t above)
{
    const struct oracle *oracle = &run->oracle;
    uint64_t fresh = 0;
    for (uint32_t back = 0; back < oracle->items; back++) {
        const uint32_t id = oracle->items - 1 - back;
        if (run->options.key_window == 0 || back + fresh >= run->options.key_window)
            break;
        const uint64_t seq = repeat_put(run, state, queue, id);
        const bool accepted = seq > above;
        fresh += accepted;
        if (seq == 0)
            break; /* The queue is full. */
        if (repeat_put(run, state, queue, id) != seq)
            fail(run, state, "a key was accepted twice", id, seq);
        const bool gone = !seen[id] && oracle->ack[id] == NOTHING && dead_letters[id] == 0 &&
                          oracle->dead[id] == NOTHING && !oracle->dropped[id];
        /* Under `none`, the copy at the tail may be lost although the original is resolved. */
        const bool copied = oracle->moves[id] != 0 && run->durability == MPQ_DURABILITY_NONE;
        if (gone && !accepted && !copied)
            fail(run, state, "the key of an item that did not survive was treated as a duplicate",
                 id, seq);
        if (!accepted && (dead_letters[id] != 0 || oracle->dropped[id]))
            fail(run, state, "the key of a dead letter was not released", id, seq);
        if (accepted && may_be_released(run, id))
            continue;
        if (seen[id] && accepted)
            fail(run, state, "the key of a surviving item was accepted again", id, seq);
        /* Under `none` and `interval`, an item that was already consumed may not have been
         * durable. */
        if (accepted && !gone && run->durability >= MPQ_DURABILITY_GROUP)
            fail(run, state, "the key of a consumed item was accepted again", id, seq);
        if (!accepted && oracle->seq[id] != 0 && seq != oracle->seq[id])
            fail(run, state, "a duplicate put did not return the original sequence number", id,
                 seq);
    }
    return fresh;
}

bool put_one(const struct run *run, int state, struct mpq_queue *queue,
             struct mpq_consumer *consumer, const char body[4], uint64_t *seq)
{
    struct mpq_error error;
    struct mpq_item_in in = {.body = body, .length = 4};
    uint64_t ticket;
    mpq_status status = mpq_put(queue, &in, &no_wait, seq, &ticket, &error);
    if (status == MPQ_FULL && mpq_checkpoint(consumer, &no_timeout, &error) == MPQ_OK)
        status = mpq_put(queue, &in, &no_wait, seq, &ticket, &error);
    if (status == MPQ_FLUSH)
        status = mpq_put_flush(queue, ticket, &no_timeout, &error);
    if (status != MPQ_OK && status != MPQ_FULL)
        fail(run, state, error.message, status, 0);
    return status == MPQ_OK;
}

static void check_delivery(const struct run *run, const struct shadow *after, int state,
                           const struct mpq_item *item)
{
    const struct oracle *oracle = &run->oracle;
    const uint32_t id = id_of(item);
    if (id >= ITEMS_MAX || oracle->put[id] == NOTHING)
        fail(run, state, "delivered an item that was never put", id, item->seq);
    if (!body_matches(run->seed, id, item->body, item->length))
        fail(run, state, "delivered an item with an altered body", id, item->seq);
    if (oracle->ack[id] == DURABLE && item->seq == oracle->acked_seq[id])
        fail(run, state, "a durable ack was undone", id, item->seq);
    if (oracle->duplicated[id])
        return;
    if (oracle->ack[id] == DURABLE || oracle->dead[id] == RESOLVED)
        fail(run, state, "a durable move was undone", id, item->seq);
    if (oracle->delay[id] >= DURABLE && oracle->due[id] > after->clock_ns)
        fail(run, state, "a durable delay was undone", id, item->seq);
}

/* Reserves all ready items and acks each with probability 1 / `one_in`. Returns the number of acks.
 */
static uint64_t deliver_ready(const struct run *run, struct shadow *after, int state,
                              struct mpq_consumer *consumer, unsigned one_in, uint8_t *seen)
{
    struct mpq_error error;
    uint64_t last = 0, acks = 0;
    for (;;) {
        struct mpq_item item;
        mpq_status status = mpq_reserve_try(consumer, &item, &error);
        if (status == MPQ_EMPTY)
            return acks;
        /* Reporting the item takes the place of delivering it. */
        if (status == MPQ_CORRUPT && run->flipped && seen[run->flip_item]++ == 0) {
            counted.sum[FLIPPED]++;
            continue;
        }
        /* The consumer must first move items, or leave the segment of an oversized item. */
        if (status == MPQ_AGAIN) {
            status = mpq_reserve_wait(consumer, &no_timeout, &error);
            if (status == MPQ_OK)
                continue;
        }
        if (status != MPQ_OK)
            fail(run, state, error.message, status, last);
        check_delivery(run, after, state, &item);
        if (!is_in_order(&item, &last))
            fail(run, state, "out of order", item.seq, last);
        const uint32_t id = id_of(&item);
        mpq_segment_release(item.segment);
        if (shadow_random(after) % one_in != 0)
            continue;
        if (seen[id]++ > run->oracle.moves[id])
            fail(run, state, "delivered twice", id, item.seq);
        if (mpq_ack(consumer, item.seq, item.token, &error) != MPQ_OK)
            fail(run, state, error.message, 0, 0);
        acks++;
    }
}

/* Acks the ready items, then advances the clock and acks the delayed ones. Returns the consumer. */
static struct mpq_consumer *deliver_all(const struct run *run, struct shadow *after, int state,
                                        struct mpq_queue *queue, uint8_t *seen)
{
    struct mpq_error error;
    struct mpq_consumer *consumer;
    struct mpq_stats first, last;
    uint64_t ready = 0;
    mpq_stats_get(queue, &first);
    if (mpq_consumer_open(queue, &no_timeout, &consumer, &error) != MPQ_OK)
        fail(run, state, error.message, 0, 0);
    /* This consumer commits new marks, which must not revive those that the crash undid. It is
     * supervised, because counting an attempt would overwrite a wrong mark. */
    const bool keeps_items = run->has_slow_items && state % 2 == 0;
    if (keeps_items) {
        mpq_supervise(consumer, run->options.max_attempts);
        ready = deliver_ready(run, after, state, consumer, 2, seen);
        if (mpq_consumer_close(consumer, &error) != MPQ_OK)
            fail(run, state, error.message, 0, 0);
        mpq_consumer_free(consumer);
        if (mpq_consumer_open(queue, &no_timeout, &consumer, &error) != MPQ_OK)
            fail(run, state, error.message, 0, 0);
    }
    ready += deliver_ready(run, after, state, consumer, 1, seen);
    after->clock_ns += 1000 * TICK_NS;
    const uint64_t delayed = deliver_ready(run, after, state, consumer, 1, seen);
    mpq_stats_get(queue, &last);
    const uint64_t dead = last.dead_items - first.dead_items;
    const uint64_t others =
        dead + last.gap_items - first.gap_items + last.lost_items - first.lost_items;
    if (first.depth != ready + delayed + others)
        fail(run, state, "the depth was wrong", first.depth, ready + delayed + others);
    /* If the crash undid a compaction, only a consumer can restore the originals' due times. */
    uint64_t duplicates = 0;
    for (uint32_t id = 0; run->compactions != 0 && id < run->oracle.items; id++)
        duplicates += seen[id] > 1 ? seen[id] - 1u : 0;
    /* While it keeps items in flight, the consumer delays those that keep crashing it. The power
     * cut may have interrupted a reserve, and so added an attempt. */
    uint64_t separated = 0;
    for (uint32_t id = 0; keeps_items && id < run->oracle.items; id++)
        separated += seen[id] != 0 && run->oracle.attempts[id] + 1 >= 3;
    if (first.delayed_items + duplicates + separated < delayed ||
        first.delayed_items > delayed + dead)
        fail(run, state, "the number of delayed items was wrong", first.delayed_items, delayed);
    if (last.backlog_bytes != 0 || last.lost_segments != 0)
        fail(run, state, "wrong backlog_bytes or lost_segments after the drain", last.backlog_bytes,
             last.lost_segments);
    counted.sum[DELAYED] += delayed;
    return consumer;
}

static void drain(const struct run *run, struct shadow *after, int state)
{
    const struct oracle *oracle = &run->oracle;
    struct mpq_error error;
    mpq_status status;
    static uint8_t seen[ITEMS_MAX], dead_letters[ITEMS_MAX];
    memset(seen, 0, sizeof seen);
    struct mpq_queue *queue = attach(after, &run->options, 0, &status, &error);
    /* Crash only during the open, because the oracle does not track the acks of the drain. */
    after->crash_at = 0;
    counted.sum[FULL_DISKS] += after->full != 0;
    after->full = 0;
    if (status == MPQ_NOT_A_QUEUE && oracle->items == 0)
        return; /* The crash happened before the queue was created. */
    if (status != MPQ_OK)
        fail(run, state, error.message, status, 0);
    counted.sum[HELD] += mpq_consumer_record_read(queue->control).held_items;
    counted.sum[DETACHED] += mpq_load(queue->control->held_segments);
    struct mpq_consumer *consumer = deliver_all(run, after, state, queue, seen);
    counted.sum[DISCARDED] += corrupt_check_torn(run, state, queue, seen);
    dead_letters_drain(run, after, state, queue, consumer, dead_letters);
    for (uint32_t id = 0; id < oracle->items; id++) {
        counted.sum[DEAD_LETTERS] += dead_letters[id];
        counted.sum[IN_BOTH] += dead_letters[id] != 0 && seen[id];
        if (oracle->put[id] == DURABLE && oracle->ack[id] == NOTHING && !oracle->dropped[id] &&
            !seen[id] && dead_letters[id] == 0)
            fail(run, state, "an item was lost", id, oracle->seq[id]);
        uint32_t first = oracle->batch_first[id], count = oracle->batch_count[id];
        if (id != first || count < 2)
            continue;
        uint32_t there = 0, acked = 0;
        for (uint32_t i = first; i < first + count; i++) {
            there += seen[i] != 0;
            acked += oracle->ack[i] != NOTHING || oracle->dead[i] != NOTHING ||
                     dead_letters[i] != 0 || oracle->moves[i] != 0;
        }
        if (acked == 0 && there != 0 && there != count)
            fail(run, state, "only part of a batch survived", first, there);
    }
    struct mpq_stats stats;
    mpq_stats_get(queue, &stats);
    if (stats.lost_items != run->flipped || stats.depth != 0)
        fail(run, state, "wrong lost_items or depth after the drain", stats.lost_items,
             stats.depth);
    uint64_t seq = 0;
    if (!put_one(run, state, queue, consumer, "next", &seq))
        fail(run, state, "the drained queue is still full", 0, 0);
    if (seq <= oracle->max_seq)
        fail(run, state, "a sequence number was reused", seq, oracle->max_seq);
    const uint64_t fresh = run->flipped ? 0 : retry_all(run, state, queue, seen, dead_letters, seq);
    (void)mpq_consumer_close(consumer, &error);
    (void)mpq_close(queue, &no_timeout, &error);
    mpq_consumer_free(consumer);
    mpq_free(queue);
    /* With the same boot id, the control file is trusted and no recovery runs. */
    queue = attach(after, &run->options, 0, &status, &error);
    if (status != MPQ_OK)
        fail(run, state, error.message, status, 0);
    uint64_t recoveries = stats.recoveries;
    mpq_stats_get(queue, &stats);
    if (stats.depth != 1 + fresh || stats.lost_items != run->flipped ||
        stats.recoveries != recoveries)
        fail(run, state, "the second open found a different state", stats.depth, stats.recoveries);
    (void)mpq_close(queue, &no_timeout, &error);
    mpq_free(queue);
}

/* Counts a crash state unless the same run produced identical files before. */
static void count_distinct(const struct run *run, uint64_t hash)
{
    static uint64_t *hashes, seed;
    static size_t count;
    if (seed != run->seed)
        count = 0;
    seed = run->seed;
    for (size_t i = 0; i < count; i++)
        if (hashes[i] == hash)
            return;
    if ((hashes = realloc(hashes, (count + 1) * sizeof *hashes)) == nullptr)
        exit(2);
    hashes[count++] = hash;
    counted.sum[DISTINCT] += hash != 0; /* all runs share the empty directory */
}

/* Returns true if the state has a complete control file, and fills the holes in that file. */
static bool has_control(const struct run *run, const char *path)
{
    char name[300];
    struct stat now;
    snprintf(name, sizeof name, "%s/control", path);
    const int fd = open(name, O_RDWR);
    if (fd < 0)
        return false;
    const bool complete = fstat(fd, &now) == 0 &&
                          (uint64_t)now.st_size == mpq_control_bytes(&run->options) &&
                          posix_fallocate(fd, 0, now.st_size) == 0;
    close(fd);
    return complete;
}

/* Checks a crash state. Recovery may crash up to three times, each time producing a new state. */
static void verify(struct run *run, int state, char path[256])
{
    for (volatile int depth = 0;; depth = depth + 1) {
        struct shadow *after = calloc(1, sizeof *after);
        if (after == nullptr)
            exit(2);
        shadow_start(after, path, run->seed * 7919 + (uint64_t)state * 31 + (uint64_t)depth);
        /* Each boot has a later time, because quarantined files are named by it. */
        after->clock_ns = run->world->clock_ns + (1 + (uint64_t)depth) * 1000 * MPQ_MS;
        counted.sum[STATES]++;
        after->full = state % 4 == 3 && has_control(run, path);
        if (depth < 3 && shadow_random(after) % 3 == 0)
            after->crash_at = 1 + shadow_random(after) % (after->full ? 60 : 40);
        corrupt_note_intact(run, path);
        shadow_adopt(after);
        if (setjmp(after->crash) == 0) {
            drain(run, after, state);
            shadow_end(after);
            free(after);
            return;
        }
        mpq_guard_top = nullptr;
        counted.sum[RECUTS]++;
        char name[32], next[256];
        snprintf(name, sizeof name, "again%d", depth);
        wipe(name, next);
        count_distinct(run,
                       shadow_crash(after, next, (unsigned)(shadow_random(after) % 5) * 25, 4096));
        shadow_end(after);
        free(after);
        strcpy(path, next);
    }
}

static void run_seed(uint64_t seed)
{
    static const unsigned percents[] = {0, 10, 50, 90, 100};
    struct run *run = calloc(1, sizeof *run);
    struct shadow *world = calloc(1, sizeof *world);
    char path[256], image[256];
    if (run == nullptr || world == nullptr)
        exit(2);
    workers_replay("power %llu 1 %d v", (unsigned long long)seed, images);
    wipe("live", path);
    alarm(120);
    shadow_start(world, path, seed);
    shadow_adopt(world);
    run->world = world;
    run->seed = seed;
    run->last_item[0] = run->last_item[1] = run->flip_item = -1;
    mpq_options_default(&run->options);
    run->options.segment_size = 65536;
    run->options.max_segments = 4 + (uint32_t)(shadow_random(world) % 6);
    run->options.keep_segments = (uint32_t)(shadow_random(world) % 3);
    run->options.window_items = shadow_random(world) % 4 != 0 ? 64 : 256;
    run->options.max_members = 8;
    run->options.interval_items = 5;
    run->durability = run->options.durability = (uint32_t)(shadow_random(world) % 4);
    if (seed % 2 != 0)
        run->options.key_window = 1 + (uint32_t)(shadow_random(world) % 100);
    dead_letters_begin(run);
    consumer_begin(run);
    world->crash_at = 20 + shadow_random(world) % 900;
    if (setjmp(world->crash) == 0)
        play(run);
    mpq_guard_top = nullptr;
    world->crash_at = 0;
    consumer_interrupted(run);
    counted.sum[SMALL_SEGMENTS] += world->limited_files;
    counted.sum[HOLES] += world->holes;
    counted.sum[KILLS] += run->kills;
    counted.sum[COMPACTIONS] += run->compactions;
    for (int state = 0; state <= images; state++) { /* The extra state has a flipped bit. */
        unsigned percent = state == 0 ? 0 : percents[shadow_random(world) % 5];
        unsigned unit = shadow_random(world) % 3 == 0 ? 512 : 4096;
        alarm(120);
        wipe("state", image);
        count_distinct(run, shadow_crash(world, image, percent, unit));
        run->flipped = state == images && corrupt_flip(run, state, image, percent == 100);
        if (verbose)
            fprintf(stderr, "seed %llu state %d policy %u percent %u unit %u items %u calls %llu\n",
                    (unsigned long long)seed, state, run->durability, percent, unit,
                    run->oracle.items, (unsigned long long)world->calls);
        verify(run, state, image);
    }
    counted.sum[UNDECIDED] += world->undecided;
    shadow_end(world);
    free(world);
    free(run);
}

/* Runs a range of seeds in a child process, because crashed handles are never closed. */
static int run_seeds(uint64_t from, uint64_t to, struct counters *counters)
{
    int counts[2], status = 0;
    if (pipe(counts) != 0)
        return 2;
    pid_t child = fork();
    if (child == 0) {
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        for (uint64_t seed = from; seed < to; seed++)
            run_seed(seed);
        _exit(write(counts[1], &counted, sizeof counted) == sizeof counted ? 0 : 2);
    }
    close(counts[1]);
    struct counters theirs;
    if (read(counts[0], &theirs, sizeof theirs) == sizeof theirs)
        for (int i = 0; i < COUNTERS; i++)
            counters->sum[i] += theirs.sum[i];
    close(counts[0]);
    if (waitpid(child, &status, 0) == child && WIFEXITED(status) && WEXITSTATUS(status) == 0)
        return 0;
    fprintf(stderr, "the child of seeds %llu.. ended with wait status %x\n",
            (unsigned long long)from, (unsigned)status);
    return 1;
}

static int work(unsigned worker, struct counters *counters)
{
    const char *root = getenv("MPQ_CRASH_DIR");
    snprintf(base, sizeof base, "%s/mpq-power-%d", root != nullptr ? root : "/dev/shm", getpid());
    if (mkdir(base, 0700) != 0)
        return 2;
    for (uint64_t seed = first_seed + worker * SEEDS_PER_CHILD; seed < first_seed + seeds;
         seed += WORKERS * SEEDS_PER_CHILD)
        if (run_seeds(seed, mpq_min64(seed + SEEDS_PER_CHILD, first_seed + seeds), counters) != 0)
            return 1;
    static const char *const names[] = {"live", "state", "again0", "again1", "again2"};
    for (size_t i = 0; i < sizeof names / sizeof *names; i++) {
        char path[256];
        wipe(names[i], path);
        (void)rmdir(path);
    }
    (void)rmdir(base);
    return 0;
}

int main(int argc, char **argv)
{
    if (argc < 4) {
        fprintf(stderr, "usage: power FIRST_SEED RUNS STATES [v]\n");
        return 2;
    }
    first_seed = strtoull(argv[1], nullptr, 10);
    seeds = strtoull(argv[2], nullptr, 10);
    images = atoi(argv[3]);
    verbose = argc > 4;
    struct counters total;
    const int rc = workers_run(work, &total);
    workers_report_short_run(total.sum[STATES], 21000, "crash states");
    printf("power: seeds %llu..%llu, %llu crash states, %llu distinct crash states, %llu dead "
           "letters, %llu of them also in the queue, %llu crashes during recovery, %llu unsynced "
           "blocks, %llu flipped bits reported, %llu intact items quarantined, %llu recoveries on "
           "a full disk, %llu held items, %llu detached segments, %llu delayed items, "
           "%llu compactions, %llu smaller segments, %llu holes, %llu killed consumers, %s\n",
           (unsigned long long)first_seed, (unsigned long long)(first_seed + seeds - 1),
           (unsigned long long)total.sum[STATES], (unsigned long long)total.sum[DISTINCT],
           (unsigned long long)total.sum[DEAD_LETTERS], (unsigned long long)total.sum[IN_BOTH],
           (unsigned long long)total.sum[RECUTS], (unsigned long long)total.sum[UNDECIDED],
           (unsigned long long)total.sum[FLIPPED], (unsigned long long)total.sum[DISCARDED],
           (unsigned long long)total.sum[FULL_DISKS], (unsigned long long)total.sum[HELD],
           (unsigned long long)total.sum[DETACHED], (unsigned long long)total.sum[DELAYED],
           (unsigned long long)total.sum[COMPACTIONS],
           (unsigned long long)total.sum[SMALL_SEGMENTS], (unsigned long long)total.sum[HOLES],
           (unsigned long long)total.sum[KILLS], rc == 0 ? "0 violations" : "FAILED");
    return rc;
}
