/* segment.c - Name and map segment files, and count them against max_segments.
 *
 * The ring table in the control file has an entry for each segment, indexed by generation. A roll
 * record is written into a segment when the tail moves into it. Each handle keeps a table of its
 * mappings.
 *
 * I1. A mapping is unmapped only when its last reference is released. */
#include "log/segment.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>

#include "base/error.h"
#include "base/linux.h"
#include "base/names.h"
#include "shm/control.h"
#include "shm/handle.h"
#include "shm/meta.h"
#include "shm/sigbus.h"

#define BACKLOG_SEGMENTS 16u
/* How long a written page is assumed to stay dirty in the page cache. This is a conservative
 * estimate, since Linux normally writes a dirty page to disk after 30 s. */
#define CACHED_NS (5000 * MPQ_MS)
/* The limit on the total size of the segments that a handle keeps in its resident set. A queue
 * without a backlog cycles through four segment files, and at the default size all four fit. */
#define RESIDENT_BYTES (64u << 20)

void mpq_segment_name(uint64_t generation, char name[MPQ_NAME_MAX])
{
    snprintf(name, MPQ_NAME_MAX, "segment-%012llu", (unsigned long long)generation);
}

bool mpq_segment_parse_name(const char *name, uint64_t *generation)
{
    if (strncmp(name, "segment-", 8) != 0 || strlen(name) != 20)
        return false;
    uint64_t value = 0;
    for (const char *at = name + 8; *at != '\0'; at++) {
        if (*at < '0' || *at > '9')
            return false;
        value = value * 10 + (uint64_t)(*at - '0');
    }
    *generation = value;
    return true;
}

/* ---- headers and roll records */

uint64_t mpq_segment_header_hash(const struct mpq_segment_header *header, uint64_t hash_seed)
{
    return mpq_xxh64(header, offsetof(struct mpq_segment_header, hash), hash_seed);
}

struct mpq_segment_header mpq_segment_header_for(const struct mpq_queue *queue, uint64_t generation,
                                                 uint64_t bytes)
{
    struct mpq_segment_header header;
    memset(&header, 0, sizeof header);
    header.magic = MPQ_SEGMENT_MAGIC;
    header.version = MPQ_FORMAT_VERSION;
    header.first_offset = MPQ_SEGMENT_FIRST;
    memcpy(header.uuid, queue->uuid, 16);
    header.generation = generation;
    header.bytes = bytes;
    header.hash = mpq_segment_header_hash(&header, queue->hash_seed);
    return header;
}

/* Returns the file size recorded in the static header, or 0 if neither copy is valid. */
static uint64_t size_in_header(const struct mpq_queue *queue, const uint8_t *base,
                               uint64_t generation)
{
    static const uint32_t offsets[2] = {MPQ_SEGMENT_HEADER_A, MPQ_SEGMENT_HEADER_B};
    for (int i = 0; i < 2; i++) {
        struct mpq_segment_header header;
        memcpy(&header, base + offsets[i], sizeof header);
        if (header.magic == MPQ_SEGMENT_MAGIC && header.generation == generation &&
            memcmp(header.uuid, queue->uuid, 16) == 0 &&
            header.hash == mpq_segment_header_hash(&header, queue->hash_seed))
            return header.bytes;
    }
    return 0;
}

mpq_status mpq_segment_header_check(struct mpq_queue *queue, const uint8_t *base, uint64_t bytes,
                                    uint64_t generation)
{
    const uint64_t stated = size_in_header(queue, base, generation);
    return stated != 0 && stated <= bytes ? MPQ_OK : MPQ_CORRUPT;
}

bool mpq_segment_matches_header(const struct mpq_queue *queue, const uint8_t *base, uint64_t bytes,
                                uint64_t generation)
{
    return size_in_header(queue, base, generation) == bytes;
}

/* Returns the value that means that the successor flag is set. The value depends on the generation,
 * so that a flag left over from a file's previous use reads as not set. */
static uint64_t successor_value(const struct mpq_queue *queue, const struct mpq_segment *segment)
{
    return queue->hash_seed + segment->generation * MPQ_SEED_GENERATION;
}

static _Atomic uint64_t *successor_flag(const struct mpq_segment *segment)
{
    return (void *)(segment->base + MPQ_SEGMENT_SUCCESSOR);
}

void mpq_segment_set_successor(const struct mpq_queue *queue, struct mpq_segment *segment, bool set)
{
    if (set != mpq_segment_has_successor(queue, segment))
        mpq_store(*successor_flag(segment), set ? successor_value(queue, segment) : 0);
}

bool mpq_segment_has_successor(const struct mpq_queue *queue, const struct mpq_segment *segment)
{
    return segment != nullptr &&
           mpq_load(*successor_flag(segment)) == successor_value(queue, segment);
}

static uint64_t roll_hash(const struct mpq_roll *roll, uint64_t hash_seed, uint64_t generation)
{
    return mpq_xxh64(roll, offsetof(struct mpq_roll, hash),
                     hash_seed + generation * MPQ_SEED_GENERATION);
}

void mpq_roll_write(struct mpq_queue *queue, struct mpq_segment *segment,
                    const struct mpq_roll *roll)
{
    struct mpq_roll out = *roll;
    out.magic = MPQ_ROLL_MAGIC;
    out.generation = segment->generation;
    out.hash = roll_hash(&out, queue->hash_seed, segment->generation);
    memcpy(segment->base + MPQ_SEGMENT_ROLL_A, &out, sizeof out);
    memcpy(segment->base + MPQ_SEGMENT_ROLL_B, &out, sizeof out);
}

static const uint32_t roll_offsets[2] = {MPQ_SEGMENT_ROLL_A, MPQ_SEGMENT_ROLL_B};

static bool roll_is_valid(const struct mpq_queue *queue, const struct mpq_roll *roll,
                          uint64_t generation)
{
    return roll->magic == MPQ_ROLL_MAGIC && roll->generation == generation &&
           roll->base_seq <= MPQ_SEQ_MAX && roll->previous_seq <= MPQ_SEQ_MAX &&
           roll->hash == roll_hash(roll, queue->hash_seed, generation);
}

bool mpq_roll_read(const struct mpq_queue *queue, const struct mpq_segment *segment,
                   struct mpq_roll *roll)
{
    for (int i = 0; i < 2; i++) {
        memcpy(roll, segment->base + roll_offsets[i], sizeof *roll);
        if (roll_is_valid(queue, roll, segment->generation))
            return true;
    }
    return false;
}

void mpq_roll_repair(struct mpq_queue *queue, struct mpq_segment *segment)
{
    struct mpq_roll roll;
    if (memcmp(segment->base + MPQ_SEGMENT_ROLL_A, segment->base + MPQ_SEGMENT_ROLL_B,
               sizeof roll) != 0 &&
        mpq_roll_read(queue, segment, &roll))
        mpq_roll_write(queue, segment, &roll);
}

bool mpq_roll_set_detached(struct mpq_queue *queue, struct mpq_segment *segment)
{
    struct mpq_roll roll;
    if (segment == nullptr || !mpq_roll_read(queue, segment, &roll))
        return false;
    roll.detached = 1;
    mpq_roll_write(queue, segment, &roll);
    return true;
}

bool mpq_roll_set_trimmed(struct mpq_queue *queue, struct mpq_segment *segment, uint64_t bytes)
{
    struct mpq_roll roll;
    if (!mpq_roll_read(queue, segment, &roll))
        return false;
    roll.trimmed_bytes = bytes;
    mpq_roll_write(queue, segment, &roll);
    return true;
}

bool mpq_segment_is_sparse(struct mpq_queue *queue, uint64_t generation)
{
    char name[MPQ_NAME_MAX];
    struct stat now;
    mpq_segment_name(generation, name);
    return queue->io->stat(queue->io, mpq_dir_fd(queue), name, &now) == 0 && S_ISREG(now.st_mode) &&
           (uint64_t)now.st_blocks * 512 < (uint64_t)now.st_size;
}

bool mpq_roll_read_file(struct mpq_queue *queue, uint64_t generation, struct mpq_roll *roll)
{
    mpq_io *io = queue->io;
    char name[MPQ_NAME_MAX];
    bool valid = false;
    mpq_segment_name(generation, name);
    const int fd = io->open(io, mpq_dir_fd(queue), name, O_RDONLY, 0);
    if (fd < 0)
        return false;
    /* Disable readahead, which would cache the file in large folios (groups of pages). A store to
     * such a folio can raise SIGBUS on a full disk (see map_file()). */
    if (io->advise_file != nullptr)
        io->advise_file(io, fd, POSIX_FADV_RANDOM);
    for (int i = 0; i < 2 && !valid; i++)
        valid = mpq_io_read(io, fd, roll, sizeof *roll, roll_offsets[i]) == 0 &&
                roll_is_valid(queue, roll, generation);
    io->close(io, fd);
    return valid;
}

uint64_t mpq_segment_trimmed_bytes(struct mpq_queue *queue, uint64_t generation)
{
    struct mpq_roll roll;
    return mpq_roll_read_file(queue, generation, &roll) ? roll.trimmed_bytes : 0;
}

/* ---- mappings */

void mpq_segment_retain(struct mpq_segment *segment)
{
    atomic_fetch_add_explicit(&segment->references, 1, memory_order_relaxed);
}

void mpq_segment_release(struct mpq_segment *segment)
{
    if (segment == nullptr ||
        atomic_fetch_sub_explicit(&segment->references, 1, memory_order_acq_rel) != 1)
        return;
    segment->io->unmap(segment->io, segment->base, segment->bytes);
    segment->io->free(segment->io, segment);
}

/* Segments are mapped with MADV_RANDOM, which disables automatic readahead, so this function
 * requests readahead explicitly. MADV_WILLNEED does not create large folios (multi-page units of
 * the page cache), so a later store still dirties only one page. */
void mpq_segment_prefetch(const struct mpq_segment *segment, uint64_t from, uint64_t to)
{
    /* The kernel truncates a request to the device's readahead size, which defaults to 128 KiB. */
    const uint64_t step = 128u << 10;
    to = mpq_min64(to, segment->bytes);
    for (uint64_t at = from & ~(uint64_t)(MPQ_PAGE - 1); at < to; at += step)
        (void)segment->io->advise(segment->io, segment->base + at, mpq_min64(step, to - at),
                                  MADV_WILLNEED);
}

static void evict_slot(struct mpq_queue *queue, unsigned slot)
{
    struct mpq_segment *segment = queue->maps[slot];
    queue->maps[slot] = nullptr;
    /* The consumer may keep this mapping for a long time if the segment has unresolved items.
     * Remove the mapping's pages from the resident set now, because limit_resident() sees only the
     * mappings in queue->maps. */
    if (mpq_load(segment->references) > 1)
        mpq_release_pages(queue->io, segment->base, segment->bytes);
    mpq_segment_release(segment);
}

void mpq_segments_evict_all(struct mpq_queue *queue)
{
    for (unsigned i = 0; i < MPQ_MAX_MAPPINGS; i++)
        if (queue->maps[i] != nullptr)
            evict_slot(queue, i);
}

/* Drops the mappings that have not been used recently, if the handle's mappings take more than a
 * quarter of RLIMIT_AS. Below that limit they are kept, because creating a mapping is slow. */
static void evict_idle(struct mpq_queue *queue)
{
    uint64_t mapped = 0;
    for (unsigned i = 0; i < MPQ_MAX_MAPPINGS; i++)
        mapped += queue->maps[i] != nullptr ? queue->maps[i]->bytes : 0;
    if (mapped <= RESIDENT_BYTES || mapped <= mpq_address_space_limit() / 4)
        return;
    for (unsigned i = 0; i < MPQ_MAX_MAPPINGS; i++) {
        const struct mpq_segment *segment = queue->maps[i];
        if (segment != nullptr && segment->used_at == 0 && mpq_load(segment->references) == 1)
            evict_slot(queue, i);
    }
}

void mpq_segment_evict(struct mpq_queue *queue, uint64_t generation)
{
    MPQ_ASSERT_QUEUE_LOCKED(queue);
    if (mpq_segment_mapped(queue, generation) != nullptr)
        evict_slot(queue, generation % MPQ_MAX_MAPPINGS);
}

/* Unmaps deleted segment files, so that the kernel can free their disk blocks. Files that are kept
 * for reuse normally stay mapped, which saves page faults when they are used again. */
void mpq_segments_evict_freed(struct mpq_queue *queue)
{
    MPQ_ASSERT_QUEUE_LOCKED(queue);
    const uint64_t oldest = mpq_load(queue->control->oldest_generation);
    const uint64_t limit = mpq_load(queue->control->max_segments);
    for (unsigned i = 0; i < MPQ_MAX_MAPPINGS; i++) {
        const struct mpq_segment *segment = queue->maps[i];
        if (segment == nullptr || segment->generation >= oldest)
            continue;
        const struct mpq_ring_entry *entry = mpq_ring_at(queue, segment->generation);
        if (oldest - segment->generation > limit ||
            mpq_load(entry->generation) != segment->generation || mpq_load(entry->bytes) == 0)
            evict_slot(queue, i);
    }
}

/* Keeps the process's memory use (its resident set) from growing with the backlog. Releases the
 * pages of the least recently used mappings until the remaining ones fit in RESIDENT_BYTES. The
 * mappings themselves stay valid.
 *
 * The pages of `in_use`, of the tail's segment and of later segments are never released. Puts
 * access segments without updating `used_at`, so an old value does not show that they are idle. */
static void limit_resident(struct mpq_queue *queue, const struct mpq_segment *in_use)
{
    const uint64_t tail =
        queue->incarnation != 0 ? MPQ_POSITION_GEN(mpq_tail_position(queue->control)) : UINT64_MAX;
    for (;;) {
        struct mpq_segment *victim = nullptr;
        uint64_t resident = 0;
        for (unsigned i = 0; i < MPQ_MAX_MAPPINGS; i++) {
            struct mpq_segment *segment = queue->maps[i];
            if (segment == nullptr || segment->used_at == 0)
                continue;
            resident += segment->bytes;
            if (segment != in_use && segment->generation < tail &&
                (victim == nullptr || segment->used_at < victim->used_at))
                victim = segment;
        }
        if (resident <= RESIDENT_BYTES || victim == nullptr)
            return;
        mpq_release_pages(queue->io, victim->base, victim->bytes);
        memset(victim->prefaulted, 0, sizeof victim->prefaulted);
        victim->used_at = 0;
    }
}

static struct mpq_segment *touch(struct mpq_queue *queue, struct mpq_segment *segment)
{
    const bool was_resident = segment->used_at != 0;
    segment->used_at = ++queue->map_clock;
    if (!was_resident)
        limit_resident(queue, segment);
    return segment;
}

/* A reused segment file may still be mapped under its previous generation. Given the file's stat()
 * result, removes that mapping from queue->maps and returns it. Returns NULL if there is no such
 * mapping, or if something else still references it. Comparing inode numbers is safe, because the
 * kernel does not reuse one while the file is mapped. */
static struct mpq_segment *take_reusable_mapping(struct mpq_queue *queue, const struct stat *now)
{
    const uint64_t oldest = mpq_load(queue->control->oldest_generation);
    for (unsigned i = 0; i < MPQ_MAX_MAPPINGS; i++) {
        struct mpq_segment *segment = queue->maps[i];
        if (segment != nullptr && segment->generation < oldest && segment->inode == now->st_ino &&
            segment->device == now->st_dev && segment->bytes == (uint64_t)now->st_size &&
            mpq_load(segment->references) == 1) {
            queue->maps[i] = nullptr;
            return segment;
        }
    }
    return nullptr;
}

static mpq_status create_mapping(struct mpq_queue *queue, uint64_t generation, int fd,
                                 const struct stat *now, struct mpq_segment **out,
                                 struct mpq_error *error)
{
    mpq_io *io = queue->io;
    struct mpq_segment *segment = io->alloc(io, sizeof *segment);
    if (segment == nullptr)
        return mpq_fail_alloc(error, queue->path);
    mpq_guard_install();
    segment->io = io;
    segment->bytes = (uint64_t)now->st_size & ~(uint64_t)(MPQ_FRAME_ALIGN - 1);
    segment->inode = now->st_ino;
    segment->device = now->st_dev;
    segment->base = io->map(io, fd, segment->bytes, true);
    if (segment->base == nullptr) {
        mpq_status status = mpq_fail_errno(error, "%s: cannot map segment %llu", queue->path,
                                           (unsigned long long)generation);
        io->free(io, segment);
        return status;
    }
    /* Disable readahead. It groups pages into large units, so that flushing one modified byte would
     * write hundreds of KiB. */
    (void)io->advise(io, segment->base, segment->bytes, MADV_RANDOM);
    *out = segment;
    return MPQ_OK;
}

/* Returns the offset up to which producers have filled a segment. Returns 0 if they have not
 * reached the segment, or UINT64_MAX if they have moved past it or their position is not known
 * yet. */
static uint64_t used_bytes(const struct mpq_queue *queue, uint64_t generation)
{
    const uint64_t tail = queue->incarnation != 0 ? mpq_tail_position(queue->control) : UINT64_MAX;
    if (MPQ_POSITION_GEN(tail) != generation)
        return MPQ_POSITION_GEN(tail) < generation ? 0 : UINT64_MAX;
    return MPQ_POSITION_OFF(tail);
}

static mpq_status map_file(struct mpq_queue *queue, uint64_t generation, int fd,
                           struct mpq_segment **out, struct mpq_error *error)
{
    mpq_io *io = queue->io;
    struct stat now;
    if (io->fstat(io, fd, &now) != 0)
        return mpq_fail_errno(error, "%s: cannot stat segment %llu", queue->path,
                              (unsigned long long)generation);
    if (now.st_size < (off_t)MPQ_SEGMENT_FIRST) {
        mpq_status status = mpq_fail(error, MPQ_CORRUPT, "%s: segment %llu was truncated",
                                     queue->path, (unsigned long long)generation);
        if (error != nullptr)
            error->generation = generation;
        return status;
    }
    /* A trimmed file has holes, which are ranges without disk blocks. An earlier read() may have
     * cached an item and part of a hole in one large folio (a group of pages that the kernel treats
     * as a unit). A store to the item would then allocate blocks for the whole folio, which raises
     * SIGBUS on a full disk. Drop the cached data, so that the mapping loads single pages. */
    if ((uint64_t)now.st_blocks * 512 < (uint64_t)now.st_size && io->advise_file != nullptr &&
        mpq_segment_trimmed_bytes(queue, generation) != 0)
        io->advise_file(io, fd, POSIX_FADV_DONTNEED);
    struct mpq_segment *segment = take_reusable_mapping(queue, &now);
    const bool mapping_reused = segment != nullptr;
    if (!mapping_reused) {
        mpq_status status = create_mapping(queue, generation, fd, &now, &segment, error);
        if (status != MPQ_OK)
            return status;
    }
    /* If the file was used for an earlier segment, decide whether its pages must be prefaulted
     * again. That is unnecessary while they are still dirty in the page cache, because a store to a
     * dirty page causes no page fault. Once the kernel has written a page to disk, the next store
     * does cause one. Assume that the pages were written if the earlier segment was flushed, or is
     * more than BACKLOG_SEGMENTS generations old. */
    const bool dirty =
        mapping_reused &&
        MPQ_POSITION_GEN(mpq_load(queue->control->durable_position)) < segment->generation &&
        generation - segment->generation <= BACKLOG_SEGMENTS;
    if (mapping_reused && !dirty)
        memset(segment->prefaulted, 0, sizeof segment->prefaulted);
    segment->cached_until_ns = dirty ? segment->mapped_at_ns + CACHED_NS : 0;
    segment->mapped_at_ns = io->monotonic_ns(io);
    segment->generation = generation;
    segment->flushed_before = false;
    segment->inherited_end = mapping_reused ? UINT64_MAX : used_bytes(queue, generation);
    segment->is_new_file = segment->inherited_end < segment->bytes - MPQ_PAGE &&
                           io->data_end(io, fd, segment->bytes - MPQ_PAGE) < segment->bytes;
    segment->prefetch_end = 0;
    segment->read_ahead = dirty ? segment->bytes : 0;
    segment->epoch = 0;
    atomic_store(&segment->references, 1);
    *out = segment;
    return MPQ_OK;
}

/* Returns true if producers have reached the segment and it is not flagged as corrupt. */
static bool may_contain_items(struct mpq_queue *queue, uint64_t generation)
{
    return generation <= MPQ_POSITION_GEN(mpq_tail_position(queue->control)) &&
           (mpq_load(mpq_ring_at(queue, generation)->bytes) & MPQ_RING_CORRUPT) == 0;
}

struct mpq_segment *mpq_segment_map(struct mpq_queue *queue, uint64_t generation,
                                    struct mpq_error *error)
{
    MPQ_ASSERT_QUEUE_LOCKED(queue);
    MPQ_ASSERT_HEADER_UNLOCKED(queue);
    struct mpq_segment *segment = mpq_segment_mapped(queue, generation);
    if (segment != nullptr)
        return touch(queue, segment);
    evict_idle(queue);
    mpq_io *io = queue->io;
    char name[MPQ_NAME_MAX];
    mpq_segment_name(generation, name);
    int fd = io->open(io, mpq_dir_fd(queue), name, O_RDWR, 0);
    if (fd < 0) {
        const int saved = errno;
        const bool has_items = queue->incarnation == 0 || may_contain_items(queue, generation);
        /* If the name is not a regular file, report MPQ_CORRUPT, so that the segment's items are
         * counted as lost. The exception is a symbolic link (ELOOP) in place of a segment that may
         * have items. The link may point to the real segment, whose items are not lost, so that
         * case is reported as a system error. */
        if (saved == EISDIR || saved == ENXIO || (saved == ELOOP && !has_items)) {
            mpq_fail(error, MPQ_CORRUPT, "%s: %s is not a regular file", queue->path, name);
            if (error != nullptr)
                error->generation = generation;
        } else if (saved != ENOENT) {
            errno = saved;
            mpq_fail_errno(error, "%s: cannot open %s", queue->path, name);
        } else if (mpq_check_files_exist(queue, error) == MPQ_OK) {
            mpq_fail(error, MPQ_CORRUPT, "%s: %s is missing", queue->path, name);
            if (error != nullptr)
                error->generation = generation;
        }
        return nullptr;
    }
    mpq_status status = map_file(queue, generation, fd, &segment, error);
    io->close(io, fd);
    if (status != MPQ_OK)
        return nullptr;
    mpq_segments_evict_freed(queue);
    if (queue->maps[generation % MPQ_MAX_MAPPINGS] != nullptr)
        evict_slot(queue, generation % MPQ_MAX_MAPPINGS);
    queue->maps[generation % MPQ_MAX_MAPPINGS] = segment;
    return touch(queue, segment);
}

struct mpq_segment *mpq_segment_acquire(struct mpq_queue *queue, uint64_t generation,
                                        struct mpq_error *error)
{
    mpq_guarded_lock(queue);
    struct mpq_segment *segment = mpq_segment_map(queue, generation, error);
    if (segment != nullptr)
        mpq_segment_retain(segment);
    mpq_guarded_unlock(queue);
    return segment;
}

/* ---- counting segments */

uint64_t mpq_ring_used(const struct mpq_queue *queue, uint64_t generation)
{
    const struct mpq_control *control = queue->control;
    return generation + 1 - mpq_load(control->oldest_generation) + mpq_load(control->held_segments);
}

uint64_t mpq_detached_bytes(const struct mpq_queue *queue, uint64_t bytes)
{
    const uint64_t whole = queue->segment_size - MPQ_SEGMENT_FIRST;
    return bytes != 0 ? mpq_min64(bytes, whole) : whole;
}

void mpq_detached_publish(struct mpq_queue *queue, uint64_t bytes)
{
    const uint64_t whole = mpq_detached_bytes(queue, 0);
    atomic_store(&queue->control->held_segments, (bytes + whole - 1) / whole);
}

uint64_t mpq_ring_limit(const struct mpq_queue *queue)
{
    const uint64_t extra = mpq_min64(mpq_load(queue->control->extra_segments), MPQ_RING);
    return mpq_min64(mpq_load(queue->control->max_segments) + extra, MPQ_RING / 2);
}

void mpq_ring_count_extra(struct mpq_queue *queue)
{
    const uint64_t oldest = mpq_load(queue->control->oldest_generation);
    const uint64_t tail = MPQ_POSITION_GEN(mpq_tail_position(queue->control));
    uint64_t saved = 0;
    for (uint64_t generation = oldest; generation <= tail && generation - oldest < MPQ_RING;
         generation++)
        if (mpq_ring_ready(queue, generation))
            saved +=
                mpq_excess(queue->segment_size,
                           mpq_load(mpq_ring_at(queue, generation)->bytes) & ~MPQ_RING_CORRUPT);
    mpq_store(queue->control->extra_segments, saved / queue->segment_size);
}

/* Producers are limited to max_segments - 1 segments. The consumer may use two more for the items
 * that it moves to the tail (see spare_available() in segment_prepare.c). */
bool mpq_ring_has_space(const struct mpq_queue *queue, uint64_t generation)
{
    return mpq_ring_used(queue, generation) <= mpq_ring_limit(queue) - 1;
}

/* The message lists the preallocated segments separately, to explain why the queue can be full
 * while some segments are empty. Preallocated segments count toward max_segments even if they are
 * too small for the item being put. */
mpq_status mpq_fail_ring_full(struct mpq_queue *queue, uint64_t generation, uint64_t bytes,
                              struct mpq_error *error)
{
    const uint64_t tail = MPQ_POSITION_GEN(mpq_tail_position(queue->control));
    const uint64_t extra =
        mpq_excess(mpq_ring_limit(queue), mpq_load(queue->control->max_segments));
    char detail[128] = "";
    if (bytes > queue->segment_size)
        snprintf(detail, sizeof detail, "; this item needs its own segment of %llu bytes",
                 (unsigned long long)bytes);
    mpq_fail(error, MPQ_FULL,
             "%s: the queue is full: max_segments is %u (1 spare for the consumer, %llu in use, "
             "%llu preallocated)%s; consume and ack items, or raise max_segments",
             queue->path, mpq_load(queue->control->max_segments),
             (unsigned long long)mpq_excess(mpq_ring_used(queue, tail), extra),
             (unsigned long long)(generation > tail ? generation - tail - 1 : 0), detail);
    if (error != nullptr)
        error->reason = MPQ_FULL_RING;
    return MPQ_FULL;
}
