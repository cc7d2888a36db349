/* segment.c - Name, map and prepare segment files.
 *
 * The ring is the control file's table of segments, indexed by generation. A preparer is a member
 * that sets up a segment before it is used. Holding no lock, it marks the ring entry PREPARING,
 * creates or reuses a file under a temporary name, and syncs the header. It then links the file
 * to its final name, syncs the directory and marks the entry PREPARED.
 *
 * I1. A segment's header and name are durable before the tail moves into it.
 * I2. If preparers race, the first link() wins and the others delete their own files. Only
 *     reclamation removes the name of a segment that is in use.
 * I3. A dead preparer's entry is taken over. If a live preparer takes too long, waiters prepare
 *     their own files.
 *
 * Model: tests/models/spin/segment.pml. */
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
#include "shm/member.h"
#include "shm/meta.h"
#include "shm/sigbus.h"
#include "shm/wait.h"

#define PREPARER_TIMEOUT_NS (500 * MPQ_MS)
#define BACKLOG_SEGMENTS 16u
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

static uint64_t segment_hash(const struct mpq_segment_header *header, uint64_t hash_seed)
{
    return mpq_xxh64(header, offsetof(struct mpq_segment_header, hash), hash_seed);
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
            header.hash == segment_hash(&header, queue->hash_seed))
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

bool mpq_roll_set_detached(struct mpq_queue *queue, struct mpq_segment *segment)
{
    struct mpq_roll roll;
    if (segment == NULL || !mpq_roll_read(queue, segment, &roll))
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

uint64_t mpq_segment_trimmed_bytes(struct mpq_queue *queue, uint64_t generation)
{
    mpq_io *io = queue->io;
    char name[MPQ_NAME_MAX];
    struct mpq_roll roll;
    bool valid = false;
    mpq_segment_name(generation, name);
    const int fd = io->open(io, mpq_dir_fd(queue), name, O_RDONLY, 0);
    if (fd < 0)
        return 0;
    for (int i = 0; i < 2 && !valid; i++)
        valid = mpq_io_read(io, fd, &roll, sizeof roll, roll_offsets[i]) == 0 &&
                roll_is_valid(queue, &roll, generation);
    io->close(io, fd);
    return valid ? roll.trimmed_bytes : 0;
}

/* ---- mappings */

void mpq_segment_retain(struct mpq_segment *segment)
{
    atomic_fetch_add_explicit(&segment->references, 1, memory_order_relaxed);
}

void mpq_segment_release(struct mpq_segment *segment)
{
    if (segment == NULL ||
        atomic_fetch_sub_explicit(&segment->references, 1, memory_order_acq_rel) != 1)
        return;
    segment->io->unmap(segment->io, segment->base, segment->bytes);
    segment->io->free(segment->io, segment);
}

/* Segments are mapped with MADV_RANDOM, which disables automatic readahead, so this requests it
 * explicitly. MADV_WILLNEED does not create large folios (multi-page units of the page cache), so a
 * later store still dirties only one page. */
void mpq_segment_prefetch(const struct mpq_segment *segment, uint64_t from, uint64_t to)
{
    (void)segment->io->advise(segment->io, segment->base + from, to - from, MADV_WILLNEED);
}

static void evict_slot(struct mpq_queue *queue, unsigned slot)
{
    struct mpq_segment *segment = queue->maps[slot];
    queue->maps[slot] = NULL;
    /* The consumer keeps using the mapping of a segment with held items after the mapping leaves
     * queue->maps. limit_resident() cannot find it then, so release its pages now. */
    if (mpq_load(segment->references) > 1)
        mpq_release_pages(queue->io, segment->base, segment->bytes);
    mpq_segment_release(segment);
}

void mpq_segments_evict_all(struct mpq_queue *queue)
{
    for (unsigned i = 0; i < MPQ_MAX_MAPPINGS; i++)
        if (queue->maps[i] != NULL)
            evict_slot(queue, i);
}

void mpq_segment_evict(struct mpq_queue *queue, uint64_t generation)
{
    MPQ_ASSERT_QUEUE_LOCKED(queue);
    if (mpq_segment_mapped(queue, generation) != NULL)
        evict_slot(queue, generation % MPQ_MAX_MAPPINGS);
}

/* Unmaps deleted segment files, so that the kernel can free their disk blocks. Files that are kept
 * for reuse stay mapped, which saves page faults when they are used again. */
void mpq_segments_evict_freed(struct mpq_queue *queue)
{
    MPQ_ASSERT_QUEUE_LOCKED(queue);
    const uint64_t oldest = mpq_load(queue->control->oldest_generation);
    const uint64_t limit = mpq_load(queue->control->max_segments);
    for (unsigned i = 0; i < MPQ_MAX_MAPPINGS; i++) {
        const struct mpq_segment *segment = queue->maps[i];
        if (segment == NULL || segment->generation >= oldest)
            continue;
        const struct mpq_ring_entry *entry = mpq_ring_at(queue, segment->generation);
        if (oldest - segment->generation > limit ||
            mpq_load(entry->generation) != segment->generation || mpq_load(entry->bytes) == 0)
            evict_slot(queue, i);
    }
}

/* Releases the pages of the least recently used mappings until the others fit in RESIDENT_BYTES, so
 * that the resident set does not grow with the backlog. The mappings stay valid. The pages of
 * `in_use`, of the tail's segment and of later segments are never released, because those segments
 * can be in use even if `used_at` is old. */
static void limit_resident(struct mpq_queue *queue, const struct mpq_segment *in_use)
{
    const uint64_t tail =
        queue->incarnation != 0 ? MPQ_POSITION_GEN(mpq_tail_position(queue->control)) : UINT64_MAX;
    for (;;) {
        struct mpq_segment *victim = NULL;
        uint64_t resident = 0;
        for (unsigned i = 0; i < MPQ_MAX_MAPPINGS; i++) {
            struct mpq_segment *segment = queue->maps[i];
            if (segment == NULL || segment->used_at == 0)
                continue;
            resident += segment->bytes;
            if (segment != in_use && segment->generation < tail &&
                (victim == NULL || segment->used_at < victim->used_at))
                victim = segment;
        }
        if (resident <= RESIDENT_BYTES || victim == NULL)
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

/* Looks in queue->maps for an unused mapping of the file that `now` describes, left from an earlier
 * generation. Removes and returns that mapping, or returns NULL. Comparing inode numbers is safe,
 * because the kernel does not reuse a file's inode number while the file is mapped. */
static struct mpq_segment *take_reusable_mapping(struct mpq_queue *queue, const struct stat *now)
{
    const uint64_t oldest = mpq_load(queue->control->oldest_generation);
    for (unsigned i = 0; i < MPQ_MAX_MAPPINGS; i++) {
        struct mpq_segment *segment = queue->maps[i];
        if (segment != NULL && segment->generation < oldest && segment->inode == now->st_ino &&
            segment->device == now->st_dev && segment->bytes == (uint64_t)now->st_size &&
            mpq_load(segment->references) == 1) {
            queue->maps[i] = NULL;
            return segment;
        }
    }
    return NULL;
}

static mpq_status create_mapping(struct mpq_queue *queue, uint64_t generation, int fd,
                                 const struct stat *now, struct mpq_segment **out,
                                 struct mpq_error *error)
{
    mpq_io *io = queue->io;
    struct mpq_segment *segment = io->alloc(io, sizeof *segment);
    if (segment == NULL)
        return mpq_fail(error, MPQ_MEMORY, "%s: out of memory", queue->path);
    mpq_guard_install();
    segment->io = io;
    segment->bytes = (uint64_t)now->st_size & ~(uint64_t)(MPQ_FRAME_ALIGN - 1);
    segment->inode = now->st_ino;
    segment->device = now->st_dev;
    segment->base = io->map(io, fd, segment->bytes, true);
    if (segment->base == NULL) {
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

/* Returns the offset of the tail in a segment. Returns 0 if the tail has not reached the segment,
 * or UINT64_MAX if the tail has passed the segment or is not known yet. */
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
        if (error != NULL)
            error->generation = generation;
        return status;
    }
    struct mpq_segment *segment = take_reusable_mapping(queue, &now);
    const bool mapping_reused = segment != NULL;
    if (!mapping_reused) {
        mpq_status status = create_mapping(queue, generation, fd, &now, &segment, error);
        if (status != MPQ_OK)
            return status;
    }
    /* A reused mapping remembers which pages were prefaulted. Discard that record if the kernel has
     * probably written the pages to disk, because the next store to such a page faults again. That
     * is likely if the file's previous generation was flushed or was part of a long backlog. */
    if (mapping_reused &&
        (MPQ_POSITION_GEN(mpq_load(queue->control->durable_position)) >= segment->generation ||
         generation - segment->generation > BACKLOG_SEGMENTS))
        memset(segment->prefaulted, 0, sizeof segment->prefaulted);
    segment->generation = generation;
    segment->flushed_before = false;
    segment->inherited_end = mapping_reused ? UINT64_MAX : used_bytes(queue, generation);
    segment->is_new_file = segment->inherited_end < segment->bytes - MPQ_PAGE &&
                           io->data_end(io, fd, segment->bytes - MPQ_PAGE) < segment->bytes;
    segment->prefetched = 0;
    segment->read_ahead = mapping_reused ? segment->bytes : 0;
    segment->epoch = 0;
    atomic_store(&segment->references, 1);
    *out = segment;
    return MPQ_OK;
}

/* Returns true if the tail has reached the segment and did not skip it as corrupt. Any other
 * segment has no items. */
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
    if (segment != NULL)
        return touch(queue, segment);
    mpq_io *io = queue->io;
    char name[MPQ_NAME_MAX];
    mpq_segment_name(generation, name);
    int fd = io->open(io, mpq_dir_fd(queue), name, O_RDWR, 0);
    if (fd < 0) {
        const int saved = errno;
        const bool has_items = queue->incarnation == 0 || may_contain_items(queue, generation);
        /* If the name is not a regular file, report MPQ_CORRUPT, so that the segment's items are
         * counted as lost. However, if the name is a symbolic link (ELOOP) and the segment may have
         * items, report a system error instead, because the link may point to the real segment. */
        if (saved == EISDIR || saved == ENXIO || (saved == ELOOP && !has_items)) {
            mpq_fail(error, MPQ_CORRUPT, "%s: %s is not a regular file", queue->path, name);
            if (error != NULL)
                error->generation = generation;
        } else if (saved != ENOENT) {
            errno = saved;
            mpq_fail_errno(error, "%s: cannot open %s", queue->path, name);
        } else if (mpq_check_files_exist(queue, error) == MPQ_OK) {
            mpq_fail(error, MPQ_CORRUPT, "%s: %s is missing", queue->path, name);
            if (error != NULL)
                error->generation = generation;
        }
        return NULL;
    }
    mpq_status status = map_file(queue, generation, fd, &segment, error);
    io->close(io, fd);
    if (status != MPQ_OK)
        return NULL;
    mpq_segments_evict_freed(queue);
    if (queue->maps[generation % MPQ_MAX_MAPPINGS] != NULL)
        evict_slot(queue, generation % MPQ_MAX_MAPPINGS);
    queue->maps[generation % MPQ_MAX_MAPPINGS] = segment;
    return touch(queue, segment);
}

struct mpq_segment *mpq_segment_acquire(struct mpq_queue *queue, uint64_t generation,
                                        struct mpq_error *error)
{
    mpq_guarded_lock(queue);
    struct mpq_segment *segment = mpq_segment_map(queue, generation, error);
    if (segment != NULL)
        mpq_segment_retain(segment);
    mpq_guarded_unlock(queue);
    return segment;
}

/* ---- preparing segment files before they are used */

uint64_t mpq_ring_used(const struct mpq_queue *queue, uint64_t generation)
{
    const struct mpq_control *control = queue->control;
    return generation + 1 - mpq_load(control->oldest_generation) + mpq_load(control->held_segments);
}

uint64_t mpq_detached_bytes(const struct mpq_queue *queue, uint64_t trimmed_bytes)
{
    const uint64_t whole = queue->segment_size - MPQ_SEGMENT_FIRST;
    return trimmed_bytes != 0 ? mpq_min64(trimmed_bytes, whole) : whole;
}

void mpq_detached_publish(struct mpq_queue *queue, uint64_t bytes)
{
    const uint64_t whole = mpq_detached_bytes(queue, 0);
    atomic_store(&queue->control->held_segments, (bytes + whole - 1) / whole);
}

/* Producers are limited to max_segments - 1 segments, because one is reserved for compaction. */
bool mpq_ring_has_space(const struct mpq_queue *queue, uint64_t generation)
{
    return mpq_ring_used(queue, generation) <= (uint64_t)mpq_load(queue->control->max_segments) - 1;
}

/* Returns true if the consumer may copy items into segment `generation`, as compaction does. Such
 * copies may use two spare segments beyond the producers' limit. One spare is enough to compact a
 * half-empty segment. The second is needed if a crash has wasted part of the first. */
static bool spare_available(const struct mpq_queue *queue, uint64_t generation)
{
    return mpq_ring_used(queue, generation) <= (uint64_t)mpq_load(queue->control->max_segments) + 1;
}

static void preparing_name(struct mpq_queue *queue, char name[MPQ_NAME_MAX])
{
    static _Atomic uint32_t serial; /* makes names unique within this process */
    snprintf(name, MPQ_NAME_MAX, "preparing-%llu-%u", (unsigned long long)queue->incarnation,
             atomic_fetch_add(&serial, 1));
}

/* Deletes the directory entry if it is the temporary file of a dead preparer. */
static int remove_if_orphaned(void *argument, const char *name)
{
    struct mpq_queue *queue = argument;
    unsigned long long incarnation;
    if (sscanf(name, "preparing-%llu-", &incarnation) == 1 &&
        mpq_name_kind(name) == MPQ_NAME_NEW_SEGMENT && mpq_member_is_dead(queue, incarnation))
        (void)queue->io->unlink(queue->io, mpq_dir_fd(queue), name);
    return 0;
}

/* Renames a file that was kept for reuse to `name`. Returns its descriptor, or -1 if none is
 * usable. */
static int reuse_kept_file(struct mpq_queue *queue, uint64_t bytes, const char *name)
{
    struct mpq_control *control = queue->control;
    mpq_io *io = queue->io;
    uint64_t oldest = mpq_load(control->oldest_generation);
    if (queue->weak_lock || bytes != queue->segment_size)
        return -1;
    for (uint64_t back = 1; back <= MPQ_KEPT_RANGE && back <= oldest; back++) {
        uint64_t generation = oldest - back;
        struct mpq_ring_entry *entry = mpq_ring_at(queue, generation);
        uint64_t state = atomic_load(&entry->state);
        if (MPQ_STATE_CODE(state) != MPQ_RING_KEPT || mpq_load(entry->generation) != generation)
            continue;
        if (!atomic_compare_exchange_strong(&entry->state, &state, MPQ_STATE(0, MPQ_RING_EMPTY)))
            continue;
        char kept[MPQ_NAME_MAX];
        mpq_segment_name(generation, kept);
        /* Do not reuse a trimmed file, because writing to one of its holes could fail on a full
         * disk. */
        const bool allocated = mpq_segment_trimmed_bytes(queue, generation) == 0;
        if (io->rename(io, mpq_dir_fd(queue), kept, name) != 0)
            continue;
        int fd = io->open(io, mpq_dir_fd(queue), name, O_RDWR, 0);
        struct stat now;
        /* Reuse the file only if MPQ_BYTE_VIEWS can be locked. The lock fails while any process,
         * such as a forked child, still has zero-copy views of the file. */
        if (fd >= 0 && allocated && io->lock(io, fd, F_WRLCK, MPQ_BYTE_VIEWS, 1) == 0 &&
            io->fstat(io, fd, &now) == 0 && (uint64_t)now.st_size == bytes &&
            (uint64_t)now.st_blocks * 512 >= bytes &&
            io->lock(io, fd, F_UNLCK, MPQ_BYTE_VIEWS, 1) == 0)
            return fd;
        if (fd >= 0)
            io->close(io, fd);
        (void)io->unlink(io, mpq_dir_fd(queue), name);
        mpq_store(entry->bytes, 0);
    }
    return -1;
}

static mpq_status create_file(struct mpq_queue *queue, uint64_t bytes, const char *name, int *out,
                              struct mpq_error *error)
{
    mpq_io *io = queue->io;
    int fd = io->open(io, mpq_dir_fd(queue), name, O_RDWR | O_CREAT | O_EXCL, 0600);
    if (fd < 0)
        return mpq_fail_errno(error, "%s: cannot create a segment file", queue->path);
    struct stat now;
    if (io->chmod(io, fd, mpq_file_mode(queue)) != 0 || io->allocate(io, fd, bytes) != 0 ||
        io->fstat(io, fd, &now) != 0)
        goto failed;
    if ((uint64_t)now.st_blocks * 512 < bytes) { /* The filesystem did not reserve the blocks. */
        errno = ENOSPC;
        goto failed;
    }
    *out = fd;
    return MPQ_OK;
failed:;
    mpq_status status = mpq_fail_errno(error, "%s: cannot allocate a segment of %llu bytes",
                                       queue->path, (unsigned long long)bytes);
    io->close(io, fd);
    (void)io->unlink(io, mpq_dir_fd(queue), name);
    return status;
}

/* Writes the headers through a mapping, so that msync can flush only these pages. A reused file
 * may have many other dirty pages with obsolete data. */
static int store_header(mpq_io *io, int fd, const struct mpq_segment_header *header,
                        const struct mpq_meta_slot *meta)
{
    uint8_t *base = io->map(io, fd, MPQ_SEGMENT_FIRST, true);
    if (base == NULL)
        return -1;
    /* Disable readahead. It would fill the page cache with the file's unwritten pages, and
     * data_end() would then report them as data, so that a new file would look like a used one. */
    (void)io->advise(io, base, MPQ_SEGMENT_FIRST, MADV_RANDOM);
    const uint64_t hash = mpq_xxh64(meta, MPQ_META_SNAPSHOT_BYTES, 0);
    uint8_t *const copies[2] = {base + MPQ_SEGMENT_HEADER_A, base + MPQ_SEGMENT_HEADER_B};
    for (int i = 0; i < 2; i++) {
        uint8_t *snapshot = copies[i] + MPQ_META_SNAPSHOT_OFFSET;
        memcpy(copies[i], header, sizeof *header);
        memcpy(snapshot, meta, MPQ_META_SNAPSHOT_BYTES);
        memcpy(snapshot + MPQ_META_SNAPSHOT_BYTES, &hash, sizeof hash);
    }
    int rc = io->msync(io, base, MPQ_SEGMENT_FIRST);
    int saved = errno;
    io->unmap(io, base, MPQ_SEGMENT_FIRST);
    errno = saved;
    return rc;
}

/* Writes the header, links the file to its final name, and sets *installed_bytes to the size of the
 * file with that name.
 *
 * If this preparer is slow, other members may meanwhile have prepared, used and reclaimed the same
 * generation. *installed_bytes is then 0, and the late file must be removed. This function checks
 * oldest_generation after linking, and reclamation looks for the file after advancing
 * oldest_generation, so at least one of them removes it. */
static mpq_status install_file(struct mpq_queue *queue, int fd, uint64_t generation, uint64_t bytes,
                               const char *name, uint64_t *installed_bytes, struct mpq_error *error)
{
    mpq_io *io = queue->io;
    struct mpq_segment_header header;
    memset(&header, 0, sizeof header);
    header.magic = MPQ_SEGMENT_MAGIC;
    header.version = MPQ_FORMAT_VERSION;
    header.first_offset = MPQ_SEGMENT_FIRST;
    memcpy(header.uuid, queue->uuid, 16);
    header.generation = generation;
    header.bytes = bytes;
    header.hash = segment_hash(&header, queue->hash_seed);
    char final[MPQ_NAME_MAX];
    mpq_segment_name(generation, final);
    struct stat now;
    struct mpq_meta_slot meta;
    const mpq_status read = mpq_meta_read(queue, &meta, error);
    if (read != MPQ_OK)
        return read;
    if (store_header(io, fd, &header, &meta) != 0)
        return mpq_fail_errno(error, "%s: cannot write the header of segment %llu", queue->path,
                              (unsigned long long)generation);
    const bool linked = io->link(io, mpq_dir_fd(queue), name, final) == 0;
    if (!linked && errno != EEXIST)
        return mpq_fail_errno(error, "%s: cannot link segment %llu into place", queue->path,
                              (unsigned long long)generation);
    if (generation < atomic_load(&queue->control->oldest_generation)) {
        if (linked)
            (void)io->unlink(io, mpq_dir_fd(queue), final);
        *installed_bytes = 0;
        return MPQ_OK;
    }
    if (io->stat(io, mpq_dir_fd(queue), final, &now) != 0) {
        *installed_bytes = 0;
        /* Another preparer linked its file first, and that file has since been reclaimed. */
        if (errno == ENOENT)
            return MPQ_OK;
        return mpq_fail_errno(error, "%s: cannot stat %s", queue->path, final);
    }
    if (io->sync(io, mpq_dir_fd(queue)) != 0) {
        int saved = errno;
        mpq_poison(queue, saved, MPQ_STAGE_DIRECTORY);
        return mpq_fail_flush(queue, "the directory", saved, error);
    }
    *installed_bytes = (uint64_t)now.st_size;
    return MPQ_OK;
}

/* Raises the high-water marks in meta, if necessary, to cover a new segment's generation and the
 * sequence numbers of its items. Call this only after the segment file exists, because recovery
 * takes the raised marks as proof that the file was created, and treats its absence as a loss. */
static mpq_status raise_high_water_marks(struct mpq_queue *queue, uint64_t generation,
                                         const struct mpq_call *call, struct mpq_error *error)
{
    struct mpq_control *control = queue->control;
    const uint64_t ahead = 4 * (queue->segment_size / MPQ_FRAME_ALIGN / 2) + MPQ_BATCH_MAX;
    uint64_t seq_bound = 0, generation_bound = 0;
    struct mpq_tail_snapshot tail;
    if (!mpq_tail_read_verified(control, &tail))
        return mpq_fail_overwritten(queue, error);
    if (tail.next_seq + ahead > mpq_load(control->seq_high_water))
        seq_bound = tail.next_seq + ahead + MPQ_SEQ_BLOCK;
    if (generation >= mpq_load(control->generation_high_water))
        generation_bound = generation + MPQ_GENERATION_BLOCK;
    return seq_bound == 0 && generation_bound == 0
               ? MPQ_OK
               : mpq_raise_high_water_marks(queue, seq_bound, generation_bound, call, error);
}

static mpq_status build(struct mpq_queue *queue, uint64_t generation, uint64_t bytes,
                        const struct mpq_call *call, struct mpq_error *error)
{
    struct mpq_control *control = queue->control;
    mpq_io *io = queue->io;
    char name[MPQ_NAME_MAX];
    preparing_name(queue, name);
    mpq_status status = mpq_check_files_exist(queue, error);
    if (status != MPQ_OK)
        return status;
    /* Delete the temporary files of members that died while preparing a segment. Recovery also
     * deletes them, but it does not run while any process has the queue open. */
    (void)io->list(io, mpq_dir_fd(queue), remove_if_orphaned, queue);
    int fd = reuse_kept_file(queue, bytes, name);
    bool reused = fd >= 0;
    if (!reused)
        status = create_file(queue, bytes, name, &fd, error);
    if (status != MPQ_OK)
        return status;
    uint64_t installed_bytes = bytes;
    status = install_file(queue, fd, generation, bytes, name, &installed_bytes, error);
    io->close(io, fd);
    (void)io->unlink(io, mpq_dir_fd(queue), name);
    if (status == MPQ_OK && installed_bytes != 0)
        status = raise_high_water_marks(queue, generation, call, error);
    if (status != MPQ_OK || installed_bytes == 0)
        return status;
    atomic_fetch_add_explicit(reused ? &control->segments_reused : &control->segments_made, 1,
                              memory_order_relaxed);
    struct mpq_ring_entry *entry = mpq_ring_at(queue, generation);
    uint64_t state = atomic_load(&entry->state);
    while (MPQ_STATE_CODE(state) != MPQ_RING_PREPARED ||
           mpq_load(entry->generation) != generation) {
        /* If the segment was used and reclaimed in the meantime, leave its ring entry unchanged. */
        if (generation < atomic_load(&control->oldest_generation) ||
            (MPQ_STATE_CODE(state) == MPQ_RING_KEPT && mpq_load(entry->generation) == generation))
            break;
        mpq_store(entry->bytes, installed_bytes);
        mpq_store(entry->freed_at, 0);
        mpq_store(entry->generation, generation);
        /* SYNC prepared: this release pairs with the acquire in mpq_ring_ready. */
        if (atomic_compare_exchange_strong(&entry->state, &state,
                                           MPQ_STATE(queue->incarnation, MPQ_RING_PREPARED)))
            break;
    }
    return MPQ_OK;
}

static bool acquire_entry(struct mpq_queue *queue, struct mpq_ring_entry *entry,
                          uint64_t generation)
{
    uint64_t state = atomic_load(&entry->state);
    unsigned code = MPQ_STATE_CODE(state);
    if (code == MPQ_RING_PREPARED && mpq_load(entry->generation) == generation)
        return false; /* Another member has just prepared the segment. */
    if (code == MPQ_RING_PREPARING && !mpq_member_is_dead(queue, MPQ_STATE_INC(state)))
        return false;
    return atomic_compare_exchange_strong(&entry->state, &state,
                                          MPQ_STATE(queue->incarnation, MPQ_RING_PREPARING));
}

static void release_entry(struct mpq_queue *queue, struct mpq_ring_entry *entry)
{
    uint64_t state = MPQ_STATE(queue->incarnation, MPQ_RING_PREPARING);
    (void)atomic_compare_exchange_strong(&entry->state, &state, MPQ_STATE(0, MPQ_RING_EMPTY));
}

/* The error message counts preallocated empty segments separately, because they count toward the
 * limit but may be too small for the item. */
mpq_status mpq_fail_ring_full(struct mpq_queue *queue, uint64_t generation, uint64_t bytes,
                              struct mpq_error *error)
{
    const uint64_t tail = MPQ_POSITION_GEN(mpq_tail_position(queue->control));
    char detail[128] = "";
    if (bytes > queue->segment_size)
        snprintf(detail, sizeof detail, "; this item needs its own segment of %llu bytes",
                 (unsigned long long)bytes);
    mpq_fail(error, MPQ_FULL,
             "%s: full: max_segments is %u (1 reserved, %llu in use, %llu preallocated)%s; consume "
             "and ack items, or raise max_segments",
             queue->path, mpq_load(queue->control->max_segments),
             (unsigned long long)mpq_ring_used(queue, tail),
             (unsigned long long)(generation > tail ? generation - tail - 1 : 0), detail);
    if (error != NULL)
        error->reason = MPQ_FULL_RING;
    return MPQ_FULL;
}

static mpq_status prepare(struct mpq_queue *queue, uint64_t generation, uint64_t bytes, bool spare,
                          const struct mpq_call *call, struct mpq_error *error)
{
    MPQ_ASSERT_MAY_SLEEP(queue);
    struct mpq_control *control = queue->control;
    struct mpq_ring_entry *entry = mpq_ring_at(queue, generation);
    uint64_t deadline = 0;
    for (;;) {
        if (mpq_ring_ready(queue, generation) && (spare || !mpq_ring_is_spare(queue, generation)))
            return MPQ_OK;
        if (!(spare ? spare_available : mpq_ring_has_space)(queue, generation))
            return mpq_fail_ring_full(queue, generation, bytes, error);
        uint64_t now = queue->io->monotonic_ns(queue->io);
        if (deadline == 0)
            deadline = now + PREPARER_TIMEOUT_NS;
        bool owned = acquire_entry(queue, entry, generation);
        if (owned || now >= deadline) {
            mpq_status status = build(queue, generation, bytes, call, error);
            if (owned && status != MPQ_OK)
                release_entry(queue, entry);
            mpq_wake(queue, &control->segment_event, &control->segment_waiting);
            return status;
        }
        struct mpq_waiter waiter = mpq_wait_arm(&control->segment_event, &control->segment_waiting);
        if (mpq_ring_ready(queue, generation))
            return MPQ_OK;
        const struct mpq_call unbounded = {UINT64_MAX, call->check, call->arg};
        mpq_status status = mpq_wait_sleep(queue, &waiter, &unbounded, 20 * MPQ_MS, error);
        if (status != MPQ_OK)
            return status;
    }
}

mpq_status mpq_segment_prepare(struct mpq_queue *queue, uint64_t generation, uint64_t bytes,
                               const struct mpq_call *call, struct mpq_error *error)
{
    return prepare(queue, generation, bytes, false, call, error);
}

mpq_status mpq_segment_prepare_spare(struct mpq_queue *queue, uint64_t generation, uint64_t bytes,
                                     const struct mpq_call *call, struct mpq_error *error)
{
    /* Mark the segment as spare before it exists, so that producers cannot start using it. */
    if (!mpq_ring_has_space(queue, generation))
        mpq_atomic_max(&queue->control->spare_generation, generation);
    return prepare(queue, generation, bytes, true, call, error);
}
