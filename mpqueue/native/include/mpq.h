/* mpq.h - The C API of the mpqueue core, which does not depend on Python.
 *
 * Terms:
 *   try call: A call that does not sleep, so a binding can make it while holding the GIL. If it
 *     would have to wait, it changes nothing and returns a status such as MPQ_AGAIN.
 *   blocking call: A call that takes a struct mpq_call. It divides a wait into short sleeps,
 *     normally of at most 100 ms, and runs the `check` callback between them with no locks held.
 *     Neither the deadline nor the callback can interrupt disk I/O.
 *   seq: The sequence number of an item.
 *   frame: The stored form of an item, consisting of a header, an extension and a body.
 *   extension: Optional metadata entries, such as user headers or a due time.
 *   claim, publish: A producer claims space for a frame, writes it, and then publishes it.
 *   ticket: The number of the flush that will make a put durable.
 *   token: Identifies one delivery of an item. It becomes stale when that delivery ends.
 *   cursor: The file that stores acks.
 *
 * Calls are thread-safe unless noted otherwise. A call that fails fills *error if `error` is not
 * NULL. Statuses below MPQ_FULL are not failures, and may leave *error unchanged. */
#ifndef MPQ_H
#define MPQ_H

#include <stddef.h>
#include <stdint.h>

#include "include/layout.h"
#include "include/stats.h"

struct mpq_queue; /* a handle to an open queue */
struct mpq_consumer; /* the consumer role, held by a queue handle */
struct mpq_segment; /* a reference-counted mapping of a segment file */
struct mpq_io; /* the table of system calls; see base/io.h */

typedef enum mpq_status {
    MPQ_OK = 0,
    MPQ_AGAIN = 1, /* a try call would have to wait; use the blocking call */
    MPQ_FLUSH = 2, /* the item is published; call mpq_put_flush with the ticket */
    MPQ_EMPTY = 3, /* no item is ready */
    MPQ_TIMEOUT = 4, /* the call's deadline passed during a wait */
    MPQ_INTERRUPTED = 5, /* the caller's check() callback ended a wait */
    MPQ_FULL = 10, /* the queue is full; error->reason names the limit (MPQ_FULL_*) */
    MPQ_CLOSED = 11, /* the handle or the consumer is closed */
    MPQ_SEALED = 12, /* the queue is sealed, or this handle was shut down */
    MPQ_TOO_LARGE = 13,
    MPQ_CONSUMER_BUSY = 14, /* process error->pid is already the consumer */
    MPQ_STALE = 15, /* the delivery has ended, or another encryption key was added first */
    MPQ_CORRUPT = 17, /* data is corrupt; the error says where, and how much was lost */
    MPQ_POISONED = 18, /* an earlier flush failed with error->os_errno */
    MPQ_FLUSH_FAILED = 19, /* it is unknown whether the data reached the disk */
    MPQ_NO_SPACE = 20, /* disk full; the queue is unchanged */
    MPQ_NOT_A_QUEUE = 21,
    MPQ_REMOVED = 22,
    MPQ_FORMAT = 23, /* the format is too new or the files are corrupt; nothing changed */
    MPQ_MISMATCH = 24, /* a requested option conflicts with the stored one */
    MPQ_FILESYSTEM = 25, /* the filesystem is not supported; error->message names its type */
    /* The wait timed out because process error->pid holds the header lock or is still putting an
     * item with the same deduplication key. */
    MPQ_LOCK_TIMEOUT = 26,
    MPQ_ATTACHED = 27, /* exclusive access is required, but error->pid has the queue open */
    MPQ_FORKED = 28, /* a forked child used its parent's consumer or batch */
    MPQ_INVALID = 29, /* bad argument */
    MPQ_SYSTEM = 30, /* a system call failed with error->os_errno; nothing changed */
    MPQ_MEMORY = 31,
    MPQ_INTERNAL = 32 /* a bug, or unexpected kernel behavior */
} mpq_status;

#define MPQ_FULL_CAPACITY 1u
#define MPQ_FULL_BYTES 2u
#define MPQ_FULL_RING 3u

struct mpq_error {
    mpq_status status;
    int os_errno;
    uint32_t reason; /* for MPQ_FULL, the limit that was reached (MPQ_FULL_*) */
    int64_t pid; /* the other process that the error is about, or -1 if unknown */
    uint64_t generation, offset, lost_items, lost_bytes;
    uint64_t accepted; /* number of items that the failed put call had already added */
    const char *fstype; /* for MPQ_FILESYSTEM, the type name as a static string */
    char message[512]; /* names the queue's path, what failed and how to fix it */
};

/* A special deadline for a caller that must not block its thread, such as a greenlet. The caller
 * first passes a deadline of 0. If the call times out, the caller sleeps outside the core and
 * retries with this value as the deadline. The value acts like 0, with two differences:
 * - A put counts as one that has already waited for space (see producer/starvation.c), and does not
 *   increment the `full` statistic again.
 * - mpq_reserve_wait() does its usual work after a sleep, such as flushing overdue items, before it
 *   returns MPQ_TIMEOUT. */
#define MPQ_DEADLINE_REPEAT UINT64_C(1)
/* Like a deadline of 0, but a put increments the `full` statistic only if the disk is full. */
#define MPQ_DEADLINE_UNCOUNTED UINT64_C(2)

struct mpq_call {
    /* The deadline, as an absolute CLOCK_MONOTONIC time. 0 is a deadline that has already passed,
     * and UINT64_MAX means no deadline. Some waits continue briefly after it (see MPQ_GRACE_NS). */
    uint64_t deadline_ns;
    /* An optional callback run between sleeps. A nonzero result causes MPQ_INTERRUPTED. */
    int (*check)(void *arg);
    void *arg;
};

const char *mpq_status_name(mpq_status status);
const char *mpq_full_reason_name(uint32_t reason); /* "capacity", "bytes", "ring", ... */
uint64_t mpq_monotonic_ns(void);
uint64_t mpq_wall_ns(void);
/* Returns a descriptor that becomes readable when the process exits, or -1 with errno set. */
int mpq_pidfd_open(int pid);
struct stat;
/* Like fstat(), but omits the owner and the times. Reading the times slows the next write. */
int mpq_fstat(int fd, struct stat *out);
struct mpq_appended_file {
    int fd;
    uint64_t device, inode, size;
};
/* Describes the regular files that this process has open in append mode, except deleted ones.
 * Returns their number, which may exceed `capacity`. */
int mpq_list_appended(struct mpq_appended_file *files, int capacity);

/* Returns a number that changes whenever the filesystem that contains `fd` is unmounted and mounted
 * again. Bind mounts and other mount namespaces get the same number. Returns 0 if the number is
 * unknown, because /sys is hidden or the filesystem is not ext4, XFS, F2FS or btrfs. */
uint64_t mpq_mount_id(int fd);
uint64_t mpq_xxh64(const void *data, size_t bytes, uint64_t seed);
/* Copies data and returns its XXH64 hash, in one pass. The hash matches the copy even if the source
 * is being modified. */
uint64_t mpq_xxh64_copy(void *to, const void *from, size_t bytes, uint64_t seed);

/* ---- opening --------------------------------------------------------------------------------- */

/* Bits of mpq_open_args.given, which identify the options that the caller specified. They override
 * the defaults of a new queue. An existing queue keeps its options, and opening it fails with
 * MPQ_MISMATCH if it has a different codec, weaker durability or a smaller key_window. */
#define MPQ_GIVEN_SEGMENT_SIZE (1u << 0)
#define MPQ_GIVEN_CAPACITY (1u << 1)
#define MPQ_GIVEN_MAX_BYTES (1u << 2)
#define MPQ_GIVEN_MAX_ITEM (1u << 3)
#define MPQ_GIVEN_INTERVAL (1u << 4)
#define MPQ_GIVEN_ACK_LINGER (1u << 5)
#define MPQ_GIVEN_RETAIN (1u << 6)
#define MPQ_GIVEN_LEASE_TIMEOUT (1u << 7)
#define MPQ_GIVEN_DEAD_RETAIN (1u << 8)
#define MPQ_GIVEN_MAX_SEGMENTS (1u << 9)
#define MPQ_GIVEN_KEEP_SEGMENTS (1u << 10)
#define MPQ_GIVEN_INTERVAL_ITEMS (1u << 11)
#define MPQ_GIVEN_MAX_MEMBERS (1u << 13)
#define MPQ_GIVEN_DURABILITY (1u << 14)
#define MPQ_GIVEN_MAX_ATTEMPTS (1u << 15)
#define MPQ_GIVEN_BACKOFF (1u << 16)
#define MPQ_GIVEN_CODEC (1u << 17)
#define MPQ_GIVEN_MODE (1u << 18)
#define MPQ_GIVEN_KEY_WINDOW (1u << 19)
#define MPQ_GIVEN_BACKOFF_JITTER (1u << 20)

void mpq_options_default(struct mpq_options *options);
/* Returns MPQ_INVALID if an option is out of range. The message names the option and its limits. */
[[nodiscard]] mpq_status mpq_options_check(const struct mpq_options *options,
                                           struct mpq_error *error);

struct mpq_open_args {
    const char *path; /* absolute, NUL-terminated bytes */
    bool create; /* create the directory and the queue if they are missing */
    bool nested; /* the last path component is untrusted and must not be a symbolic link */
    int parent_fd; /* descriptor of the parent of `path`; used only with `nested` and `create` */
    uint32_t given; /* bit mask of the options that the caller specified (MPQ_GIVEN_*) */
    struct mpq_options options; /* initialize this with mpq_options_default() */
    /* Filesystem types to accept although they are unsupported, separated by commas, or NULL. */
    const char *allow_filesystem;
    const struct mpq_io *io; /* NULL selects the real system calls */
};

/* Opens or creates a queue and joins it as a member. If no other handle is open, runs any
 * recovery that is needed, which may read the whole backlog. On error, existing data is
 * unchanged. Release the handle with mpq_close followed by mpq_free. */
[[nodiscard]] mpq_status mpq_open(const struct mpq_open_args *args, const struct mpq_call *call,
                                  struct mpq_queue **queue, struct mpq_error *error);

/* Opens the named semaphore on which this handle waits for the header lock. The caller must have
 * created the semaphore. If it does not exist or the name is NULL, the handle waits on a futex
 * instead, which affects latency but not correctness. */
void mpq_semaphore_open(struct mpq_queue *queue, const char *semaphore_name);
/* Records the st_dev and st_ino of the semaphore's file, or zeros if unknown. Call this right after
 * mpq_semaphore_open. If the other members use a different file, for example because they see
 * another /dev/shm, this handle falls back to a futex and reports MPQ_EVENT_NO_SEMAPHORE. */
void mpq_semaphore_set_identity(struct mpq_queue *queue, uint64_t device, uint64_t inode);
/* Returns the name of the queue's semaphore, "/mpq-" followed by the UUID in 32 hexadecimal digits.
 * The string is valid until mpq_free. */
const char *mpq_semaphore_name(const struct mpq_queue *queue);
/* The prefix that turns a semaphore's name, without its slash, into the path of its file. */
extern const char mpq_semaphore_prefix[];

/* Closes a handle. This closes the handle's consumer, waits for calls in other threads, flushes the
 * handle's items unless the queue is poisoned, and unmaps the files. Segments that are still
 * referenced stay mapped. The handle is closed even if the flush fails. Idempotent. */
mpq_status mpq_close(struct mpq_queue *queue, const struct mpq_call *call, struct mpq_error *error);
/* Replaces mpq_close in an exiting process whose other threads may never finish their calls. Closes
 * the consumer and flushes, but does not wait for those calls, and leaves the files mapped. */
mpq_status mpq_close_at_exit(struct mpq_queue *queue, const struct mpq_call *call,
                             struct mpq_error *error);
/* Prepares an open handle for process exit. Under the "interval" durability policy, a timer thread
 * flushes items, but that thread may not run again once the process is exiting. This function
 * therefore flushes those items now, and makes later puts under that policy wait for a flush. */
mpq_status mpq_flush_at_exit(struct mpq_queue *queue, struct mpq_error *error);
/* Frees a closed handle. A forked child may also free an open handle that it inherited. */
void mpq_free(struct mpq_queue *queue);

/* Reads the current options, including changes made by other processes. If they are corrupt, the
 * result is instead the options with which the handle was opened. */
void mpq_options_get(struct mpq_queue *queue, struct mpq_options *options);
/* Reads the current options. Fails if they are corrupt or mpq_check_control fails. */
[[nodiscard]] mpq_status mpq_options_get_verified(struct mpq_queue *queue,
                                                  struct mpq_options *options,
                                                  struct mpq_error *error);
/* Durably changes the given options for all processes. Setting a durability policy other than
 * `none` also flushes the queue. Returns MPQ_INVALID for options that are fixed at creation:
 * segment_size, max_members, key_window, mode and codec. */
[[nodiscard]] mpq_status mpq_options_set(struct mpq_queue *queue, uint32_t given,
                                         const struct mpq_options *options,
                                         const struct mpq_call *call, struct mpq_error *error);

struct mpq_meta_info { /* the fields of the meta file that can be read without opening the queue */
    uint8_t uuid[16];
    char codec[32]; /* NUL padded */
    uint32_t encryption_key_count;
    /* The meta file records the id and a check value of each encryption key, never the key. */
    struct mpq_encryption_key encryption_keys[MPQ_MAX_ENCRYPTION_KEYS]; /* oldest first */
    uint8_t dedup_mask[MPQ_DEDUP_MASK];
};
/* Reads the meta file without joining, recovering or modifying the queue. Fails with the same
 * statuses as mpq_open. */
[[nodiscard]] mpq_status mpq_meta_info_read(const char *path, struct mpq_meta_info *info,
                                            struct mpq_error *error);
/* Rereads the meta file of an open queue, and makes its contents durable. */
[[nodiscard]] mpq_status mpq_meta_info_get(struct mpq_queue *queue, struct mpq_meta_info *info,
                                           const struct mpq_call *call, struct mpq_error *error);
/* Durably appends an encryption key's id and check value, dropping the oldest key if the list is
 * full. `newest` is the last key that the caller saw, or NULL if there was none. Returns MPQ_STALE
 * and changes nothing if another key has been added since. */
[[nodiscard]] mpq_status mpq_encryption_key_add(struct mpq_queue *queue,
                                                const struct mpq_encryption_key *newest,
                                                const struct mpq_encryption_key *key,
                                                const uint8_t dedup_mask[MPQ_DEDUP_MASK],
                                                const struct mpq_call *call,
                                                struct mpq_error *error);

/* Makes this handle's consumer apply the `retain` option as if time stopped at wall_ns (ns since
 * 1970). Acked segments that would expire later are kept, unless producers need the space. A
 * wall_ns of 0 restores normal expiry. This may be called before the consumer is opened. */
void mpq_limit_retention(struct mpq_queue *queue, uint64_t wall_ns);
/* Makes this handle's consumer treat the `retain` option as at least `ns`. */
void mpq_retain_at_least(struct mpq_queue *queue, uint64_t ns);
/* Durably seals the queue, so that puts return MPQ_SEALED in every process. `undo` unseals it. */
[[nodiscard]] mpq_status mpq_seal(struct mpq_queue *queue, bool undo, const struct mpq_call *call,
                                  struct mpq_error *error);
/* Shuts down this handle: its puts return MPQ_SEALED, and its calls that are waiting for space or
 * for items are woken. The handle's consumer gets MPQ_SEALED once the queue is drained, or
 * at once if `immediate` is set. No items are removed. A forked child inherits this state. */
[[nodiscard]] mpq_status mpq_shutdown(struct mpq_queue *queue, bool immediate,
                                      const struct mpq_call *call, struct mpq_error *error);
bool mpq_is_shut_down(const struct mpq_queue *queue);
/* Returns true if a blocking put in any process has recently found the queue full. The result is
 * only a hint, because the producer may have stopped waiting. */
bool mpq_producer_blocked(const struct mpq_queue *queue);
/* Removes the queue's own files, including its dead-letter queue and the data saved in corrupt/,
 * and then the directory if it is empty. Returns MPQ_ATTACHED and removes nothing if any handle is
 * open. Stores the name of the queue's semaphore in `semaphore_name`, so that the caller can unlink
 * it. If `confirm` is not NULL, confirm->check runs while no process can open the queue, and a
 * nonzero result cancels the removal. confirm->deadline_ns is ignored. */
[[nodiscard]] mpq_status mpq_destroy(const char *path, const struct mpq_io *io,
                                     const struct mpq_call *confirm, char semaphore_name[48],
                                     struct mpq_error *error);

struct mpq_repair_report {
    uint64_t items, gaps, lost_items, lost_bytes, torn_items;
    uint64_t quarantined; /* number of corrupt files or byte ranges saved in corrupt/ */
    uint32_t cleared_poison, rebuilt;
};
/* Runs full crash recovery and verifies every body, first in the dead-letter queue and then in the
 * queue itself. The report covers both. Corrupt data is saved in corrupt/ and counted as lost.
 * Later readers do not encounter that data or count it again. Returns MPQ_ATTACHED if any handle is
 * open. With `dry_run`, only fills the report. `io` may be NULL. */
[[nodiscard]] mpq_status mpq_repair_queue(const char *path, const struct mpq_io *io, bool dry_run,
                                          const struct mpq_call *call,
                                          struct mpq_repair_report *report,
                                          struct mpq_error *error);

/* ---- producing ------------------------------------------------------------------------------- */

struct mpq_item_in {
    const void *body;
    uint32_t length;
    const void *ext; /* encoded extension entries, or NULL */
    uint16_t ext_length; /* multiple of 8 */
    bool delayed; /* `ext` contains a due time (MPQ_EXT_NOT_BEFORE) */
    uint64_t enqueued_at; /* wall-clock time of the original put in ns, or 0 for now */
};

/* Puts one item without waiting. The item was added only if the result is MPQ_OK or MPQ_FLUSH.
 *   MPQ_OK     The item is published, and the durability policy requires no flush now.
 *   MPQ_FLUSH  The item is published, but a flush is needed or the next segment should be prepared.
 *              Call mpq_put_flush before reporting success.
 *   MPQ_AGAIN  The put needs a step that can block, such as waiting for the header lock or
 *              preparing a segment. Call mpq_put_batch.
 *   MPQ_FULL   The queue is full.
 * Any other status is an error, such as MPQ_SEALED or MPQ_TOO_LARGE. */
[[nodiscard]] mpq_status mpq_put_try(struct mpq_queue *queue, const struct mpq_item_in *item,
                                     uint64_t *seq, uint64_t *ticket, struct mpq_error *error);
/* Atomically puts `count` items with consecutive seqs. The consumer sees all of them or none,
 * because it reads in order and the first item is published last. Returns MPQ_TOO_LARGE if an item
 * exceeds max_item, or if the batch exceeds 4,096 items, capacity or max_bytes. A batch of two or
 * more items must also fit in half a segment. */
[[nodiscard]] mpq_status mpq_put_batch_try(struct mpq_queue *queue, const struct mpq_item_in *items,
                                           uint32_t count, uint64_t *first_seq, uint64_t *ticket,
                                           struct mpq_error *error);
/* The blocking form of mpq_put_batch_try. At the deadline it returns MPQ_FULL, or MPQ_LOCK_TIMEOUT
 * if it was waiting for the header lock. The caller must still handle MPQ_FLUSH. */
[[nodiscard]] mpq_status mpq_put_batch(struct mpq_queue *queue, const struct mpq_item_in *items,
                                       uint32_t count, const struct mpq_call *call,
                                       uint64_t *first_seq, uint64_t *ticket,
                                       struct mpq_error *error);
/* Returns the value of the first extension entry of the given type, or NULL. */
const uint8_t *mpq_extension_find(const uint8_t *ext, size_t ext_length, unsigned type,
                                  size_t *length);

struct mpq_dedup_key { /* the hash of one item's deduplication key, and the result of its lookup */
    uint64_t hash[2];
    uint64_t seq; /* the item's seq; for a duplicate, the seq of the item that it duplicates */
    uint32_t first_index; /* index of the batch's first item with this key, possibly this one */
    bool has_key; /* an item without a key is never a duplicate */
    bool duplicate;
};
struct mpq_dedup_batch { /* the items, keys and progress of one mpq_put_dedup operation */
    const struct mpq_item_in *items;
    struct mpq_dedup_key *keys;
    struct mpq_item_in *new_items; /* the items that are not duplicates */
    uint32_t count;
    uint32_t new_count; /* length of new_items */
    /* The log position of the newest earlier item that this batch duplicates and that may not be on
     * disk yet, or 0 if there is none. The put may have to wait until that item is flushed. */
    uint64_t newest;
    /* The log position of the first frame of another put that uses one of this batch's keys and may
     * not have finished. This batch must wait for the outcome of that put. */
    uint64_t wait_position;
    struct mpq_dedup_slot *wait_slot; /* holds the key of the put at wait_position */
    uint64_t wait_since_ns, lost_generation;
    struct mpq_dedup_key one_key; /* `keys` points here if the batch has one item */
    struct mpq_item_in one_item;
};
/* Initializes `keyed` for mpq_put_dedup by hashing the items' deduplication keys (MPQ_EXT_KEY).
 * Returns MPQ_MISMATCH if the queue has no key_window. `items` must stay valid until
 * mpq_dedup_batch_free. */
[[nodiscard]] mpq_status mpq_dedup_batch_init(struct mpq_queue *queue,
                                              struct mpq_dedup_batch *keyed,
                                              const struct mpq_item_in *items, uint32_t count,
                                              struct mpq_error *error);
void mpq_dedup_batch_free(struct mpq_queue *queue, struct mpq_dedup_batch *keyed);
/* Returns whether the queue remembers a deduplication key. Returns false if the handle is closed or
 * otherwise unusable. This takes no lock, so a concurrent put can make the result outdated. */
bool mpq_dedup_contains(struct mpq_queue *queue, const uint8_t *key, size_t length);
/* Like mpq_put_batch, but skips items whose deduplication key is among the last key_window keys
 * that the queue accepted, or occurs earlier in the batch. Checking the keys and claiming the
 * frames is one atomic step. A duplicate gets the original item's seq. The result is MPQ_FLUSH if
 * the durability policy still requires a flush of that original. If another producer is writing an
 * item with the same key, the call waits for that producer and may return MPQ_LOCK_TIMEOUT. If
 * `call` is NULL, the function never waits, like mpq_put_batch_try. */
[[nodiscard]] mpq_status mpq_put_dedup(struct mpq_queue *queue, struct mpq_dedup_batch *keyed,
                                       const struct mpq_call *call, uint64_t *ticket,
                                       struct mpq_error *error);
/* Returns how many items from the start of `items` fit in one atomic batch without exceeding
 * capacity or max_bytes now. The result is at least 1, even if the first item does not fit. */
uint32_t mpq_batch_fit(struct mpq_queue *queue, const struct mpq_item_in *items, uint32_t count);

/* Waits until a flush numbered `ticket` or later completes, and runs that flush itself if
 * necessary. A ticket of 0 needs no flush. The call may then prepare the next segment. After
 * MPQ_INTERRUPTED, MPQ_FLUSH_FAILED or MPQ_POISONED, the item is published but may not be durable.
 *
 * If another thread is closing the handle, this function waits for the flush that mpq_close runs
 * instead. The deadline limits only that wait. A signal handler that has interrupted another call
 * on the same handle must pass a deadline of 0. Otherwise it could deadlock: the handler would wait
 * for the close, and the close would wait for the interrupted call to return. */
[[nodiscard]] mpq_status mpq_put_flush(struct mpq_queue *queue, uint64_t ticket,
                                       const struct mpq_call *call, struct mpq_error *error);
/* mpq_flush and mpq_flush_puts flush all published items to disk, whatever the durability policy.
 * mpq_flush also flushes this handle's acks. */
[[nodiscard]] mpq_status mpq_flush(struct mpq_queue *queue, const struct mpq_call *call,
                                   struct mpq_error *error);
[[nodiscard]] mpq_status mpq_flush_puts(struct mpq_queue *queue, const struct mpq_call *call,
                                        struct mpq_error *error);
/* Sets two flags for this thread's next put, which retries a put that found the queue
 * full. `repeat` keeps the `full` statistic from counting the put twice. `yields` makes the put
 * leave free space to a larger put that is also waiting (see producer/starvation.c). */
void mpq_put_set_repeat(bool repeat, bool yields);
/* Increments the `full` statistic. */
void mpq_count_full(struct mpq_queue *queue);
/* Increments the dropped_items statistic. Call this after on_full="drop" discards an item. */
void mpq_count_dropped(struct mpq_queue *queue);

/* ---- consuming ------------------------------------------------------------------------------- */

struct mpq_item {
    uint64_t seq;
    uint64_t epoch; /* the queue's epoch when the item was first put */
    uint64_t origin_seq; /* the original seq; differs from `seq` after a move to the tail */
    uint64_t enqueued_at; /* time of the put, in ns since 1970 */
    uint64_t token; /* identifies this delivery; pass it to mpq_ack or mpq_nack */
    uint32_t attempts; /* number of earlier attempts, plus 1 for this delivery */
    uint32_t length;
    const uint8_t *body; /* points into `segment`, or into the caller's mpq_buffer */
    const uint8_t *ext; /* ext_length bytes */
    uint16_t ext_length;
    struct mpq_segment *segment; /* a reference for the caller to release; NULL if copied */
    uint64_t frame_epoch; /* the queue's epoch when `seq` was assigned, by a put or a move */
};

/* A buffer, owned by the caller, into which reserved items are copied until it is full. For small
 * items, copying is cheaper than holding a reference to the segment. */
struct mpq_buffer {
    uint8_t *data;
    size_t bytes;
    /* If the next item is too large for the buffer but has at most max_bytes bytes,
     * mpq_reserve_into may leave the item unreserved, store the required size in needed_bytes and
     * return MPQ_TOO_LARGE. The caller can then retry with a buffer of that size, so that the item
     * is copied and verified in one pass. */
    uint32_t max_bytes, needed_bytes;
};

/* Acquires the consumer role. Returns MPQ_CONSUMER_BUSY if a live consumer still holds it at the
 * deadline. A handle can have only one consumer. */
[[nodiscard]] mpq_status mpq_consumer_open(struct mpq_queue *queue, const struct mpq_call *call,
                                           struct mpq_consumer **consumer, struct mpq_error *error);
/* Makes the acks durable, unless the queue is poisoned, and releases the consumer role. Items in
 * flight become ready again. Idempotent. Also reports a failed background flush of the acks. */
mpq_status mpq_consumer_close(struct mpq_consumer *consumer, struct mpq_error *error);
void mpq_consumer_free(struct mpq_consumer *consumer); /* releases one reference */
/* Fetches the MPQ_CORRUPT error for lost items that the consumer has detected but not yet reported.
 * Returns false if there is none. Normally the next reserve returns that error, so call this before
 * closing the consumer, when no reserve will follow. Each error is returned only once. */
bool mpq_take_pending_loss(struct mpq_consumer *consumer, struct mpq_error *error);
bool mpq_consumer_is_closed(const struct mpq_consumer *consumer);
/* Returns false if the consumer was inherited through fork() or its handle is closed. */
bool mpq_consumer_is_local(const struct mpq_consumer *consumer);

/* Restricts a reserve to the seqs from `first` up to, but not including, `end`. If compaction has
 * moved an item to the tail, the item's original seq decides whether it is in the range. */
struct mpq_range {
    uint64_t first, end;
    uint64_t next; /* output: pass this as `first` to continue after the returned item */
    /* After MPQ_EMPTY, the range may still yield items if `incomplete` or `isolating` is set. */
    bool incomplete; /* An unpublished or unflushed put may still add items to the range. */
    /* Either delivery is paused so that one item can be retried alone, or a ready item has been
     * deferred, that is, placed behind all other ready items (see retry/isolation.c). */
    bool isolating;
};
/* Reserves the next ready item (see ack/fairness.c) and verifies its checksums. If the queue has a
 * lease_timeout, the item becomes ready again when its lease expires.
 *   MPQ_OK       *item is filled.
 *   MPQ_EMPTY    No item is ready.
 *   MPQ_AGAIN    Blocking work is needed first. Call mpq_reserve_wait and retry.
 *   MPQ_SEALED   Every item is resolved, and the queue is sealed or this handle was shut down.
 *                After a shutdown with `immediate`, unresolved items may remain.
 *   MPQ_CORRUPT  Corrupt data was skipped and counted as lost. Retry to continue.
 * If `range` is not NULL, only items in it are reserved, and range->first must be 0 or the `next`
 * of an earlier call. If `buffer` is not NULL and the item fits, the item is copied into it. */
[[nodiscard]] mpq_status mpq_reserve_into(struct mpq_consumer *consumer, struct mpq_range *range,
                                          struct mpq_buffer *buffer, struct mpq_item *item,
                                          struct mpq_error *error);
/* Sets *seq to the sequence number that the next put will get. */
[[nodiscard]] mpq_status mpq_end_seq(struct mpq_consumer *consumer, uint64_t *seq,
                                     struct mpq_error *error);
/* Sets the number of items that get() has already acked but that still await task_done(). Count an
 * item before acking it, or join() in another process could return too early. */
[[nodiscard]] mpq_status mpq_set_unfinished(struct mpq_consumer *consumer, uint64_t count,
                                            struct mpq_error *error);
/* Sets the number of items in flight that do not count toward `capacity`, because their work is
 * finished although they cannot be acked yet. Wakes the producers that are waiting for space. */
[[nodiscard]] mpq_status mpq_set_exempt(struct mpq_consumer *consumer, uint64_t count,
                                        struct mpq_error *error);
/* Reserves up to `count` items, sets *taken to their number, and copies them into `buffer` if they
 * fit. Returns MPQ_OK if it reserved at least one. max_bytes, unless 0, limits the total size of
 * the bodies, but a batch's first item may exceed it. Set `continued` to extend a batch that an
 * earlier call began. Such a call returns MPQ_TOO_LARGE if the next item would exceed max_bytes, or
 * has failed so often that it must go in a separate batch (see ack/fairness.c). */
[[nodiscard]] mpq_status mpq_reserve_many_into(struct mpq_consumer *consumer,
                                               struct mpq_buffer *buffer, struct mpq_item *items,
                                               uint32_t count, uint64_t max_bytes, bool continued,
                                               uint32_t *taken, struct mpq_error *error);
/* A series of equal-length items that are adjacent in one segment. */
struct mpq_run {
    uint32_t wanted, length; /* inputs: maximum number of items, and bytes per body */
    uint32_t count;
    uint64_t seq, token; /* for the first item; both increase by one per item */
    uint64_t stride; /* bytes from the start of one body to the start of the next */
    const uint8_t *body; /* the first body, valid until `segment` is released */
    struct mpq_segment *segment; /* the run's segment; the caller must release this reference */
};
/* Reserves up to run->wanted adjacent items whose bodies are run->length bytes long. Returns MPQ_OK
 * if at least one item was reserved, and otherwise leaves run->segment NULL. The run ends before
 * any item that has a different length or is not adjacent. If the first item has a different
 * length, the result is MPQ_INVALID. */
[[nodiscard]] mpq_status mpq_reserve_run(struct mpq_consumer *consumer, struct mpq_run *run,
                                         struct mpq_error *error);
/* Sets whether a reserved item is prefetched, which means that the application has not received it
 * yet. mpq_rewind skips a prefetched item. Setting the flag cancels the item's lease, and clearing
 * it starts a new lease. Returns false if the delivery has ended. */
bool mpq_set_prefetched(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                        bool prefetched);
/* Returns whether the queue has a lease_timeout, regardless of whether mpq_supervise or
 * mpq_keep_order has turned off leases for this consumer. The consumer must be open. */
bool mpq_grants_leases(const struct mpq_consumer *consumer);
/* Returns the seq of an item whose lease has expired since the previous call, or 0. */
uint64_t mpq_take_expiry(struct mpq_consumer *consumer);
/* Returns the seq of the last suspect that was delivered, or 0, so that the caller can log a
 * warning. A suspect is an item that is retried alone to find out whether it caused a failure. Only
 * one suspect is reported per consumer, and none after mpq_supervise or mpq_keep_order. */
uint64_t mpq_take_suspect(struct mpq_consumer *consumer);
/* Returns true if an expired lease appears to have ended the delivery. Call this only for a
 * delivery that the application has not settled. The core does not always remember how a delivery
 * ended, so it could mistake an ack or a nack for an expired lease. */
bool mpq_lease_is_lost(struct mpq_consumer *consumer, uint64_t seq, uint64_t token);
/* Makes the caller responsible for counting attempts. This is for a caller that knows when the
 * processing of each item starts and ends, such as a worker pool's supervisor.
 *
 * After this call, a delivery has no lease, and counts as an attempt only when mpq_count_attempt is
 * called for it. If the consumer dies, an item whose processing never started therefore uses up no
 * attempt. The caller must call mpq_count_attempt before it nacks, delays or dead-letters the item.
 * `max_attempts` replaces the queue's option for this consumer. */
void mpq_supervise(struct mpq_consumer *consumer, uint32_t max_attempts);
/* Makes the consumer deliver all items in seq order, except those that were put with a delay. The
 * consumer then ignores the retry delays that earlier consumers set, and grants no leases. When an
 * item is retried alone (see retry/isolation.c), the others wait without a time limit. Call this
 * before the first reserve. */
[[nodiscard]] mpq_status mpq_keep_order(struct mpq_consumer *consumer, struct mpq_error *error);
/* Declares that an error is ending the application. The items that are in flight when the consumer
 * closes are then treated as if the consumer had crashed. */
void mpq_consumer_set_failed(struct mpq_consumer *consumer);
/* Counts a delivery as an attempt. Does nothing if it is already counted or has ended. */
[[nodiscard]] mpq_status mpq_count_attempt(struct mpq_consumer *consumer, uint64_t seq,
                                           uint64_t token, struct mpq_error *error);
/* Sets whether a delivery would count as an attempt if the consumer crashed now. Pass false while
 * the item waits for a worker, and true before its processing starts. Only the stored count
 * changes, so a nack or an expired lease still counts as an attempt. Does nothing if the delivery
 * has ended or is not counted. */
[[nodiscard]] mpq_status mpq_set_started(struct mpq_consumer *consumer, uint64_t seq,
                                         uint64_t token, bool started, struct mpq_error *error);
/* Stops counting a delivery as an attempt. The item stays in flight. Returns MPQ_STALE if the
 * delivery has ended. */
[[nodiscard]] mpq_status mpq_refund_attempt(struct mpq_consumer *consumer, uint64_t seq,
                                            uint64_t token, struct mpq_error *error);
/* Sets *at_end to true if two conditions hold: the queue is sealed or this handle was shut down,
 * and every remaining item is in flight. */
[[nodiscard]] mpq_status mpq_consumer_at_end(struct mpq_consumer *consumer, bool *at_end,
                                             struct mpq_error *error);
/* Performs work that mpq_reserve_into could not do without blocking, such as moving dead letters or
 * compaction. If there is no such work, sleeps until an item may be ready. The sleep lasts at most
 * 100 ms, or 500 ms if another thread is already waiting. Returns MPQ_OK if the caller should
 * retry, or MPQ_TIMEOUT after the deadline. */
[[nodiscard]] mpq_status mpq_reserve_wait(struct mpq_consumer *consumer,
                                          const struct mpq_call *call, struct mpq_error *error);
/* Sets *fd to a descriptor that is readable whenever a reserve might return an item or an error.
 * The descriptor stops being readable when a reserve or a peek finds no item. The first call starts
 * a thread that runs until the consumer is closed. The descriptor then stays readable until
 * mpq_consumer_free closes it. The caller must not read from the descriptor or close it. */
[[nodiscard]] mpq_status mpq_consumer_fd(struct mpq_consumer *consumer, int *fd,
                                         struct mpq_error *error);
/* Reads the next ready item without reserving it. If the call encounters corrupt data, it returns
 * MPQ_CORRUPT, but leaves it to a later reserve to skip the data and count the loss. */
[[nodiscard]] mpq_status mpq_consumer_peek(struct mpq_consumer *consumer, struct mpq_item *item,
                                           struct mpq_error *error);
/* Reads up to `count` ready items in delivery order without reserving them, and sets *found to
 * their number. Corrupt items are omitted. Items with no attempts left are omitted too, and are
 * scheduled to be dead-lettered. Returns MPQ_OK even if no item is found. */
[[nodiscard]] mpq_status mpq_peek_many(struct mpq_consumer *consumer, struct mpq_item *items,
                                       uint32_t count, uint32_t *found, struct mpq_error *error);
void mpq_segment_release(struct mpq_segment *segment);
void mpq_segment_retain(struct mpq_segment *segment);
/* Copies from a mapped item. Returns false if its segment file has been truncated. */
[[nodiscard]] bool mpq_copy_out(void *to, const void *from, size_t bytes);
/* Returns true if the stored data of `count` adjacent items, starting with `item`, is still valid.
 * Call this after copying or mapping the data. Another thread may have resolved the items in the
 * meantime, which allows their segment to be trimmed or reused. If the result is false, the caller
 * must discard the data. The consumer must be open. */
bool mpq_item_intact(struct mpq_consumer *consumer, const struct mpq_item *item, uint32_t count);
/* Call this after mpq_item_intact has returned false, to find out why. MPQ_OK means that another
 * thread acked or discarded the item, so the caller can go on to read another one. MPQ_INTERNAL
 * means that the control file was overwritten, so reading another item would fail too. */
[[nodiscard]] mpq_status mpq_check_item_resolved(struct mpq_consumer *consumer,
                                                 struct mpq_error *error);
/* Creates a second mapping of the item's segment for a zero-copy view, and points *body into it.
 * The file is not reused while this process or a forked child references the mapping. If the result
 * is NULL, the caller must copy the body instead. That happens on failure and on overlayfs. It also
 * happens if the queue is short of space, because a view keeps the segment's disk blocks from being
 * freed (see ack/view.c). */
struct mpq_segment *mpq_item_view(struct mpq_consumer *consumer, const struct mpq_item *item,
                                  const uint8_t **body);

/* Acks a delivery without waiting for the disk (see mpq_ack_needs_sync). Returns MPQ_STALE if the
 * token is stale. A repeated ack succeeds for as long as the consumer remembers the delivery. */
[[nodiscard]] mpq_status mpq_ack(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                                 struct mpq_error *error);
/* Acks several deliveries. Deliveries with stale tokens are skipped. If there are any, returns
 * MPQ_STALE with an error that describes the first one. `stale` is NULL or an array of `count`
 * flags, which receives whether each delivery was stale. */
[[nodiscard]] mpq_status mpq_ack_many(struct mpq_consumer *consumer, const uint64_t *seqs,
                                      const uint64_t *tokens, uint32_t count, bool *stale,
                                      struct mpq_error *error);
/* Returns whether the durability policy requires mpq_consumer_sync after each ack. */
bool mpq_ack_needs_sync(struct mpq_consumer *consumer);
/* Writes and syncs the cursor, which makes all acks so far durable. */
[[nodiscard]] mpq_status mpq_consumer_sync(struct mpq_consumer *consumer, struct mpq_error *error);
/* Ends a delivery as a failed attempt and makes the item ready again without a delay. The item
 * keeps its seq, but after repeated failures other items may be delivered first (see
 * ack/fairness.c). If the item has reached max_attempts, a later call dead-letters it instead. */
[[nodiscard]] mpq_status mpq_nack(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                                  struct mpq_error *error);
/* Nacks an item and delays its redelivery by `ns` nanoseconds. The item keeps its seq and needs no
 * additional space. The delay is as durable as an ack. If `count_attempt` is false, the delivery
 * does not count as an attempt. If the delivery counts and was the item's last allowed attempt, the
 * delay is ignored. The call blocks only under the durability policy `sync`. */
[[nodiscard]] mpq_status mpq_nack_delayed(struct mpq_consumer *consumer, uint64_t seq,
                                          uint64_t token, bool count_attempt, uint64_t ns,
                                          struct mpq_error *error);
/* Why a delivery ended without an ack. */
enum mpq_nack_cause {
    MPQ_CAUSE_NONE, /* Nothing failed, so the delivery does not count as an attempt. */
    MPQ_CAUSE_ITEM, /* Processing this item failed. */
    MPQ_CAUSE_UNKNOWN /* Processing failed, but another item in flight may be responsible. */
};
/* Nacks an item and delays its redelivery according to the queue's `backoff` option. There is no
 * delay if `cause` is MPQ_CAUSE_NONE or the item has reached max_attempts. This function never
 * waits for the disk, so it can be called from a finalizer or for a whole batch. */
[[nodiscard]] mpq_status mpq_abandon(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                                     enum mpq_nack_cause cause, struct mpq_error *error);
/* If the nacked item `seq` has no attempts left, dead-letters it at once. Errors are ignored,
 * because a later reserve retries the move. If `item` (the item's contents) is not NULL, the
 * deduplication key is released first. A new put can then use the key even if the move fails or is
 * still running in another thread. May block. */
void mpq_dead_letter_if_exhausted(struct mpq_consumer *consumer, uint64_t seq,
                                  const struct mpq_item_in *item);
/* Returns the backoff in nanoseconds after the given number of attempts, or 0 if there is none. If
 * backoff_jitter is set, each call shortens the backoff by a new random amount. */
uint64_t mpq_backoff(struct mpq_queue *queue, uint32_t attempts);
/* Moves the item to the tail, ignoring capacity and max_bytes. The item keeps its id and its count
 * of attempts, but it is delivered at least once more even if it has reached max_attempts. After
 * MPQ_FULL (no free segment) or MPQ_NO_SPACE, the item is still in flight. May block. */
[[nodiscard]] mpq_status mpq_requeue(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                                     struct mpq_error *error);
/* Sets *ns to the time until the next delay or lease ends, or to UINT64_MAX if there is none. *ns
 * is 0 if an item is ready or a reserve has other work, such as skipping corrupt data. While an
 * item is to be retried alone, *ns is at most 100 ms, so that the caller polls. Returns the status
 * of mpq_consumer_peek, except that MPQ_EMPTY, MPQ_AGAIN and MPQ_CORRUPT become MPQ_OK. */
[[nodiscard]] mpq_status mpq_next_delay(struct mpq_consumer *consumer, uint64_t *ns,
                                        struct mpq_error *error);
/* Like mpq_nack, but does not count the delivery as an attempt. */
[[nodiscard]] mpq_status mpq_unreserve(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                                       struct mpq_error *error);
/* Like mpq_unreserve, but also detects an application that keeps reserving and releasing the same
 * item (see ack/fairness.c). On success, sets *loop_seq to that item's seq, or to 0 if there is no
 * such loop. If loop_seq is NULL, the check is skipped. */
[[nodiscard]] mpq_status mpq_release(struct mpq_consumer *consumer, uint64_t seq, uint64_t token,
                                     uint64_t *loop_seq, struct mpq_error *error);
/* Sets the delivery's lease, if it has one, to expire in `ns` nanoseconds. An `ns` of 0 ends the
 * delivery, even if it has no lease. Returns MPQ_STALE if the delivery has already ended. */
[[nodiscard]] mpq_status mpq_lease_extend(struct mpq_consumer *consumer, uint64_t seq,
                                          uint64_t token, uint64_t ns, struct mpq_error *error);
/* Returns true until the delivery ends. An expired lease does not end the delivery until the item
 * is redelivered or moved. The consumer must be open. */
bool mpq_is_in_flight(struct mpq_consumer *consumer, uint64_t seq, uint64_t token);
/* Returns true if the delivery is known to have been acked. The consumer may be closed. */
bool mpq_delivery_is_acked(struct mpq_consumer *consumer, uint64_t seq, uint64_t token);
/* Returns true if any delivery is in flight. The consumer must be open. */
bool mpq_any_in_flight(struct mpq_consumer *consumer);
/* Returns whether mpq_record_failure stores its text. If not, the caller need not format one. */
bool mpq_records_failures(struct mpq_consumer *consumer);
/* Records a UTF-8 description of why processing failed, which is included if the item becomes a
 * dead letter. Only the item's first and latest descriptions are kept. Does nothing if the number
 * of attempts is unlimited or the token is stale. */
[[nodiscard]] mpq_status mpq_record_failure(struct mpq_consumer *consumer, uint64_t seq,
                                            uint64_t token, const char *text, size_t length,
                                            struct mpq_error *error);
/* Durably copies an item in flight to the dead-letter queue, creating that queue if needed, and
 * then acks it. If the copy cannot be stored, the item stays in flight. MPQ_CORRUPT means that
 * the item became corrupt after delivery and was counted as lost. May block. */
[[nodiscard]] mpq_status mpq_dead_letter(struct mpq_consumer *consumer, uint64_t seq,
                                         uint64_t token, const char *reason, size_t length,
                                         struct mpq_error *error);
/* Moves one or more reserved dead letters to `to`, where they become ordinary items again. Waits
 * for space until the deadline.
 *
 * A call does not always move all items. It durably copies one or more from the start of `seqs` as
 * one batch, acks them, and sets *moved to their number. Call again for the rest. After
 * MPQ_CORRUPT, the first item has been counted as lost. After any other error, all items stay in
 * flight. If the flush fails, the copies may nevertheless be in `to`. */
[[nodiscard]] mpq_status mpq_redrive(struct mpq_consumer *consumer, const uint64_t *seqs,
                                     const uint64_t *tokens, uint32_t count, struct mpq_queue *to,
                                     const struct mpq_call *call, uint32_t *moved,
                                     struct mpq_error *error);
#define MPQ_BUSY_LOOP_ATTEMPTS 1000u /* must equal RELEASE_LOOP in mpqueue/_checks/blame.py */
/* Nacks all items in flight that are not prefetched, and reports their number, stored size and
 * highest attempt count. The items are ready again at once. To stop a busy loop, however, an item
 * that has had more than MPQ_BUSY_LOOP_ATTEMPTS attempts is delayed by the queue's backoff. */
[[nodiscard]] mpq_status mpq_rewind(struct mpq_consumer *consumer, uint64_t *items, uint64_t *bytes,
                                    uint32_t *most_attempts, struct mpq_error *error);
/* Discards all ready and delayed items whose seq is below `seq`. An error may stop it partway. */
[[nodiscard]] mpq_status mpq_discard_until(struct mpq_consumer *consumer, uint64_t seq,
                                           uint64_t *dropped, struct mpq_error *error);
/* Flushes items, writes both cursor slots, and reclaims all segments that are no longer needed. */
[[nodiscard]] mpq_status mpq_checkpoint(struct mpq_consumer *consumer, const struct mpq_call *call,
                                        struct mpq_error *error);

/* ---- statistics and status ------------------------------------------------------------------- */

/* In a forked child, the first call on an inherited handle joins the queue as a new member, and
 * mpq_is_joined is false until then. Joining blocks while another process is opening the queue.
 * Only a function that takes a struct mpq_call can interrupt that wait, so call mpq_ensure_joined
 * before any function that takes no struct mpq_call. */
bool mpq_is_joined(const struct mpq_queue *queue);
[[nodiscard]] mpq_status mpq_ensure_joined(struct mpq_queue *queue, const struct mpq_call *call,
                                           struct mpq_error *error);
void mpq_stats_get(struct mpq_queue *queue, struct mpq_stats *stats);
/* Like mpq_stats_get(), but sets delays_unknown if the delayed-item scan exceeds 4,096 frames. */
void mpq_stats_get_bounded(struct mpq_queue *queue, struct mpq_stats *stats);
uint64_t mpq_depth(struct mpq_queue *queue);
/* Counts the frames with a seq below `end` that failed puts have left in the queue. Such frames
 * count toward the depth until the consumer skips them. The result can be too low, because only
 * part of the queue is searched. */
uint64_t mpq_abandoned_items(struct mpq_queue *queue, uint64_t end);
/* Returns MPQ_REMOVED if the directory, the meta file or the control file was deleted or replaced
 * since opening. Also fails if the control file was truncated or its identity was overwritten.
 * Segment files are not checked. */
[[nodiscard]] mpq_status mpq_check_files_exist(struct mpq_queue *queue, struct mpq_error *error);
/* Returns MPQ_REMOVED if the handle's path now leads to another queue. In that case, later puts on
 * this handle fail too, but flushes keep working, so that the consumer can finish the items of the
 * original queue. */
[[nodiscard]] mpq_status mpq_check_path(struct mpq_queue *queue, struct mpq_error *error);
/* Returns the directory's descriptor, or -1 on failure. Reopens it if other code has closed it. */
int mpq_dir_fd(struct mpq_queue *queue);
/* Calls mpq_check_path() if the handle has put items and has no consumer. */
[[nodiscard]] mpq_status mpq_check_producer_path(struct mpq_queue *queue, struct mpq_error *error);
/* Returns MPQ_REMOVED if the control file was truncated, or MPQ_INTERNAL if it was overwritten.
 * In both cases, statistics and options read before this call are invalid. */
[[nodiscard]] mpq_status mpq_check_control(struct mpq_queue *queue, struct mpq_error *error);

/* Describes up to `max` members in `infos` and returns their number. Members that died without
 * closing are included. Closed handles, and those that did not fit in the member table, are not. */
uint32_t mpq_members(struct mpq_queue *queue, struct mpq_member_info *infos, uint32_t max);

/* Events that the binding should log as warnings. */
#define MPQ_EVENT_LOSS (1u << 0)
#define MPQ_EVENT_TAKEOVER (1u << 1)
#define MPQ_EVENT_END_UNKNOWN (1u << 2) /* The newest segment is gone, and may have had items. */
#define MPQ_EVENT_LOCK_WAIT (1u << 3) /* A call waited over 10 s for the header lock. */
#define MPQ_EVENT_RECOVERED (1u << 4)
#define MPQ_EVENT_NO_SEMAPHORE (1u << 5) /* Waits for the header lock fall back to a futex. */
/* Dead-lettering an item failed and will be retried. mpq_event_info.dead_status is the cause. */
#define MPQ_EVENT_DEAD_LETTER_FAILED (1u << 6)
/* An unfinished put by process mpq_event_info.producer_pid has blocked delivery for 2 s. */
#define MPQ_EVENT_STALLED_PUT (1u << 7)
#define MPQ_EVENT_RESTORED (1u << 8) /* This is the first open of a backup. */
#define MPQ_EVENT_KEYS_LOST (1u << 9) /* A rebuild found the `keys` file missing or corrupt. */
#define MPQ_EVENT_LEFTOVERS (1u << 10) /* Segments from before a restore were quarantined. */
struct mpq_event_info {
    uint64_t lost_items, lost_bytes, lock_holder_pid, producer_pid, torn_items, recovered_at_most;
    mpq_status dead_status;
    int dead_errno; /* the errno that accompanies dead_status, or 0 */
};
/* Returns and clears this handle's pending MPQ_EVENT_* bits. *info gets their counts and PIDs. */
uint32_t mpq_events_take(struct mpq_queue *queue, struct mpq_event_info *info);

const uint8_t *mpq_uuid(const struct mpq_queue *queue); /* returns the queue's 16-byte UUID */
/* Returns the UUID that a queue shares with its backups. Deduplication and encryption use it. */
const uint8_t *mpq_files_uuid(const struct mpq_queue *queue);
/* Returns the 16-byte UUID in the ids of items put during `epoch`. It is valid until mpq_free. */
const uint8_t *mpq_item_uuid(const struct mpq_queue *queue, uint64_t epoch);
uint64_t mpq_incarnation(const struct mpq_queue *queue);
bool mpq_created(const struct mpq_queue *queue); /* whether this handle created the queue */
const char *mpq_path(const struct mpq_queue *queue);

#endif
