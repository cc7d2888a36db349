/* bitrot_fixture.c - Build the fixture that bitrot corrupts. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#include "shm/control.h"
#include "ack/reclaim.h"

#include "bitrot.h"

#define LENGTH_MAX 60000

static uint64_t tokens[ITEMS]; /* of each item's latest delivery */

static void fill(uint32_t item, uint8_t *body, uint32_t length)
{
    memcpy(body, &item, 4);
    for (uint32_t i = 4; i < length; i++)
        body[i] = (uint8_t)(item * 37 + i * 11 + (i >> 8));
}

bool body_matches(uint32_t item, const uint8_t *body, uint32_t length)
{
    static uint8_t right[ITEMS][LENGTH_MAX]; /* cached, because a shorter body is a prefix */
    static bool filled[ITEMS];
    if (!filled[item])
        fill(item, right[item], LENGTH_MAX);
    filled[item] = true;
    return memcmp(body, right[item], length) == 0;
}

uint64_t hash_of_ext(const struct mpq_item *item)
{
    return mpq_xxh64(item->ext, item->ext_length, 0);
}

/* Opens either queue. The dead-letter queue is not created here. */
struct mpq_queue *attach(struct store *store, enum side side, mpq_status *status,
                         struct mpq_error *error)
{
    struct mpq_open_args args = {.path = side == QUEUE ? MEMORY_ROOT : MEMORY_ROOT "/dead",
                                 .create = side == QUEUE,
                                 .io = &store->world.io};
    struct mpq_queue *queue = nullptr;
    mpq_options_default(&args.options);
    args.options.segment_size = 65536;
    args.options.max_segments = 16;
    args.options.keep_segments = 0;
    args.options.window_items = 64;
    args.options.max_members = 2;
    args.options.key_window = store->keyed ? KEY_WINDOW : 0;
    *status = mpq_open(&args, &no_wait, &queue, error);
    if (*status == MPQ_OK)
        mpq_semaphore_open(queue, "/semaphore");
    return *status == MPQ_OK ? queue : nullptr;
}

static void must(mpq_status status, const struct mpq_error *error)
{
    if (status == MPQ_OK)
        return;
    fprintf(stderr, "bitrot: cannot build the store: %s: %s\n", mpq_status_name(status),
            error->message);
    exit(2);
}

mpq_status put_all(struct mpq_queue *queue, const struct mpq_item_in *in, uint32_t count,
                   uint64_t *seq, struct mpq_error *error)
{
    uint64_t ticket = 0;
    mpq_status status = mpq_put_batch(queue, in, count, &no_wait, seq, &ticket, error);
    return status == MPQ_FLUSH ? mpq_put_flush(queue, ticket, &no_wait, error) : status;
}

mpq_status put_keyed(struct mpq_queue *queue, struct mpq_item_in *in, uint32_t count,
                     uint32_t first_key, uint64_t *seq, struct mpq_error *error)
{
    static uint8_t exts[4][8]; /* static, because the caller reads them through `in` */
    struct mpq_dedup_batch keyed;
    uint64_t ticket = 0;
    for (uint32_t i = 0; i < count; i++, first_key++) {
        const uint16_t head[2] = {MPQ_EXT_KEY, sizeof first_key};
        memcpy(exts[i], head, sizeof head);
        memcpy(exts[i] + sizeof head, &first_key, sizeof first_key);
        in[i].ext = exts[i];
        in[i].ext_length = 8;
    }
    mpq_status status = mpq_dedup_batch_init(queue, &keyed, in, count, error);
    if (status != MPQ_OK)
        return status;
    status = mpq_put_dedup(queue, &keyed, &no_wait, &ticket, error);
    *seq = keyed.keys[0].seq;
    mpq_dedup_batch_free(queue, &keyed);
    return status == MPQ_FLUSH ? mpq_put_flush(queue, ticket, &no_wait, error) : status;
}

/* Puts a batch. `ext` is NULL, or 16 bytes with the due time of the items. */
static void put_with(struct store *store, struct mpq_queue *queue, uint32_t count, uint32_t length,
                     const uint8_t *ext)
{
    static uint8_t bodies[4][LENGTH_MAX];
    struct mpq_item_in in[4] = {};
    struct mpq_error error;
    uint64_t seq;
    for (uint32_t i = 0; i < count; i++) {
        fill(store->count + i, bodies[i], length);
        in[i] = (struct mpq_item_in){.body = bodies[i],
                                     .length = length,
                                     .ext = ext,
                                     .ext_length = ext != nullptr ? 16 : 0,
                                     .delayed = ext != nullptr};
    }
    must(store->keyed ? put_keyed(queue, in, count, store->count, &seq, &error)
                      : put_all(queue, in, count, &seq, &error),
         &error);
    struct contents *contents = &store->sides[QUEUE];
    const uint64_t tail = mpq_tail_position(queue->control), generation = MPQ_POSITION_GEN(tail);
    for (uint32_t i = 0; i < count; i++) {
        store->offsets[store->count] =
            MPQ_POSITION_OFF(tail) - (count - i) * MPQ_FRAME_EXTENT(in[i].ext_length, length);
        store->lengths[store->count] = length;
        contents->items[store->count++] = (struct expected){
            seq + i, generation, mpq_xxh64(in[i].ext, in[i].ext_length, 0), false};
    }
    contents->last_seq = seq + count - 1;
}

static void put(struct store *store, struct mpq_queue *queue, uint32_t count, uint32_t length)
{
    put_with(store, queue, count, length, nullptr);
}

static void put_delayed(struct store *store, struct mpq_queue *queue)
{
    const uint16_t head[2] = {MPQ_EXT_NOT_BEFORE, 8};
    const uint64_t due = queue->io->wall_ns(queue->io) + HOUR_NS;
    uint8_t ext[16] = {};
    memcpy(ext, head, sizeof head);
    memcpy(ext + sizeof head, &due, sizeof due);
    put_with(store, queue, 1, 20, ext);
}

/* Puts an item from unreadable memory, which turns its claim into a gap. */
static void put_gap(struct store *store, enum side side, struct mpq_queue *queue)
{
    struct mpq_error error;
    uint64_t seq;
    int fd = memfd_create("empty", MFD_CLOEXEC);
    void *nothing = mmap(nullptr, 4096, PROT_READ, MAP_SHARED, fd, 0);
    if (fd < 0 || nothing == MAP_FAILED)
        exit(2);
    struct mpq_item_in in = {.body = nothing, .length = 100};
    if (put_all(queue, &in, 1, &seq, &error) != MPQ_SYSTEM)
        exit(2);
    munmap(nothing, 4096);
    close(fd);
    store->sides[side].gaps++;
}

/* Reserves one item per character of `pattern`: a = ack, n = nack, d = dead-letter, r = retry after
 * an hour, s = leave in flight. */
static void consume(struct store *store, struct mpq_consumer *consumer, const char *pattern)
{
    struct mpq_error error;
    struct mpq_item items[32];
    uint32_t taken, id;
    const uint32_t count = (uint32_t)strlen(pattern);
    must(mpq_reserve_many_try(consumer, items, count, 0, &taken, &error), &error);
    for (uint32_t i = 0; i < taken; i++) {
        memcpy(&id, items[i].body, 4);
        mpq_segment_release(items[i].segment);
        if (pattern[i] == 'a')
            must(mpq_ack(consumer, items[i].seq, items[i].token, &error), &error);
        else if (pattern[i] == 'd')
            must(mpq_dead_letter(consumer, items[i].seq, items[i].token, "bad", 3, &error), &error);
        else if (pattern[i] == 'r')
            must(mpq_nack_delayed(consumer, items[i].seq, items[i].token, true, HOUR_NS, &error),
                 &error);
        else if (pattern[i] == 'n')
            must(mpq_nack(consumer, items[i].seq, items[i].token, &error), &error);
        store->sides[QUEUE].items[id].acked = pattern[i] == 'a' || pattern[i] == 'd';
        tokens[id] = items[i].token;
    }
}

/* Records the expected dead letters and acks every second one. Returns the open queue. */
static struct mpq_queue *note_dead_letters(struct store *store, struct mpq_consumer **consumer)
{
    struct contents *contents = &store->sides[DEAD_LETTERS];
    struct mpq_error error;
    struct mpq_item item;
    mpq_status status;
    struct mpq_queue *queue = attach(store, DEAD_LETTERS, &status, &error);
    must(status, &error);
    must(mpq_consumer_open(queue, &no_wait, consumer, &error), &error);
    put_gap(store, DEAD_LETTERS, queue);
    for (uint32_t i = 0, id; (status = mpq_reserve_try(*consumer, &item, &error)) == MPQ_OK; i++) {
        memcpy(&id, item.body, 4);
        contents->items[id] =
            (struct expected){item.seq, item.segment->generation, hash_of_ext(&item), i % 2 == 0};
        contents->last_seq = item.seq;
        mpq_segment_release(item.segment);
        if (i % 2 == 0)
            must(mpq_ack(*consumer, item.seq, item.token, &error), &error);
    }
    if (status != MPQ_AGAIN) /* the gap is not durable yet */
        exit(2);
    must(mpq_reserve_wait(*consumer, &no_wait, &error), &error);
    must(mpq_consumer_sync(*consumer, &error), &error);
    return queue;
}

static void close_queue(struct mpq_queue *queue, struct mpq_consumer *consumer)
{
    struct mpq_error error;
    must(mpq_consumer_close(consumer, &error), &error);
    must(mpq_close(queue, &no_wait, &error), &error);
    mpq_consumer_free(consumer);
    mpq_free(queue);
}

/* The window start leaves the first segment between two cursor writes, so the older cursor slot
 * still needs that segment. */
static void fill_plain(struct store *store, struct mpq_queue *queue, struct mpq_consumer *consumer)
{
    struct mpq_error error;
    for (uint32_t i = 0; i < 11; i++)
        put(store, queue, 1, 4000 + i);
    put(store, queue, 1, 4900); /* nearly fills the segment */
    consume(store, consumer, "aaaa");
    must(mpq_consumer_sync(consumer, &error), &error);
    consume(store, consumer, "aaaaaaaa");
    put(store, queue, 1, 400);
    for (uint32_t i = 0; i < 11; i++)
        put(store, queue, 1, 20 + 13 * i);
    put_gap(store, QUEUE, queue);
    put(store, queue, 4, 60);
    put(store, queue, 1, 200);
    put(store, queue, 1, 50000); /* large enough to need its own segment */
    for (uint32_t i = 0; i < 6; i++)
        put(store, queue, 1, 33 + 7 * i);
    consume(store, consumer, "aanandnndddna");
    consume(store, consumer, "nn");
}

static void ack_slow(struct store *store, struct mpq_consumer *consumer, uint32_t id)
{
    struct mpq_error error;
    must(mpq_ack(consumer, store->sides[QUEUE].items[id].seq, tokens[id], &error), &error);
    store->sides[QUEUE].items[id].acked = true;
}

/* Segment 1 is detached and has every kind of mark. Segments 2 and 4 are freed. The only held item
 * of segment 3 is resolved between two cursor writes, so the older slot still needs that
 * segment. */
static void fill_held(struct store *store, struct mpq_queue *queue, struct mpq_consumer *consumer)
{
    struct mpq_error error;
    put(store, queue, 4, 12);
    put_delayed(store, queue);
    put(store, queue, 2, 12);
    consume(store, consumer, "sarsdd");
    uint32_t last_held = 0;
    for (int generation = 1; generation <= 5; generation++) {
        last_held = generation == 3 ? store->count : last_held;
        put(store, queue, 1, 40000);
        consume(store, consumer, generation == 3 ? "s" : "a");
    }
    ack_slow(store, consumer, 3);
    must(mpq_checkpoint(consumer, &no_wait, &error), &error);
    if (mpq_load(queue->control->held_segments) != 2)
        exit(2);
    ack_slow(store, consumer, last_held);
}

void build_store(struct store *store)
{
    struct memory *world = &store->world;
    struct mpq_error error;
    struct mpq_consumer *consumer, *reader;
    mpq_status status;
    store->count = 0;
    memset(store->sides, 0, sizeof store->sides);
    memory_start(world, run_seed);
    struct mpq_queue *queue = attach(store, QUEUE, &status, &error);
    must(status, &error);
    must(mpq_consumer_open(queue, &no_wait, &consumer, &error), &error);
    (store->held ? fill_held : fill_plain)(store, queue, consumer);
    must(mpq_consumer_sync(consumer, &error), &error);
    mpq_reclaim(consumer);
    struct mpq_queue *dead_letters = note_dead_letters(store, &reader);
    put(store, queue, LAST_BATCH, 24); /* No cursor slot knows that this batch was flushed. */
    /* Take the snapshot before closing, which would also update the older cursor slot. */
    memory_snapshot(world);
    for (uint32_t i = 0; i < MEMORY_FILES; i++)
        world->files[i].dirty = true; /* Writes through mappings are not tracked. */
    close_queue(dead_letters, reader);
    close_queue(queue, consumer);
    memory_restore(world);
    for (int side = 0; side < SIDES; side++) {
        queue = attach(store, (enum side)side, &status, &error);
        must(status, &error);
        mpq_stats_get(queue, &store->sides[side].before);
        must(mpq_close(queue, &no_wait, &error), &error);
        mpq_free(queue);
    }
    if (memory_leaks(world) != 0)
        exit(2);
    memory_snapshot(world);
}
