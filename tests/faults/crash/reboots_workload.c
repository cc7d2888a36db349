/* reboots_workload.c - The operations of a run, and the checks of their results.
 *
 * An audit drains the queue and its dead letters. Audits happen at random and end every run.
 *
 * - An accepted item is delivered, unless a power cut came before it was durable.
 * - An ack is not undone, unless a power cut came before it was durable.
 * - An item that one audit did not find does not appear later.
 * - No item is altered, counted as lost or given a sequence number that was used before.
 * - An item keeps its ID, even if it is moved. Only real items are counted as torn.
 * - New items are delivered in order, and a reserve finds nothing only if none is ready.
 * - An item is not delivered while it is in flight or delayed.
 * - An item's attempts do not exceed its deliveries, and a kill does not reset them.
 * - A batch is atomic, and a repeated deduplication key returns the original sequence number.
 * - The depth is exact. After an audit, the queue has freed its segments and accepts an item.
 * - A successful change of the options is durable.
 * - A call fails only while the disk is full, while system calls fail, or after a failed flush.
 *
 * Corruption of the control file, a segment header or one slot of meta has no effect on these
 * guarantees. Without the keys file, duplicates are allowed. After the following kinds of
 * corruption, neither batch atomicity nor deduplication is checked:
 *
 * - A flipped bit in a frame may cost up to one batch, which must be counted as lost or torn.
 * - A destroyed segment may cost the items that it contained, and some loss must be counted.
 *   The newest segment is an exception, because no other file may record its items.
 * - A destroyed cursor file costs no item, but acks and the counts of lost items may be wrong. */
#include <glob.h>
#include <string.h>

#include "shm/handle.h"
#include "log/flush.h"
#include "../../support/core_calls.h"

#include "reboots.h"

#define ITEMS_MAX 8192
#define BODY_MAX 80000
#define BATCH_MAX 8
#define SLOW_MAX 16
#define MAX_ATTEMPTS 3
#define DRAINED_FILES_MAX 4 /* the last segment, a prepared one and two that are kept for reuse */

struct item {
    enum promise put, ack;
    uint64_t acked_seq; /* the copy of the item that `ack` refers to, or 0 if none was acked */
    uint64_t accepted_at; /* the value of `accepted` after the last successful put */
    uint64_t seq; /* returned by the last successful put */
    uint64_t first_seq, epoch; /* of the first put, or 0 if it failed */
    uint64_t puts_before; /* the value of put_count at the item's first put */
    uint64_t due_ns; /* the due time of the first put, or 0 */
    uint64_t retry_seq, retry_ns; /* the copy that was last nacked with a delay, and its due time */
    enum promise retry;
    uint32_t puts, deliveries;
    uint64_t attempted_seq; /* the copy that was delivered last, or 0 if its count may be reset */
    uint32_t attempts; /* of that copy */
    uint32_t batch; /* the first item of its batch */
    bool may_split; /* Part of the batch that starts here was delivered or put again on its own. */
    unsigned boot; /* of the first put */
    bool exposed; /* A segment that contained the item was corrupted. */
    bool absent; /* An audit did not find the item. */
};

struct delivery {
    uint64_t seq, token;
    uint32_t id, attempts;
};

static const struct mpq_call no_wait = {0, nullptr, nullptr},
                             no_timeout = {UINT64_MAX, nullptr, nullptr};
static thread_local struct mpq_error error;
static thread_local uint64_t began_at; /* the value of `accepted` when the operation began */
static uint64_t put_count, accepted; /* items in attempted puts and in successful puts */
static uint64_t max_seq;
static struct mpq_options options;
static struct mpq_queue *handles[PROCESSES];
static struct mpq_consumer *consumer;
static struct item items[ITEMS_MAX];
static struct delivery slow[SLOW_MAX]; /* in flight until a later operation */
static uint32_t item_count, slow_count;
static uint32_t unfinished_reserves; /* An interrupted call may have counted attempts. */
static bool created, options_stored;

void operation_begin(void)
{
    began_at = accepted;
}

bool was_created(void)
{
    return created;
}

bool is_open(void)
{
    return handles[process] != nullptr;
}

/* Returns how many items the corruption so far may have cost. */
static uint64_t loss_limit(void)
{
    /* Without the cursor, reclaimed items and skipped sequence numbers can look like a loss. */
    if (injected[CURSOR_LOSS] != 0)
        return UINT64_MAX / 2;
    /* A segment can also contain several requeued copies of an item. */
    return injected[SEGMENT_LOSS] != 0 ? 4 * put_count + 1 : injected[BIT_FLIPS] * BATCH_MAX;
}

/* Returns whether an injected fault explains a failure. */
static bool is_injected(mpq_status status)
{
    const bool io_error = status == MPQ_FLUSH_FAILED || status == MPQ_SYSTEM;
    return (world.full && status == MPQ_NO_SPACE) ||
           (may_be_poisoned && (io_error || status == MPQ_POISONED)) ||
           (errors_active() && (io_error || status == MPQ_MEMORY));
}

/* Returns whether a call succeeded. Ends the run if nothing explains its failure. */
static bool ok(mpq_status status)
{
    if (status == MPQ_OK)
        return true;
    TRACE("  %s: %s\n", mpq_status_name(status), error.message);
    if (has(PREEMPTION) &&
        (status == MPQ_TIMEOUT || status == MPQ_LOCK_TIMEOUT || status == MPQ_CONSUMER_BUSY))
        return false;
    if (status == MPQ_FULL || (status == MPQ_CORRUPT && loss_limit() != 0) ||
        (status == MPQ_STALE && has(LEASES)))
        return false;
    if (!is_injected(status))
        fail(error.message, status, 0);
    counted->sum[FAILED_CALLS]++;
    return false;
}

void settle_puts(enum promise outcome)
{
    for (uint32_t id = 0; id < item_count; id++)
        if (items[id].put == UNTIL_POWER_CUT &&
            (outcome == UNCERTAIN || items[id].accepted_at <= began_at))
            items[id].put = outcome;
}

void settle_acks(enum promise outcome)
{
    for (uint32_t id = 0; id < item_count; id++) {
        if (items[id].ack == UNTIL_POWER_CUT)
            items[id].ack = outcome;
        if (items[id].retry == UNTIL_POWER_CUT)
            items[id].retry = outcome;
        if (outcome == UNCERTAIN)
            items[id].attempted_seq = 0;
    }
}

void forget_acks(void)
{
    settle_acks(UNCERTAIN);
    for (uint32_t id = 0; id < item_count; id++)
        items[id].ack = items[id].retry = UNCERTAIN;
}

/* Writes the body of an item and returns its length. */
static uint32_t make_body(uint32_t id, uint8_t *body)
{
    const uint64_t mix = mpq_xxh64(&id, sizeof id, seed);
    const bool large = has(LARGE_ITEMS) && mix % 8 == 0;
    const uint32_t limit = large ? BODY_MAX - 4 : mix % 4 == 1 ? 6000 : 300;
    const uint32_t length = 4 + (uint32_t)(mix >> 32) % limit;
    memset(body, (uint8_t)(mix >> 8), length);
    memcpy(body, &id, sizeof id);
    return length;
}

void expose_items(const uint8_t *bytes, size_t length)
{
    static uint8_t body[BODY_MAX];
    for (uint32_t id = 0; id < item_count; id++)
        items[id].exposed |=
            memmem(bytes, length, body, mpq_min64(make_body(id, body), 32)) != nullptr;
}

/* ---- Opening and closing */

static bool open_queue(void)
{
    if (handles[process] != nullptr)
        return true;
    const struct mpq_open_args args = {
        .path = world.root, .create = !created, .options = options, .io = &world.io};
    struct mpq_queue *queue;
    TRACE("  open\n");
    if (!ok(mpq_open(&args, &no_timeout, &queue, &error)))
        return false;
    mpq_semaphore_open(queue, nullptr);
    struct mpq_event_info info;
    if ((mpq_events_take(queue, &info) & MPQ_EVENT_END_UNKNOWN) != 0 && loss_limit() == 0)
        fail("the newest segment was reported as missing", 0, 0);
    struct mpq_options stored;
    mpq_options_get(queue, &stored);
    if (options_stored &&
        (stored.durability != options.durability || stored.max_segments != options.max_segments ||
         stored.max_attempts != options.max_attempts || stored.retain_ns != options.retain_ns))
        fail("a change of the options was undone", stored.durability, options.durability);
    handles[process] = queue;
    return created = true;
}

static bool open_consumer(void)
{
    return open_queue() && (consumer != nullptr ||
                            ok(mpq_consumer_open(handles[CONSUMER], &no_wait, &consumer, &error)));
}

void forget_handles(void)
{
    handles[process] = nullptr;
    if (process == CONSUMER) {
        consumer = nullptr;
        slow_count = 0;
    }
}

void close_queue(void)
{
    if (process == CONSUMER && consumer != nullptr) {
        if (ok(mpq_consumer_close(consumer, &error)) && !may_be_poisoned)
            settle_acks(DURABLE);
        mpq_consumer_free(consumer);
    }
    if (handles[process] != nullptr) {
        (void)ok(mpq_close(handles[process], &no_timeout, &error));
        mpq_free(handles[process]);
    }
    forget_handles();
}

/* ---- Producing and administration */

static void add_extension(struct mpq_item_in *item, uint8_t *ext, uint16_t type, uint64_t value)
{
    const uint16_t head[2] = {type, sizeof value};
    memcpy(ext + item->ext_length, head, sizeof head);
    memcpy(ext + item->ext_length + sizeof head, &value, sizeof value);
    item->ext = ext;
    item->ext_length += 16;
}

static mpq_status put_batch(const struct mpq_item_in *batch, uint32_t count, uint64_t *seqs)
{
    struct mpq_queue *queue = handles[process];
    struct mpq_dedup_batch keyed;
    uint64_t ticket;
    mpq_status status;
    if (options.key_window == 0) {
        status = mpq_put_batch(queue, batch, count, &no_wait, seqs, &ticket, &error);
        for (uint32_t i = 1; i < count; i++)
            seqs[i] = seqs[0] + i;
    } else if ((status = mpq_dedup_batch_init(queue, &keyed, batch, count, &error)) == MPQ_OK) {
        status = mpq_put_dedup(queue, &keyed, &no_wait, &ticket, &error);
        for (uint32_t i = 0; i < count; i++)
            seqs[i] = keyed.keys[i].seq;
        mpq_dedup_batch_free(queue, &keyed);
    }
    return status == MPQ_FLUSH ? mpq_put_flush(queue, ticket, &no_timeout, &error) : status;
}

/* Puts new items, or repeats earlier puts with the same keys. Returns whether it succeeded. */
static bool put_items(uint32_t first, uint32_t count)
{
    uint8_t bodies[BATCH_MAX][BODY_MAX];
    uint8_t exts[BATCH_MAX][32] = {};
    struct mpq_item_in batch[BATCH_MAX];
    const bool is_new = first == item_count, delayed = chance(DELAYS, 8);
    if (first + count > ITEMS_MAX)
        fail("ITEMS_MAX is too small", first, count);
    item_count += is_new ? count : 0;
    for (uint32_t i = 0; i < count; i++) {
        if (is_new)
            items[first + i] = (struct item){.puts_before = put_count,
                                             .batch = first,
                                             .boot = boot,
                                             .due_ns = delayed ? elapsed_ns() + HOUR_NS : 0};
        items[items[first + i].batch].may_split |= !is_new;
        items[first + i].absent = false;
        items[first + i].puts++;
        put_count++;
        batch[i] = (struct mpq_item_in){
            .body = bodies[i], .length = make_body(first + i, bodies[i]), .delayed = delayed};
        if (options.key_window != 0)
            add_extension(&batch[i], exts[i], MPQ_EXT_KEY, first + i);
        if (delayed)
            add_extension(&batch[i], exts[i], MPQ_EXT_NOT_BEFORE,
                          SHADOW_WALL_NS + world.clock_ns + HOUR_NS);
    }
    const struct item before = items[first];
    const uint64_t used_seq = max_seq;
    const bool durable = mpq_visible_is_durable(handles[process]);
    uint64_t seqs[BATCH_MAX] = {};
    const mpq_status status = put_batch(batch, count, seqs);
    TRACE("  put item %u count %u seq %llu delayed %d\n", first, count, (unsigned long long)seqs[0],
          delayed);
    if ((status == MPQ_TOO_LARGE && count > 1) || !ok(status))
        return false;
    if (is_new && seqs[0] <= used_seq)
        fail("a sequence number was reused", seqs[0], used_seq);
    /* Dead-lettering or losing an item releases its key. Unfinished puts may have added later keys.
     */
    if (!has(DEAD_LETTERS) && loss_limit() + injected[KEYS_LOSS] == 0 && before.put != UNCERTAIN &&
        seqs[0] != before.seq &&
        put_count - before.puts_before + PROCESSES * BATCH_MAX <= options.key_window)
        fail("a duplicate was accepted", first, seqs[0]);
    for (uint32_t i = 0; i < count; i++) {
        struct item *item = &items[first + i];
        item->seq = seqs[i];
        if (is_new) {
            item->first_seq = seqs[i];
            item->epoch = handles[process]->control->epoch;
        }
        item->accepted_at = ++accepted;
        max_seq = mpq_max64(max_seq, seqs[i]);
        if (item->put != DURABLE)
            item->put =
                durable && mpq_visible_is_durable(handles[process]) ? DURABLE : UNTIL_POWER_CUT;
    }
    return true;
}

void put(void)
{
    if (!open_queue())
        return;
    if (item_count != 0 && chance(DEDUPLICATION, 4))
        put_items(item_count - 1 - below(item_count < 12 ? item_count : 12), 1);
    else
        put_items(item_count, below(2) == 0 ? 1 : 1 + below(BATCH_MAX));
}

void flush(void)
{
    if (open_queue() && ok(mpq_flush(handles[process], &no_timeout, &error)))
        settle_puts(DURABLE);
}

static void choose_options(void)
{
    options.durability = below(4);
    options.max_segments = 6 + below(8);
    options.keep_segments = below(3);
    options.max_attempts = chance(DEAD_LETTERS, 2) ? MAX_ATTEMPTS : 0;
    options.retain_ns = chance(RETENTION, 2) ? HOUR_NS : 0;
    TRACE("  durability %u max_segments %u keep_segments %u max_attempts %u retain %d\n",
          options.durability, options.max_segments, options.keep_segments, options.max_attempts,
          options.retain_ns != 0);
}

void workload_begin(void)
{
    mpq_options_default(&options);
    options.segment_size = 65536;
    options.window_items = 64;
    options.max_members = 8;
    options.interval_items = 20;
    options.lease_timeout_ns = has(LEASES) ? HOUR_NS / 2 : 0;
    options.key_window = has(DEDUPLICATION) ? 1 + below(100) : 0;
    choose_options();
}

void change_options(void)
{
    const uint32_t given = MPQ_GIVEN_DURABILITY | MPQ_GIVEN_MAX_SEGMENTS | MPQ_GIVEN_KEEP_SEGMENTS |
                           MPQ_GIVEN_MAX_ATTEMPTS | MPQ_GIVEN_RETAIN;
    options_stored = false;
    choose_options();
    options_stored =
        open_queue() && ok(mpq_options_set(handles[process], given, &options, &no_timeout, &error));
    if (options_stored && options.durability != MPQ_DURABILITY_NONE)
        settle_puts(DURABLE);
}

void repair(void)
{
    struct mpq_repair_report report;
    for (uint32_t id = 0; id < item_count; id++)
        items[id].attempted_seq = 0; /* Like a reboot, a repair may forget a first attempt. */
    /* A repair must work even if the queue cannot be opened, and then it starts from the cursor. */
    if (errors_active())
        settle_acks(UNCERTAIN);
    if (ok(mpq_repair_queue(world.root, &world.io, false, &no_timeout, &report, &error)) &&
        report.lost_items > loss_limit())
        fail("a repair counted items as lost", report.lost_items, 0);
}

/* ---- Consuming */

/* Checks that every ready item below `seq` has been delivered at least once. */
static void check_none_skipped(uint64_t seq)
{
    if (loss_limit() != 0 || may_be_poisoned)
        return;
    for (uint32_t id = 0; id < item_count; id++) {
        const struct item *item = &items[id];
        if (item->put != UNCERTAIN && item->puts == 1 && item->deliveries == 0 &&
            item->due_ns == 0 && item->seq < seq && item->accepted_at <= began_at)
            fail(seq == UINT64_MAX ? "a ready item was not found" : "a ready item was skipped", id,
                 seq);
    }
}

static void check_id(uint32_t id, const struct mpq_item *item)
{
    const struct item *known = &items[id];
    if (known->first_seq == 0 || injected[SEGMENT_LOSS] != 0)
        return;
    if (item->origin_seq != known->first_seq || item->epoch != known->epoch)
        fail("the ID of an item changed", id, item->epoch);
}

/* Checks that the consumer was allowed to deliver the item now. */
static void check_turn(uint32_t id, const struct mpq_item *item)
{
    struct item *known = &items[id];
    const uint64_t now_ns = elapsed_ns();
    if (known->puts == 1 && now_ns < known->due_ns)
        fail("a delayed item was delivered early", id, known->due_ns - now_ns);
    if (known->retry != UNCERTAIN && known->retry_seq == item->seq && now_ns < known->retry_ns)
        fail("a retry was delivered early", id, known->retry_ns - now_ns);
    if (item->attempts > known->deliveries + unfinished_reserves)
        fail("an item has more attempts than deliveries", id, item->attempts);
    if (known->attempted_seq == item->seq && item->attempts <= known->attempts)
        fail("an attempt was not counted", id, item->attempts);
    known->attempted_seq = may_be_poisoned ? 0 : item->seq;
    known->attempts = item->attempts;
    for (uint32_t i = 0; i < slow_count && !has(LEASES); i++)
        if (slow[i].seq == item->seq)
            fail("an item in flight was delivered again", id, item->seq);
    if (known->deliveries == 1 && known->puts == 1 && known->due_ns == 0)
        check_none_skipped(item->seq);
}

/* Checks a reserved item and releases its segment. */
static struct delivery receive(struct mpq_consumer *from, struct mpq_item item)
{
    static uint8_t body[BODY_MAX];
    uint32_t id;
    memcpy(&id, item.body, sizeof id);
    TRACE("  reserved item %u seq %llu\n", id, (unsigned long long)item.seq);
    if (id >= item_count || item.length != make_body(id, body) ||
        memcmp(item.body, body, item.length) != 0)
        fail("an item was altered", id, item.seq);
    mpq_segment_release(item.segment);
    items[id].deliveries++;
    /* A repeated put can create a second item, which has another ID. */
    if (items[id].puts == 1 || (from == consumer && item.seq == items[id].first_seq))
        check_id(id, &item);
    if (from == consumer)
        check_turn(id, &item);
    if (items[id].absent)
        fail("an item appeared after an audit had not found it", id, item.seq);
    if (from == consumer && items[id].ack != UNCERTAIN && items[id].acked_seq == item.seq)
        fail("an ack was undone", id, item.seq);
    items[items[id].batch].may_split |= items[id].boot == boot;
    counted->sum[DELIVERIES]++;
    return (struct delivery){item.seq, item.token, id, item.attempts};
}

/* Reserves and checks the next ready item. Returns false if there is none. */
static bool reserve(struct mpq_consumer *from, struct delivery *delivery)
{
    struct mpq_item item;
    mpq_status status;
    for (int waits = 0;
         (status = mpq_reserve_try(from, &item, &error)) == MPQ_AGAIN || status == MPQ_CORRUPT;
         waits++) {
        if (waits == 1000)
            fail("a reserve makes no progress", 0, 0);
        if (status == MPQ_AGAIN)
            status = mpq_reserve_wait(from, &no_timeout, &error);
        if (!ok(status) && status != MPQ_CORRUPT)
            return false;
    }
    /* Delivery can pause for a suspended producer, or while an item is retried in isolation. */
    if (status == MPQ_EMPTY && from == consumer && !has(PREEMPTION) &&
        (slow_count == 0 || !has(DEAD_LETTERS)))
        check_none_skipped(UINT64_MAX);
    if (status == MPQ_EMPTY || !ok(status))
        return false;
    *delivery = receive(from, item);
    return true;
}

static void ack(struct delivery item)
{
    TRACE("  ack item %u\n", item.id);
    if (ok(mpq_ack(consumer, item.seq, item.token, &error))) {
        items[item.id].acked_seq = item.seq;
        items[item.id].ack = may_be_poisoned ? UNCERTAIN : UNTIL_POWER_CUT;
    }
}

static void delay(struct delivery item)
{
    TRACE("  delay item %u\n", item.id);
    struct item *known = &items[item.id];
    known->retry = UNCERTAIN;
    known->retry_seq = item.seq;
    known->retry_ns = elapsed_ns() + HOUR_NS;
    /* The last attempt has no delay. If an allocation fails, the delay is kept only in memory. */
    const bool may_be_ignored =
        (has(DEAD_LETTERS) && item.attempts >= MAX_ATTEMPTS) || errors_active();
    if (ok(mpq_nack_delayed(consumer, item.seq, item.token, true, HOUR_NS, &error)) &&
        !may_be_poisoned && !may_be_ignored)
        known->retry = UNTIL_POWER_CUT;
}

static void handle(struct delivery item)
{
    bool settled = true;
    if (slow_count < SLOW_MAX && chance(SLOW_ITEMS, 10)) {
        slow[slow_count++] = item;
    } else if (chance(DELAYS, 10)) {
        delay(item);
    } else if (chance(REQUEUES, 10)) {
        TRACE("  requeue item %u\n", item.id);
        settled = ok(mpq_requeue(consumer, item.seq, item.token, &error));
    } else if (chance(DEAD_LETTERS, 12)) {
        TRACE("  dead-letter item %u\n", item.id);
        if ((settled = ok(mpq_dead_letter(consumer, item.seq, item.token, "bad", 3, &error))))
            items[item.id].put = DURABLE;
    } else if ((settled = below(8) != 0)) {
        ack(item);
    }
    if (!settled && mpq_is_in_flight(consumer, item.seq, item.token))
        (void)ok(mpq_nack(consumer, item.seq, item.token, &error));
}

/* A peek may report corruption only if the next reserve counts a loss. */
static void peek(void)
{
    struct mpq_item item;
    mpq_status status = mpq_consumer_peek(consumer, &item, &error);
    if (status == MPQ_OK) {
        const struct mpq_control *control = handles[CONSUMER]->control;
        const uint64_t seq = item.seq, delayed = mpq_load(control->delayed_items);
        mpq_segment_release(item.segment);
        if ((status = mpq_consumer_peek(consumer, &item, &error)) == MPQ_OK) {
            mpq_segment_release(item.segment);
            /* A delayed item can become due between the two calls. */
            if (item.seq != seq && mpq_load(control->delayed_items) >= delayed)
                fail("consecutive peeks found different items", seq, item.seq);
        }
    }
    if (status == MPQ_CORRUPT) {
        status = mpq_reserve_try(consumer, &item, &error);
        if (status == MPQ_OK || status == MPQ_EMPTY)
            fail("only a peek found corruption", status, 0);
    }
    if (status != MPQ_EMPTY && status != MPQ_AGAIN)
        (void)ok(status);
}

static void consume_batch(void)
{
    struct mpq_item batch[BATCH_MAX];
    struct delivery deliveries[BATCH_MAX];
    uint32_t count;
    mpq_status status = mpq_peek_many(consumer, batch, 1 + below(BATCH_MAX), &count, &error);
    if (status != MPQ_AGAIN && ok(status))
        while (count != 0)
            mpq_segment_release(batch[--count].segment);
    unfinished_reserves++;
    status = mpq_reserve_many_into(consumer, nullptr, batch, BATCH_MAX, 0, false, &count, &error);
    unfinished_reserves--;
    if (status == MPQ_EMPTY || status == MPQ_AGAIN || !ok(status))
        return;
    for (uint32_t i = 0; i < count; i++)
        deliveries[i] = receive(consumer, batch[i]);
    const bool failed = below(4) == 0;
    for (uint32_t i = 0; i < count; i++)
        if (failed)
            (void)ok(mpq_abandon(consumer, batch[i].seq, batch[i].token, MPQ_CAUSE_UNKNOWN,
                                 &error));
        else
            handle(deliveries[i]);
}

void consume(void)
{
    struct delivery item;
    if (!open_consumer())
        return;
    while (chance(BATCH_READS, 2))
        consume_batch();
    for (uint32_t left = 1 + below(20); left != 0; left--) {
        if (has(PEEKS))
            peek();
        if (!reserve(consumer, &item))
            break;
        handle(item);
    }
    if (slow_count != 0 && below(6) == 0)
        handle(slow[--slow_count]);
    if ((mpq_ack_needs_sync(consumer) || below(3) == 0) && ok(mpq_consumer_sync(consumer, &error)))
        settle_acks(DURABLE);
}

void checkpoint(void)
{
    if (open_consumer() && ok(mpq_checkpoint(consumer, &no_timeout, &error))) {
        settle_puts(DURABLE);
        settle_acks(DURABLE);
    }
}

/* Redrives dead letters until the queue is full. */
void redrive(void)
{
    char path[300];
    snprintf(path, sizeof path, "%s/dead", world.root);
    const struct mpq_open_args args = {.path = path, .options = options, .io = &world.io};
    struct mpq_queue *dead;
    struct mpq_consumer *reader;
    struct delivery item;
    uint32_t moved;
    if (!open_queue())
        return;
    const mpq_status status = mpq_open(&args, &no_timeout, &dead, &error);
    if (status == MPQ_NOT_A_QUEUE || !ok(status))
        return;
    mpq_semaphore_open(dead, nullptr);
    if (ok(mpq_flush(dead, &no_timeout, &error)) &&
        ok(mpq_consumer_open(dead, &no_wait, &reader, &error))) {
        while (reserve(reader, &item) &&
               ok(mpq_redrive(reader, &item.seq, &item.token, 1, handles[process], &no_wait, &moved,
                              &error)))
            items[item.id].put = DURABLE;
        (void)ok(mpq_consumer_close(reader, &error));
        mpq_consumer_free(reader);
    }
    (void)ok(mpq_close(dead, &no_timeout, &error));
    mpq_free(dead);
}

/* Checks that a fault explains each item that the drained queue has never delivered. */
static void check_absent_items(const struct mpq_stats *stats)
{
    uint64_t flipped = 0;
    bool destroyed = false;
    for (uint32_t id = 0; id < item_count; id++) {
        struct item *item = &items[id];
        item->absent = item->acked_seq == 0;
        const bool lost = item->absent && item->put != UNCERTAIN;
        destroyed |= lost && item->exposed;
        if (lost && !item->exposed && ++flipped > injected[BIT_FLIPS] * BATCH_MAX)
            fail("an item was lost", id, item->put);
        const struct item *first = &items[item->batch];
        if (item->absent != first->absent && !first->may_split && loss_limit() == 0)
            fail("only part of a batch survived", id, item->batch);
    }
    /* Corruption in an item that was flushed just before the power cut may count as a torn write.
     */
    const uint64_t reported = stats->lost_items + stats->torn_items;
    if (reported < mpq_max64(flipped, destroyed && !newest_destroyed) && injected[CURSOR_LOSS] == 0)
        fail("a loss was not reported", flipped, reported);
}

static size_t count_segment_files(void)
{
    char pattern[300];
    glob_t found = {};
    snprintf(pattern, sizeof pattern, "%s/{segment,making}-*", world.root);
    const size_t count = glob(pattern, GLOB_BRACE, nullptr, &found) == 0 ? found.gl_pathc : 0;
    globfree(&found);
    return count;
}

/* Acks every ready item, and checks that the depth predicted their number. */
static void drain(void)
{
    struct delivery item;
    struct mpq_stats before, after;
    uint64_t count = 0;
    mpq_stats_get(handles[CONSUMER], &before);
    for (; reserve(consumer, &item); count++)
        ack(item);
    mpq_stats_get(handles[CONSUMER], &after);
    count += after.dead_items - before.dead_items + after.gap_items - before.gap_items;
    if (before.depth - after.depth != count && loss_limit() == 0)
        fail("the depth was wrong", before.depth - after.depth, count);
}

void audit(void)
{
    struct mpq_stats stats;
    while (slow_count != 0)
        ack(slow[--slow_count]);
    /* A round without deliveries may still have dead-lettered an item or freed space. */
    for (int idle_rounds = 0; idle_rounds < 2;) {
        const uint64_t before = counted->sum[DELIVERIES];
        world.clock_ns = mpq_max64(world.clock_ns, latest_ns) + 2 * HOUR_NS;
        checkpoint();
        redrive();
        drain();
        idle_rounds = counted->sum[DELIVERIES] == before ? idle_rounds + 1 : 0;
    }
    mpq_stats_get(handles[CONSUMER], &stats);
    check_absent_items(&stats);
    if (stats.lost_items > loss_limit() || (loss_limit() == 0 && stats.lost_segments != 0))
        fail("items or segments were counted as lost", stats.lost_items, stats.lost_segments);
    if (stats.torn_items > 4 * put_count && loss_limit() == 0)
        fail("skipped sequence numbers were counted as torn items", stats.torn_items, put_count);
    if (stats.depth != 0 || stats.backlog_bytes != 0 || stats.delayed_items != 0 ||
        stats.ready_items != 0 || stats.reserved_items != 0 || stats.reserved_bytes != 0)
        fail("the drained queue has a backlog", stats.depth, stats.backlog_bytes);
    if (count_segment_files() > DRAINED_FILES_MAX)
        fail("the drained queue keeps too many segment files", count_segment_files(), 0);
    if (!put_items(item_count, 1))
        fail("the drained queue is full", 0, 0);
    counted->sum[AUDITED]++;
}
