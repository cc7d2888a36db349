/* bitrot.c - Corrupt a small closed queue and its dead-letter queue, then check recovery.
 *
 * usage: bitrot SEED STRIDE|every [all | PART]
 *        bitrot replay SEED HOW FILE OFFSET BIT
 *        bitrot replay SEED HOW files NUMBER
 *
 * A larger STRIDE samples fewer cases. Below 1000, every bit of the main queue's headers and small
 * frames is still flipped. `every` also covers all padding and free space. `all` continues after a
 * violation. PART is a file name, or "files" for the file faults. HOW is the sum of 1 (new boot
 * id), 2 (repair first), 4 (max_attempts=2), 8 (deduplication keys) and 16 (detached segments).
 *
 * The "store" is the fixture built by bitrot_fixture.c. It has several segments, batches, gaps, an
 * oversized item, out-of-order acks, redeliveries and dead letters. After a bit flip it is opened,
 * drained, used for one more item and reopened. This happens both under the same boot id, which
 * trusts the control file, and under a new one, which rebuilds it.
 *
 * A second store has deduplication keys. A third has held items in detached segments, and each of
 * its marks is also destroyed entirely. PART "held" selects that store.
 *
 * - The open succeeds, and at most one item is missing from both queues together.
 * - The loss is counted exactly and reported by one MPQ_CORRUPT.
 * - No item is altered, reordered, duplicated or invented.
 * - Only corruption of the cursor or control file may cause redelivery of an acked item.
 * - A new item can be put, flushed and delivered, and the depth returns to 0.
 * - The second open finds no further loss, and nothing leaks.
 * - Repair reports the whole loss, and consumers do not report it again. A dry run changes nothing.
 * - A flip in the keys file loses at most one deduplication key, and the loss is counted.
 *
 * A "file fault" truncates, partly zeroes, extends, swaps, replaces or deletes a file. The open may
 * then fail with a documented error and no changes. Otherwise every missing item must be counted
 * and no wrong item may be delivered.
 */
#include <setjmp.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "shm/control.h"
#include "log/segment.h"

#include "bitrot.h"
#include "workers.h"

uint64_t run_seed;
struct where now;
static bool every;
static bool keep_going; /* continue after a violation */
static const char *part; /* a file name, "files" for file faults, or NULL for everything */
static uint64_t violations;
static jmp_buf next_one;

static void describe(const struct where *where)
{
    if (where->file_fault >= 0)
        workers_replay("bitrot replay %llu %u files %d", (unsigned long long)run_seed, where->how,
                       where->file_fault);
    else
        workers_replay("bitrot replay %llu %u %s %llu %u", (unsigned long long)run_seed, where->how,
                       where->file, (unsigned long long)where->offset, where->bit);
}

void failed(const char *what, uint64_t a, uint64_t b)
{
    fprintf(stderr, "FAILED %s (%llu, %llu)\n", what, (unsigned long long)a, (unsigned long long)b);
    workers_print_replay();
    violations++;
    if (keep_going)
        longjmp(next_one, 1);
    exit(1);
}

static void on_fatal(const char *what)
{
    failed(what, 0, 0);
}

static void on_alarm(int number)
{
    (void)number;
    fprintf(stderr, "FAILED timed out\n");
    _exit(1);
}

static void probe(struct store *store)
{
    describe(&now);
    if (setjmp(next_one) == 0) {
        check_store(store);
        return;
    }
    build_store(store); /* Start over, because the failed check left handles open. */
}

/* ---- Files */

enum { META, CURSOR, CONTROL }; /* offsets into each queue's part of file_names */

static const char *const file_names[] = {"meta",
                                         "cursor",
                                         "control",
                                         "segment-000000000001",
                                         "segment-000000000002",
                                         "segment-000000000003",
                                         "segment-000000000004",
                                         "segment-000000000005",
                                         "dead/meta",
                                         "dead/cursor",
                                         "dead/control",
                                         "dead/segment-000000000001",
                                         "keys"};
#define NAMES ((int)(sizeof file_names / sizeof *file_names))
#define DEAD_LETTER_FILES 8 /* index of the first file in dead/ */
#define KEYS (NAMES - 1) /* exists only in the store with deduplication */

static enum side side_of(const char *file)
{
    return strncmp(file, "dead/", 5) == 0 ? DEAD_LETTERS : QUEUE;
}

/* Returns whether the file name starts with `begin`, ignoring a leading "dead/". */
static bool name_starts_with(const char *file, const char *begin)
{
    return strncmp(file + (side_of(file) == QUEUE ? 0 : 5), begin, strlen(begin)) == 0;
}

/* ---- Single bits */

struct region {
    char file[64];
    uint64_t from, to;
    unsigned stride; /* in bits */
};

/* The stride for important regions, which is 1 except in very short runs. */
#define DENSE(stride) (1 + (stride) / 1000)
#define DEAD_LETTER_STRIDE 7 /* Dead letters use the same code, so fewer samples suffice. */

static uint32_t add(struct region *regions, uint32_t count, const char *file, uint64_t from,
                    uint64_t to, unsigned stride)
{
    snprintf(regions[count].file, 64, "%s", file);
    regions[count].from = from;
    regions[count].to = to;
    regions[count].stride = stride;
    return count + 1;
}

/* Returns the end of the nonzero data, rounded up to the frame alignment. */
static uint64_t used_end(const struct memory_file *file)
{
    uint64_t end = file->base_bytes;
    while (end > 0 && file->base[end - 1] == 0)
        end--;
    return (end + 31) & ~31ULL;
}

static uint32_t segment_regions(struct region *regions, uint32_t n, const struct memory_file *file,
                                unsigned dense, unsigned stride)
{
    static const uint32_t pages[] = {MPQ_SEGMENT_HEADER_A, MPQ_SEGMENT_HEADER_B, MPQ_SEGMENT_ROLL_A,
                                     MPQ_SEGMENT_ROLL_B};
    const char *name = file->base_name;
    for (int i = 0; i < 4; i++) {
        n = add(regions, n, name, pages[i], pages[i] + 128, dense);
        n = add(regions, n, name, pages[i] + 128, pages[i] + 4096, stride * 64);
    }
    n = add(regions, n, name, MPQ_SEGMENT_WATERMARK_A, MPQ_SEGMENT_WATERMARK_A + 32, dense);
    n = add(regions, n, name, MPQ_SEGMENT_WATERMARK_B, MPQ_SEGMENT_WATERMARK_B + 32, dense);
    const uint64_t end = used_end(file);
    const uint64_t near = end > MPQ_SEGMENT_FIRST + 8192 ? MPQ_SEGMENT_FIRST + 256 : end;
    if (end > MPQ_SEGMENT_FIRST) {
        n = add(regions, n, name, MPQ_SEGMENT_FIRST, near, dense);
        const uint64_t newest = mpq_max64(near, end - 256); /* includes part of the last batch */
        n = add(regions, n, name, near, newest, stride);
        n = add(regions, n, name, newest, end, dense);
    }
    return add(regions, n, name, end > MPQ_SEGMENT_FIRST ? end : MPQ_SEGMENT_FIRST,
               file->base_bytes, stride * 64);
}

static uint32_t side_regions(struct store *store, enum side side, struct region *regions,
                             uint32_t n, unsigned stride)
{
    struct memory *world = &store->world;
    const unsigned dense =
        DENSE(stride) * (side == DEAD_LETTERS && stride > 1 ? DEAD_LETTER_STRIDE : 1);
    const char *const *names = &file_names[side == QUEUE ? 0 : DEAD_LETTER_FILES];
    const struct memory_file *control = memory_find(world, names[CONTROL]);
    const struct mpq_control *head = (const void *)control->base;
    const uint64_t cursor_bytes = MPQ_CURSOR_SLOT_BYTES(head->window_items);
    for (uint64_t slot = 0; slot < 2; slot++) {
        const uint64_t meta = slot * MPQ_PAGE, cursor = slot * cursor_bytes;
        n = add(regions, n, names[META], meta, meta + 520, dense);
        n = add(regions, n, names[META], meta + 520, meta + 4088, stride * 4);
        n = add(regions, n, names[META], meta + 4088, meta + 4096, dense);
        n = add(regions, n, names[CURSOR], cursor, cursor + 640, dense);
        n = add(regions, n, names[CURSOR], cursor + 640, cursor + cursor_bytes, stride * 8);
    }
    const uint64_t members = sizeof *head, ring = head->ring_offset;
    const uint64_t ring_end = ring + 10 * sizeof(struct mpq_ring_entry);
    const uint64_t window = head->window_offset, attempts = head->attempts_offset;
    n = add(regions, n, names[CONTROL], 0, members, dense);
    n = add(regions, n, names[CONTROL], head->members_offset, head->members_offset + 384, dense);
    n = add(regions, n, names[CONTROL], ring, ring_end, dense);
    n = add(regions, n, names[CONTROL], ring_end, window, stride * 512);
    n = add(regions, n, names[CONTROL], window, window + 32, dense);
    n = add(regions, n, names[CONTROL], attempts, attempts + 64 * 8, dense);
    for (int i = 0; i < MEMORY_FILES; i++) {
        const struct memory_file *file = &world->files[i];
        if (file->base != nullptr && side_of(file->base_name) == side &&
            name_starts_with(file->base_name, "segment-"))
            n = segment_regions(regions, n, file, dense, stride);
    }
    return n;
}

static uint32_t key_regions(struct store *store, struct region *regions, unsigned stride)
{
    const struct memory_file *keys = memory_find(&store->world, "keys");
    const struct memory_file *control = memory_find(&store->world, "control");
    const struct mpq_options options = {.key_window = KEY_WINDOW};
    const unsigned dense = DENSE(stride) * (stride > 1 ? DEAD_LETTER_STRIDE : 1);
    const uint64_t end = used_end(keys),
                   ring = control->base_bytes - mpq_dedup_table_bytes(&options);
    const uint64_t buckets = ring + sizeof(struct mpq_dedup_ring);
    const uint64_t slots = buckets + mpq_dedup_bucket_count(KEY_WINDOW) * 8;
    const uint64_t used = slots + (store->count + 1) * sizeof(struct mpq_dedup_slot);
    uint32_t n = add(regions, 0, "keys", 0, end, DENSE(stride));
    n = add(regions, n, "keys", end, keys->base_bytes, stride * 64);
    n = add(regions, n, "control", ring, buckets, dense);
    n = add(regions, n, "control", buckets, slots, stride);
    return add(regions, n, "control", slots, used, dense);
}

static uint32_t held_regions(struct store *store, struct region *regions, unsigned stride)
{
    const unsigned dense = DENSE(stride);
    const char *first = "segment-000000000001";
    const uint64_t record = offsetof(struct mpq_control, consumer_record);
    const uint64_t detached = offsetof(struct mpq_control, held_segments);
    const uint64_t oldest = offsetof(struct mpq_control, oldest_generation);
    uint32_t n = add(regions, 0, first, MPQ_SEGMENT_FIRST, store->offsets[7] + 64, dense);
    n = add(regions, n, first, 0, MPQ_SEGMENT_FIRST, stride * 64);
    n = add(regions, n, first, MPQ_SEGMENT_ROLL_A, MPQ_SEGMENT_ROLL_A + 128, stride);
    for (uint64_t slot = 0; slot < 2; slot++) {
        const uint64_t at = slot * MPQ_CURSOR_SLOT_BYTES(64);
        n = add(regions, n, "cursor", at, at + MPQ_CURSOR_HEADER, dense * 64);
    }
    n = add(regions, n, "control", detached, detached + 8, dense);
    n = add(regions, n, "control", oldest, oldest + 8, dense);
    return add(regions, n, "control", record, record + 2 * sizeof(struct mpq_consumer_record),
               dense * 4);
}

static uint32_t whole_files(struct store *store, struct region *regions)
{
    uint32_t n = 0;
    for (int i = 0; i < MEMORY_FILES; i++) {
        const struct memory_file *file = &store->world.files[i];
        if (file->base != nullptr)
            n = add(regions, n, file->base_name, 0, file->base_bytes, 1);
    }
    return n;
}

static void flip(struct store *store, const char *file, uint64_t offset, unsigned bit, unsigned how)
{
    memory_restore(&store->world);
    struct memory_file *hit = memory_find(&store->world, file);
    if (hit == nullptr || offset >= hit->bytes)
        exit(2);
    const enum side side = side_of(file);
    now = (struct where){.file = file, .offset = offset, .bit = bit, .file_fault = -1, .how = how};
    now.hit[side] = true;
    now.redelivers[side] = name_starts_with(file, "cursor") || name_starts_with(file, "control");
    hit->data[offset] = (uint8_t)(bit == WHOLE_BYTE ? 0 : hit->data[offset] ^ (1u << bit));
    hit->dirty = true;
    probe(store);
}

static unsigned how_of(const struct store *store)
{
    return (store->keyed ? KEYED : 0) | (store->held ? HELD : 0);
}

/* Returns whether PART selects the named file, or the file faults, in this store. */
static bool is_selected(const struct store *store, const char *name)
{
    return part == nullptr || strcmp(part, store->held ? "held" : name) == 0;
}

/* Zeroes the state code of each frame in the first segment, which no check bits can correct. */
static void destroy_marks(struct store *store)
{
    for (uint32_t id = 0; store->sides[QUEUE].items[id].generation == 1; id++)
        for (unsigned how = 0; how < HOWS; how++)
            flip(store, "segment-000000000001", store->offsets[id], WHOLE_BYTE, HELD | how);
}

static uint64_t flips(struct store *store, unsigned stride, unsigned worker)
{
    static struct region regions[160];
    const unsigned how = how_of(store);
    uint32_t count;
    if (every && !store->keyed) {
        count = whole_files(store, regions);
    } else if (store->held) {
        count = held_regions(store, regions, stride);
    } else if (store->keyed) {
        count = key_regions(store, regions, stride);
    } else {
        count = side_regions(store, QUEUE, regions, 0, stride);
        count = side_regions(store, DEAD_LETTERS, regions, count, stride);
    }
    uint64_t done = 0, index = 0;
    for (uint32_t r = 0; r < count; r++) {
        const struct region *region = &regions[r];
        if (!is_selected(store, region->file))
            continue;
        for (uint64_t at = region->from * 8 + run_seed % region->stride; at < region->to * 8;
             at += region->stride) {
            if (index++ / 64 % WORKERS != worker)
                continue;
            if (done % 1024 == 0)
                alarm(120);
            flip(store, region->file, at / 8, at % 8, how);
            /* A reboot rebuilds the control file regardless of its contents, so a sample
             * suffices. */
            if (!name_starts_with(region->file, "control") || index % 64 == 0)
                flip(store, region->file, at / 8, at % 8, how | OTHER_BOOT);
            if (index % 16 == 0)
                flip(store, region->file, at / 8, at % 8,
                     how | REPAIRED | (index / 16 & OTHER_BOOT));
            if (index % 16 == 8)
                flip(store, region->file, at / 8, at % 8, how | MOVES | (index / 16 & OTHER_BOOT));
            done++;
        }
    }
    return done;
}

/* ---- File faults */

#define SECTORS 160 /* the number of leading sectors to test in each file */
#define KINDS 3 /* truncate, zero a sector, zero a page */
#define SECTOR_FAULTS (NAMES * SECTORS * KINDS)
#define PAIRS (NAMES * NAMES)
#define FILE_FAULTS (SECTOR_FAULTS + 2 * PAIRS + 3 * NAMES)

static struct store *store_new(unsigned how)
{
    struct store *store = calloc(1, sizeof *store);
    if (store == nullptr)
        exit(2);
    store->keyed = (how & KEYED) != 0;
    store->held = (how & HELD) != 0;
    build_store(store);
    return store;
}

/* Returns a store with the same layout but a different UUID and hash seed. */
static struct store *foreign(bool keyed)
{
    static struct store *others[2];
    if (others[keyed] == nullptr) {
        const uint64_t mine = run_seed;
        run_seed = mine + 1000003;
        others[keyed] = store_new(keyed ? KEYED : 0);
        run_seed = mine;
    }
    return others[keyed];
}

static bool corrupt_sector(struct memory *world, int number)
{
    struct memory_file *file = memory_find(world, file_names[number / KINDS / SECTORS]);
    const uint64_t at = (uint64_t)(number / KINDS % SECTORS) * 512;
    if (file == nullptr || at >= file->bytes)
        return false;
    file->dirty = true;
    if (number % KINDS == 0) {
        memory_resize(world, file, at);
        return true;
    }
    const uint64_t unit = number % KINDS == 1 ? 512 : 4096;
    if (at % unit != 0)
        return false;
    memset(file->data + at, 0, unit < file->bytes - at ? unit : file->bytes - at);
    return true;
}

/* Swaps two files, or copies one over the other. */
static bool corrupt_pair(struct memory *world, int a, int b, bool copy)
{
    struct memory_file *to = memory_find(world, file_names[a]);
    struct memory_file *from = memory_find(world, file_names[b]);
    if (a == b || to == nullptr || from == nullptr || (!copy && a > b))
        return false;
    to->dirty = from->dirty = true;
    if (copy) {
        (void)memory_put(world, file_names[a], from->data, from->bytes);
    } else {
        snprintf(to->name, sizeof to->name, "%s", file_names[b]);
        snprintf(from->name, sizeof from->name, "%s", file_names[a]);
    }
    return true;
}

static bool corrupt_file(struct memory *world, int which, int kind)
{
    struct memory_file *file = memory_find(world, file_names[which]);
    if (file == nullptr)
        return false;
    if (kind == 0) {
        memory_drop(world, file_names[which]);
    } else if (kind == 1) {
        struct memory_file *theirs = memory_find(&foreign(which == KEYS)->world, file_names[which]);
        if (theirs == nullptr)
            return false;
        (void)memory_put(world, file_names[which], theirs->data, theirs->bytes);
    } else {
        uint64_t end = file->bytes;
        memory_resize(world, file, end + 5000);
        for (uint64_t i = end; i < end + 5000; i++)
            file->data[i] = (uint8_t)memory_random(world);
    }
    return true;
}

static void expect(const char *file, bool redelivers, bool unknown)
{
    const enum side side = side_of(file);
    now.hit[side] = true;
    now.redelivers[side] |= redelivers;
    now.unknown[side] |= unknown;
}

static bool is_of_keys(int number)
{
    return number < SECTOR_FAULTS ? number / KINDS / SECTORS == KEYS
                                  : number >= FILE_FAULTS - 3 && number < FILE_FAULTS;
}

static bool file_fault(struct store *store, int number, unsigned how)
{
    struct memory *world = &store->world;
    memory_restore(world);
    now = (struct where){.file = "", .file_fault = number, .how = how};
    bool done;
    if (number < SECTOR_FAULTS) {
        const char *file = file_names[number / KINDS / SECTORS];
        done = corrupt_sector(world, number);
        expect(file, !name_starts_with(file, "segment-"), false);
    } else if (number < SECTOR_FAULTS + 2 * PAIRS) {
        const int pair = (number - SECTOR_FAULTS) % PAIRS;
        const bool copy = number >= SECTOR_FAULTS + PAIRS;
        const char *to = file_names[pair / NAMES], *from = file_names[pair % NAMES];
        done = corrupt_pair(world, pair / NAMES, pair % NAMES, copy);
        expect(to, true, name_starts_with(to, "cursor"));
        if (!copy)
            expect(from, true, name_starts_with(from, "cursor"));
        char last[MPQ_NAME_MAX];
        mpq_segment_name(store->sides[QUEUE].items[store->count - 1].generation, last);
        now.last_batch_untraceable = !copy && strcmp(to, "control") == 0 && strcmp(from, last) == 0;
    } else {
        const int rest = number - SECTOR_FAULTS - 2 * PAIRS;
        const char *file = file_names[rest / 3];
        done = corrupt_file(world, rest / 3, rest % 3);
        expect(file, !name_starts_with(file, "segment-"), false);
    }
    if (!done)
        return false;
    probe(store);
    return true;
}

static uint64_t file_faults(struct store *store, unsigned stride, unsigned worker)
{
    const unsigned first = how_of(store);
    uint64_t done = 0;
    const int end = is_selected(store, "files") ? FILE_FAULTS : 0;
    for (int i = 0; i < end; i++) {
        if ((unsigned)i % WORKERS != worker || is_of_keys(i) != store->keyed ||
            (i < SECTOR_FAULTS && stride > 8 && (unsigned)(i / KINDS) % (stride / 8) != 0))
            continue;
        alarm(120);
        for (unsigned how = 0; how < HOWS && file_fault(store, i, first | how); how++) {
            done += how == 0;
            /* Also add new dead letters to the corrupt dead-letter queue. */
            if (how <= OTHER_BOOT && now.hit[DEAD_LETTERS] && !now.hit[QUEUE] && !now.refused)
                (void)file_fault(store, i, how | MOVES);
        }
    }
    return done;
}

/* ---- Main program */

static int replay(int argc, char **argv)
{
    if (argc < 6)
        return 2;
    run_seed = strtoull(argv[2], nullptr, 10);
    const unsigned how = (unsigned)atoi(argv[3]);
    struct store *store = store_new(how);
    if (strcmp(argv[4], "files") == 0)
        return file_fault(store, atoi(argv[5]), how) ? 0 : 2;
    if (argc < 7)
        return 2;
    flip(store, argv[4], strtoull(argv[5], nullptr, 10), (unsigned)atoi(argv[6]), how);
    return 0;
}

static unsigned stride;

static int work(unsigned worker, struct counters *counters)
{
    for (unsigned how = 0; how <= HELD; how += KEYED) {
        struct store *store = store_new(how);
        if (store->held && worker == 0 && is_selected(store, "held"))
            destroy_marks(store);
        counters->sum[0] += flips(store, stride, worker);
        counters->sum[1] += file_faults(store, stride, worker);
        memory_end(&store->world);
        free(store);
    }
    return violations == 0 ? 0 : 1;
}

int main(int argc, char **argv)
{
    if (argc < 3) {
        fprintf(stderr,
                "usage: bitrot SEED STRIDE|every | bitrot replay SEED HOW FILE OFFSET BIT\n");
        return 2;
    }
    signal(SIGALRM, on_alarm);
    memory_on_fatal = on_fatal;
    if (strcmp(argv[1], "replay") == 0)
        return replay(argc, argv);
    run_seed = strtoull(argv[1], nullptr, 10);
    every = strcmp(argv[2], "every") == 0;
    stride = every ? 1 : (unsigned)atoi(argv[2]);
    keep_going = argc > 3 && strcmp(argv[3], "all") == 0;
    part = argc > 3 && !keep_going ? argv[3] : nullptr;
    struct counters total;
    if (stride == 0)
        return 2;
    const int rc = workers_run(work, &total);
    workers_report_short_run(total.sum[0], 160000, "bits flipped");
    printf("bitrot: seed %llu, %llu bits flipped, %llu file faults, %s\n",
           (unsigned long long)run_seed, (unsigned long long)total.sum[0],
           (unsigned long long)total.sum[1], rc == 0 ? "0 violations" : "FAILED");
    return rc;
}
