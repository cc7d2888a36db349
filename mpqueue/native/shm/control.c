/* control.c - Create and map the control file, and access its tail and consumer records.
 *
 * Both records are double-buffered. Each has two halves and a selector, a counter whose lowest
 * bit identifies the active half. Readers take no lock, and retry if the selector changes.
 *
 * I1. A writer fills the inactive half and commits it with a single store to the selector.
 * I2. Each half ends with a checksum, so that corruption of the control file can be detected. */
#include "shm/control.h"

#include <errno.h>
#include <fcntl.h>
#include <string.h>

#include "base/error.h"
#include "shm/config.h"
#include "shm/file_lock.h"
#include "shm/handle.h"
#include "shm/progress.h"
#include "shm/sigbus.h"

static uint64_t align_page(uint64_t bytes)
{
    return (bytes + MPQ_PAGE - 1) & ~(uint64_t)(MPQ_PAGE - 1);
}

struct offsets {
    uint64_t members, ring, window, attempts, keys, total;
};

static struct offsets offsets_of(const struct mpq_options *options)
{
    const uint64_t window_items = options->window_items;
    struct offsets at;
    at.members = MPQ_CONTROL_MEMBERS;
    at.ring = align_page(at.members + options->max_members * sizeof(struct mpq_member));
    at.window = align_page(at.ring + (uint64_t)MPQ_RING * sizeof(struct mpq_ring_entry));
    at.attempts = align_page(at.window + window_items / 32 * sizeof(struct mpq_window_word));
    at.keys = align_page(at.attempts + window_items * 8);
    at.total = align_page(at.keys + mpq_dedup_table_bytes(options));
    return at;
}

uint64_t mpq_control_bytes(const struct mpq_options *options)
{
    return offsets_of(options).total;
}

mpq_status mpq_control_open(struct mpq_queue *queue, struct mpq_control *head, uint64_t *bytes,
                            int *out_fd, struct mpq_error *error)
{
    mpq_io *io = queue->io;
    struct stat now;
    *out_fd = -1;
    const int fd = io->open(io, mpq_dir_fd(queue), "control", O_RDWR, 0);
    if (fd < 0)
        return errno == ENOENT
                   ? MPQ_OK
                   : mpq_fail_errno(error, "%s: cannot open the control file", queue->path);
    mpq_status status = MPQ_OK;
    if (io->fstat(io, fd, &now) != 0)
        status = mpq_fail_errno(error, "%s: cannot stat the control file", queue->path);
    else if ((*bytes = (uint64_t)now.st_size) >= sizeof *head) {
        if (mpq_io_read(io, fd, head, sizeof *head, 0) != 0)
            status = mpq_fail_errno(error, "%s: cannot read the control file", queue->path);
        else
            *out_fd = fd;
    }
    if (*out_fd < 0)
        io->close(io, fd);
    return status;
}

/* Sets the handle's pointers to the control block at `control` and to its tables. */
static void attach(struct mpq_queue *queue, struct mpq_control *control, uint64_t bytes)
{
    uint8_t *base = (uint8_t *)control;
    queue->control = control;
    queue->control_bytes = bytes;
    /* Compute the offsets from the options in meta, so that a corrupt control file cannot cause
     * an out-of-bounds access. */
    const struct offsets at = offsets_of(&queue->initial_options);
    queue->members = (void *)(base + at.members);
    queue->ring = (void *)(base + at.ring);
    queue->window = (void *)(base + at.window);
    queue->attempts = (void *)(base + at.attempts);
    queue->dedup = queue->initial_options.key_window != 0 ? (void *)(base + at.keys) : nullptr;
    queue->window_words = queue->initial_options.window_items / 32;
    const uint64_t window = queue->initial_options.window_items;
    queue->window_mask = (window & (window - 1)) == 0 ? window - 1 : 0;
    mpq_guard_register(queue);
    queue->identity = control->identity_hash;
}

uint64_t mpq_queue_mount_id(struct mpq_queue *queue)
{
    mpq_io *io = queue->io;
    return io->mount_id != nullptr ? io->mount_id(io, mpq_dir_fd(queue)) : 0;
}

bool mpq_control_is_same_boot(struct mpq_queue *queue, const struct mpq_control *head,
                              const char *boot_id)
{
    if (strncmp(head->boot_id, boot_id, sizeof head->boot_id) != 0)
        return false;
    /* A copy of the queue has another inode, and is often on another filesystem. */
    if (head->mount_id == 0 || head->meta_inode != queue->meta_inode)
        return true;
    const uint64_t now = mpq_queue_mount_id(queue);
    return now == 0 || now == head->mount_id;
}

static void init_header(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                        const char *boot_id, struct mpq_control *head)
{
    const struct mpq_options *options = &meta->options;
    const struct offsets at = offsets_of(options);
    memset(head, 0, sizeof *head);
    head->magic = MPQ_CONTROL_MAGIC;
    head->version = MPQ_FORMAT_VERSION;
    head->ring_entries = MPQ_RING;
    memcpy(head->uuid, meta->uuid, 16);
    head->meta_inode = queue->meta_inode;
    head->meta_device = queue->meta_device;
    memcpy(head->boot_id, boot_id, sizeof head->boot_id);
    head->hash_seed = meta->hash_seed;
    head->segment_size = options->segment_size;
    head->window_items = options->window_items;
    head->max_members = options->max_members;
    head->members_offset = at.members;
    head->ring_offset = at.ring;
    head->window_offset = at.window;
    head->attempts_offset = at.attempts;
    head->total_bytes = at.total;
    head->epoch = meta->epoch;
    head->built_at = queue->io->wall_ns(queue->io);
    head->identity_hash = mpq_xxh64(head, offsetof(struct mpq_control, identity_hash), 0);
    head->mount_id = mpq_queue_mount_id(queue);
    mpq_config_store(head, options);
}

bool mpq_control_has_identity(const struct mpq_control *head, uint32_t version, const uint8_t *uuid)
{
    return head->magic == MPQ_CONTROL_MAGIC && head->version == version &&
           head->identity_hash == mpq_xxh64(head, offsetof(struct mpq_control, identity_hash), 0) &&
           memcmp(head->uuid, uuid, 16) == 0;
}

/* Creates and allocates control-new. Sets *fd to -1 if the file was not created. */
static mpq_status create_temporary(struct mpq_queue *queue, uint64_t bytes, int *fd,
                                   struct mpq_error *error)
{
    mpq_io *io = queue->io;
    *fd = -1;
    if (io->unlink(io, mpq_dir_fd(queue), "control-new") != 0 && errno != ENOENT)
        return mpq_fail_errno(error, "%s: cannot remove the temporary file control-new",
                              queue->path);
    *fd = io->open(io, mpq_dir_fd(queue), "control-new", O_RDWR | O_CREAT | O_EXCL, 0600);
    if (*fd < 0)
        return mpq_fail_errno(error, "%s: cannot create the control file", queue->path);
    if (io->chmod(io, *fd, mpq_file_mode(queue)) != 0 || io->allocate(io, *fd, bytes) != 0)
        return mpq_fail_errno(error, "%s: cannot allocate the control file (%llu bytes)",
                              queue->path, (unsigned long long)bytes);
    return MPQ_OK;
}

mpq_status mpq_control_create(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                              const char *boot_id, bool in_memory, struct mpq_error *error)
{
    MPQ_ASSERT_FILE_LOCKED(queue, MPQ_LOCKED_EXCLUSIVE);
    mpq_io *io = queue->io;
    const uint64_t bytes = mpq_control_bytes(&meta->options);
    struct mpq_control head;
    init_header(queue, meta, boot_id, &head);
    if (in_memory) {
        uint8_t *buffer = queue->control_buffer = io->alloc(io, bytes + MPQ_LINE);
        if (buffer == nullptr)
            return mpq_fail_alloc(error, queue->path);
        void *aligned = buffer + MPQ_LINE - (uintptr_t)buffer % MPQ_LINE;
        attach(queue, memcpy(aligned, &head, sizeof head), bytes);
        return MPQ_OK;
    }
    int fd;
    mpq_status status = create_temporary(queue, bytes, &fd, error);
    if (status == MPQ_OK && mpq_io_write(io, fd, &head, sizeof head, 0) != 0)
        status = mpq_fail_errno(error, "%s: cannot write the control file", queue->path);
    if (status == MPQ_OK)
        status = mpq_control_map(queue, fd, bytes, error);
    if (fd >= 0)
        io->close(io, fd);
    return status;
}

/* Opens the existing control file if it can be overwritten without allocating disk space, and
 * otherwise returns -1. */
static int open_for_overwrite(struct mpq_queue *queue)
{
    mpq_io *io = queue->io;
    const uint64_t bytes = mpq_control_bytes(&queue->initial_options);
    const int fd = io->open(io, mpq_dir_fd(queue), "control", O_RDWR, 0);
    struct stat now;
    if (fd < 0 || (io->fstat(io, fd, &now) == 0 && now.st_nlink == 1 &&
                   (uint64_t)now.st_size >= bytes && now.st_blocks * 512 >= now.st_size))
        return fd;
    io->close(io, fd);
    return -1;
}

bool mpq_control_can_overwrite(struct mpq_queue *queue)
{
    const int fd = open_for_overwrite(queue);
    if (fd >= 0)
        queue->io->close(queue->io, fd);
    return fd >= 0;
}

mpq_status mpq_control_erase(struct mpq_queue *queue, int *fd, struct mpq_error *error)
{
    MPQ_ASSERT_FILE_LOCKED(queue, MPQ_LOCKED_EXCLUSIVE);
    static const uint8_t zeros[MPQ_CONTROL_MEMBERS];
    mpq_io *io = queue->io;
    if ((*fd = open_for_overwrite(queue)) < 0 ||
        (mpq_io_write(io, *fd, zeros, sizeof zeros, 0) == 0 && io->datasync(io, *fd) == 0))
        return MPQ_OK;
    return mpq_fail_errno(error, "%s: cannot write the control file", queue->path);
}

/* Writes a control block that was built in memory to `fd`, then frees the block and maps the file
 * instead. The caller has ensured that the file has no valid header. The header is written last, so
 * that a killed process cannot leave a valid header in front of incomplete contents. */
static mpq_status write_buffer(struct mpq_queue *queue, int fd, struct mpq_error *error)
{
    mpq_io *io = queue->io;
    const uint8_t *base = (const uint8_t *)queue->control;
    const uint64_t header = MPQ_CONTROL_MEMBERS, bytes = queue->control_bytes;
    if (mpq_io_write(io, fd, base + header, bytes - header, header) != 0 ||
        mpq_io_write(io, fd, base, header, 0) != 0)
        return mpq_fail_errno(error, "%s: cannot write the control file", queue->path);
    mpq_control_unmap(queue);
    return mpq_control_map(queue, fd, bytes, error);
}

mpq_status mpq_control_install(struct mpq_queue *queue, struct mpq_error *error)
{
    MPQ_ASSERT_FILE_LOCKED(queue, MPQ_LOCKED_EXCLUSIVE);
    mpq_io *io = queue->io;
    if (queue->control_buffer != nullptr) {
        int fd;
        mpq_status status = mpq_control_erase(queue, &fd, error);
        const bool in_place = fd >= 0;
        /* The old file cannot be overwritten, so delete it to make room for a new one. */
        if (!in_place) {
            (void)io->unlink(io, mpq_dir_fd(queue), "control");
            status = create_temporary(queue, queue->control_bytes, &fd, error);
        }
        if (status == MPQ_OK)
            status = write_buffer(queue, fd, error);
        if (fd >= 0)
            io->close(io, fd);
        if (status != MPQ_OK)
            return status;
        if (in_place)
            return io->sync(io, mpq_dir_fd(queue)) == 0
                       ? MPQ_OK
                       : mpq_fail_errno(error, "%s: cannot sync the directory", queue->path);
    }
    if (io->rename(io, mpq_dir_fd(queue), "control-new", "control") != 0 ||
        io->sync(io, mpq_dir_fd(queue)) != 0)
        return mpq_fail_errno(error, "%s: cannot rename the new control file into place",
                              queue->path);
    return MPQ_OK;
}

mpq_status mpq_control_map(struct mpq_queue *queue, int fd, uint64_t bytes, struct mpq_error *error)
{
    struct stat now;
    struct mpq_control *control = nullptr;
    if (queue->io->fstat(queue->io, fd, &now) == 0)
        control = queue->io->map(queue->io, fd, bytes, true);
    if (control == nullptr)
        return mpq_fail_errno(error, "%s: cannot map the control file", queue->path);
    queue->control_inode = now.st_ino;
    attach(queue, control, bytes);
    return MPQ_OK;
}

void mpq_control_unmap(struct mpq_queue *queue)
{
    mpq_guard_unregister(queue);
    if (queue->control_buffer != nullptr)
        queue->io->free(queue->io, queue->control_buffer);
    else if (queue->control != nullptr)
        queue->io->unmap(queue->io, queue->control, queue->control_bytes);
    queue->control_buffer = nullptr;
    queue->control = nullptr;
    queue->member = nullptr;
}

/* ---- Double-buffered records. Each half is an array of words that ends with a checksum. */

#define TAIL_WORDS (sizeof(struct mpq_tail) / 8)
#define CONSUMER_WORDS 16 /* 64-bit words in struct mpq_consumer_record */
static_assert(offsetof(struct mpq_consumer_record, check) == 8 * (CONSUMER_WORDS - 1),
              "check follows the record's words");

/* Unrolls the loops over a record's words. They run on every claim and ack, and without unrolling,
 * the loop overhead would cost as much as the loop body. */
#define UNROLLED _Pragma("GCC unroll 16")

/* Returns a weighted sum of the words. Every weight is odd, so any single-bit error changes the
 * sum. */
static inline uint64_t record_checksum(const uint64_t *words, unsigned count)
{
    uint64_t sum = MPQ_SEED_OFFSET;
    UNROLLED
    for (unsigned i = 0; i < count; i++)
        sum += words[i] * (MPQ_SEED_GENERATION + 2 * i);
    return sum;
}

static inline void store_half(_Atomic uint64_t *half, uint64_t *words, unsigned count)
{
    words[count - 1] = record_checksum(words, count - 1);
    UNROLLED
    for (unsigned i = 0; i < count; i++)
        mpq_store(half[i], words[i]);
}

static inline void load_half(const _Atomic uint64_t *half, uint64_t *words, unsigned count)
{
    UNROLLED
    for (unsigned i = 0; i < count; i++)
        words[i] = atomic_load_explicit(&half[i], memory_order_acquire);
}

bool mpq_record_is_valid(const uint64_t *words, unsigned count)
{
    return words[count - 1] == record_checksum(words, count - 1);
}

static bool half_is_valid(const _Atomic uint64_t *half, unsigned count)
{
    uint64_t words[CONSUMER_WORDS];
    load_half(half, words, count);
    return mpq_record_is_valid(words, count);
}

static inline struct mpq_tail_snapshot tail_half(const struct mpq_tail *half)
{
    const struct mpq_tail_snapshot now = {
        .position = atomic_load_explicit(&half->position, memory_order_acquire),
        .next_seq = atomic_load_explicit(&half->next_seq, memory_order_acquire),
        .items = atomic_load_explicit(&half->items, memory_order_acquire),
        .bytes = atomic_load_explicit(&half->bytes, memory_order_acquire),
    };
    return now;
}

struct mpq_tail_snapshot mpq_tail_read(const struct mpq_control *control)
{
    struct mpq_tail_snapshot now;
    uint64_t select;
    do {
        /* Memory ordering (tail): this acquire pairs with the release in mpq_tail_write. */
        select = atomic_load_explicit(&control->tail_select, memory_order_acquire);
        now = tail_half(&control->tail[select & 1]);
    } while (mpq_load(control->tail_select) != select);
    return now;
}

bool mpq_tail_read_verified(const struct mpq_control *control, struct mpq_tail_snapshot *now)
{
    uint64_t words[TAIL_WORDS];
    uint64_t select;
    do {
        /* Memory ordering (tail): this acquire pairs with the release in mpq_tail_write. */
        select = atomic_load_explicit(&control->tail_select, memory_order_acquire);
        load_half(&control->tail[select & 1].position, words, TAIL_WORDS);
    } while (mpq_load(control->tail_select) != select);
    *now = (struct mpq_tail_snapshot){words[0], words[1], words[2], words[3]};
    return words[TAIL_WORDS - 1] == record_checksum(words, TAIL_WORDS - 1);
}

mpq_status mpq_check_control_identity(struct mpq_queue *queue, struct mpq_error *error)
{
    if (MPQ_UNLIKELY(mpq_load(queue->control_truncated) != 0))
        return mpq_fail_truncated(queue, error);
    if (MPQ_LIKELY(queue->control == nullptr ||
                   (queue->control->identity_hash == queue->identity &&
                    queue->control->magic == MPQ_CONTROL_MAGIC && !mpq_progress_undone(queue))))
        return MPQ_OK;
    /* Check again, because reading the control file above may have triggered the SIGBUS handler. */
    if (mpq_load(queue->control_truncated) != 0)
        return mpq_fail_truncated(queue, error);
    return mpq_fail_overwritten(queue, error);
}

mpq_status mpq_check_control(struct mpq_queue *queue, struct mpq_error *error)
{
    mpq_status status = mpq_check_control_identity(queue, error);
    if (status == MPQ_OK && MPQ_UNLIKELY(!mpq_tail_is_valid(queue->control)))
        status = mpq_fail_overwritten(queue, error);
    return status;
}

mpq_status mpq_fail_rebuilt(const struct mpq_queue *queue, struct mpq_error *error)
{
    return mpq_fail(error, MPQ_REMOVED,
                    "%s: the queue was rebuilt after this process inherited the handle through "
                    "fork(); nothing was changed. Close the handle and open it again",
                    queue->path);
}

mpq_status mpq_fail_overwritten(struct mpq_queue *queue, struct mpq_error *error)
{
    /* In a forked child that has not joined the queue yet, return without setting `fault`. Such a
     * child holds no lock, so another process may have rebuilt the control file in the meantime. On
     * a full disk, a rebuild overwrites the very file that the child has mapped, and setting
     * `fault` would then break the rebuilt queue. */
    if (queue->incarnation != 0 && mpq_forked(queue))
        return mpq_fail_rebuilt(queue, error);
    /* Set the shared `fault` flag, which makes all puts fail until every process has closed the
     * queue and the next open has rebuilt the control file. */
    mpq_store(queue->control->fault, 1);
    return mpq_fail(error, MPQ_INTERNAL,
                    "%s: the control file was overwritten while the queue was open; close the "
                    "queue in every process, then open it again to rebuild the file",
                    queue->path);
}

uint64_t mpq_tail_position(const struct mpq_control *control)
{
    uint64_t select, position;
    do {
        /* Memory ordering (tail): this acquire pairs with the release in mpq_tail_write. */
        select = atomic_load_explicit(&control->tail_select, memory_order_acquire);
        position = atomic_load_explicit(&control->tail[select & 1].position, memory_order_acquire);
    } while (mpq_load(control->tail_select) != select);
    return position;
}

void mpq_tail_write(struct mpq_queue *queue, const struct mpq_tail_snapshot *now)
{
    MPQ_ASSERT_HEADER_LOCKED_OR_EXCLUSIVE(queue);
    struct mpq_control *control = queue->control;
    uint64_t select = mpq_load(control->tail_select);
    uint64_t words[TAIL_WORDS] = {now->position, now->next_seq, now->items, now->bytes, 0};
    /* A slow reader may still be reading the half that is about to be overwritten. This fence
     * ensures that a reader that sees any new data also sees that tail_select has changed, and so
     * retries. */
    atomic_thread_fence(memory_order_release);
    store_half(&control->tail[(select + 1) & 1].position, words, TAIL_WORDS);
    /* Memory ordering (tail): this release store commits the new tail. */
    atomic_store_explicit(&control->tail_select, select + 1, memory_order_release);
}

bool mpq_tail_is_valid(const struct mpq_control *control)
{
    /* oldest_generation and durable_position have no checksum, so check that neither is beyond the
     * tail. A flush skips everything before them, so a corrupt value that is too high would make it
     * skip data that is not on disk yet.
     *
     * Read the tail last. If it were read first, a concurrent put and flush could advance
     * durable_position past that old tail, which would look like corruption. */
    const uint64_t oldest = atomic_load(&control->oldest_generation);
    const uint64_t durable = atomic_load(&control->durable_position);
    struct mpq_tail_snapshot tail;
    return mpq_tail_read_verified(control, &tail) && durable <= tail.position &&
           oldest <= MPQ_POSITION_GEN(tail.position) + 1;
}

struct mpq_consumer_snapshot mpq_consumer_record_read(const struct mpq_control *control)
{
    uint64_t words[CONSUMER_WORDS];
    uint64_t select;
    do {
        /* Memory ordering (consumer record): this acquire pairs with the release in
         * mpq_consumer_record_write. */
        select = atomic_load_explicit(&control->consumer_select, memory_order_acquire);
        load_half(&control->consumer_record[select & 1].window_start, words, CONSUMER_WORDS);
    } while (mpq_load(control->consumer_select) != select);
    struct mpq_consumer_snapshot now = {
        .window_start = words[0],
        .window_position = words[1],
        .word_index = words[2],
        .word_value = words[3],
        .held_items = words[4],
        .first_held = words[5],
        .committed_mark_number = words[6],
        .totals = {words[7], words[8], words[9], words[10], words[11], words[12], words[13],
                   words[14]},
    };
    return now;
}

void mpq_consumer_record_write(struct mpq_control *control, const struct mpq_consumer_snapshot *now)
{
    uint64_t select = mpq_load(control->consumer_select);
    const struct mpq_totals *totals = &now->totals;
    uint64_t words[CONSUMER_WORDS] = {now->window_start,
                                      now->window_position,
                                      now->word_index,
                                      now->word_value,
                                      now->held_items,
                                      now->first_held,
                                      now->committed_mark_number,
                                      totals->resolved_items,
                                      totals->resolved_bytes,
                                      totals->acked_items,
                                      totals->gap_items,
                                      totals->lost_items,
                                      totals->lost_bytes,
                                      totals->skipped_items,
                                      totals->torn_items,
                                      0};
    atomic_thread_fence(memory_order_release);
    store_half(&control->consumer_record[(select + 1) & 1].window_start, words, CONSUMER_WORDS);
    /* Memory ordering (consumer record): this release store commits the new record. */
    atomic_store_explicit(&control->consumer_select, select + 1, memory_order_release);
}

bool mpq_consumer_record_is_valid(const struct mpq_control *control)
{
    return half_is_valid(&control->consumer_record[mpq_load(control->consumer_select) & 1]
                              .window_start,
                         CONSUMER_WORDS);
}

uint64_t mpq_dedup_table_bytes(const struct mpq_options *options)
{
    const uint32_t window = options->key_window;
    if (window == 0)
        return 0;
    return sizeof(struct mpq_dedup_ring) + mpq_dedup_bucket_count(window) * 8 +
           MPQ_DEDUP_SLOTS(window) * sizeof(struct mpq_dedup_slot);
}
