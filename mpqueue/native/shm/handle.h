/* handle.h - One process's handle of an open queue.
 *
 * queue->mutex protects the mapping table and the handle fields that a claim uses.
 * consumer->mutex protects the consumer. queue->flush_mutex serializes the handle's flushes.
 *
 * I1. The lock order is consumer->mutex, queue->mutex, header lock.
 * I2. flush_mutex is acquired with none of those locks held.
 * I3. A thread does not sleep while it holds queue->mutex or the header lock.
 * I4. Segments are mapped under queue->mutex, but never under the header lock. */
#ifndef MPQ_SHM_HANDLE_H
#define MPQ_SHM_HANDLE_H

#include <assert.h>
#include <pthread.h>

#include "include/mpq.h"
#include "base/atomic.h"
#include "base/descriptor.h"
#include "base/io.h"
#include "base/mutex.h"
#include "base/util.h"
#include "shm/file_lock.h"
#include "shm/mapping.h"

/* The size of mpq_queue.maps. A segment's index is its generation modulo this value. */
#define MPQ_MAX_MAPPINGS 256u

struct mpq_flush_timer { /* see flush_timer.c; guarded by queue->mutex */
    pthread_t thread;
    uint64_t ticket; /* the timer runs until the flush with this number has completed */
    /* Set when the handle is closing or the process is exiting. The timer thread also sleeps on
     * this word as a futex. */
    _Atomic uint32_t disabled;
    bool running, joinable;
};

/* State that a forked child must not inherit. The kernel zeroes this page in the child. */
struct mpq_fork_page {
    _Atomic uint64_t incarnation; /* 0 until the handle has joined the queue in this process */
    _Atomic uint64_t joining; /* 1 while a thread is performing the join */
    /* The number of threads that are performing the join or waiting for it to finish. */
    _Atomic uint32_t joiners;
    _Atomic bool joins_stopped; /* set when mpq_close begins, so that no new join starts */
    /* Set once this process has run or waited for a flush. If it is set, closing the handle also
     * syncs the watermark record, which stores how far the queue was flushed (see
     * log/watermark.c). */
    _Atomic bool flushed;
    struct mpq_flush_timer timer;
};

/* Lower layers must not call higher layers directly, so they use these callbacks. queue/open.c
 * implements them. */
struct mpq_callbacks {
    /* Makes the acks of this handle's consumer durable, if the handle has a consumer. */
    mpq_status (*sync_acks)(struct mpq_queue *queue, struct mpq_error *error);
    /* Opens the dead-letter queue, which is itself a queue. */
    mpq_status (*open_child)(const struct mpq_open_args *args, const struct mpq_call *call,
                             struct mpq_queue **child, struct mpq_error *error);
    /* Closes and frees a queue that open_child returned. */
    void (*close_child)(struct mpq_queue *child);
    /* If a process died while changing the options or the seal, finishes that change. */
    void (*finish_settings)(struct mpq_queue *queue);
};

struct mpq_queue {
    const struct mpq_io *io;
    const struct mpq_callbacks *callbacks;
    char *path;
    struct mpq_descriptor directory; /* access this through mpq_dir_fd() */
    /* Access this through mpq_meta_fd(). No lock is ever taken through this descriptor, so it can
     * be used to test any lock, including those of this handle. */
    struct mpq_descriptor meta_file;
    uint64_t meta_inode, meta_device;
    /* The process's root directory when the queue was opened. mpq_detect_replacement() reports no
     * replacement if the root directory has changed since then, because chroot() changes the
     * meaning of `path`. If root_inode is 0, it never reports one. */
    uint64_t root_inode, root_device;
    uint8_t uuid[16]; /* the UUID in the file headers, which a backup shares with its source */
    uint8_t own_uuid[16];
    uint32_t previous_uuid_count;
    struct mpq_previous_uuid previous_uuids[MPQ_MAX_PREVIOUS_UUIDS]; /* see struct mpq_meta_slot */
    uint64_t hash_seed;
    char semaphore_name[48];
    void *semaphore; /* NULL if the handle waits on a futex instead */
    uint64_t semaphore_device, semaphore_inode; /* identify the semaphore's file; 0 if unknown */

    struct mpq_control *control;
    uint64_t control_bytes;
    uint64_t control_inode; /* inode of the mapped control file */
    uint64_t identity; /* control->identity_hash when the control file was mapped */
    struct mpq_member *members;
    struct mpq_ring_entry *ring;
    struct mpq_window_word *window;
    _Atomic uint64_t *attempts;
    struct mpq_dedup_ring *dedup; /* the deduplication table, or NULL if key_window is 0 */
    uint32_t window_words;
    uint64_t window_mask; /* window_items - 1 if window_items is a power of two, else 0 */
    uint64_t segment_size;
    /* The options at the time of opening. For options that can change, the control file has the
     * current values. */
    struct mpq_options initial_options;

    struct mpq_fork_page *fork;
    uint64_t incarnation;
    struct mpq_member *member;
    bool member_is_shared;
    struct mpq_file_lock member_lock;
    bool weak_lock; /* Whether the handle uses weak locks (see file_lock.c). */
    /* Set for a dead-letter queue. Such a queue ignores the size limit max_item, because the main
     * queue has already accepted the items that are moved to it. */
    bool stores_dead_letters;
    bool created; /* This handle created the queue. */

    struct mpq_mutex mutex;
    pthread_mutex_t flush_mutex;
    /* For each member, the bytes that it had put (enqueued_bytes) when the current flush started.
     * Protected by flush_mutex. */
    struct mpq_member_bytes *member_bytes;
    struct mpq_segment *maps[MPQ_MAX_MAPPINGS];
    struct mpq_consumer *consumer;
    /* Set under `mutex` when mpq_close begins. No consumer can be opened afterward. */
    _Atomic uint32_t close_started;
    _Atomic uint32_t close_finished;
    _Atomic uint32_t closing;
    _Atomic uint32_t shutdown; /* enum mpq_shutdown_mode; affects only this handle */
    /* The result of the final flush in mpq_close: 0 if it has not ended, 1 if it succeeded, or
     * errno + 1 if it failed. */
    _Atomic uint32_t close_flush_result;
    _Atomic uint32_t removed; /* queue files were deleted or replaced, so claims fail */
    /* Set if a different queue was found at `path`. While it is set, each put checks the path
     * again. */
    _Atomic bool replaced;
    _Atomic bool replacement_reported; /* a call has already failed because `replaced` is set */
    /* Set once a put or flush has told the application that the queue is removed or poisoned, so
     * that mpq_close need not report the failure again. A background thread that finds the failure
     * does not set this flag. */
    _Atomic bool failure_reported;
    _Atomic uint32_t control_truncated; /* set if the control file was truncated; see sigbus.c */
    /* The value of control->consumer_select that this handle last wrote, or 0. See progress.h. */
    _Atomic uint64_t consumer_select;
    _Atomic uint32_t active_calls; /* number of calls in progress that mpq_close must wait for */
    /* The number of times that the header lock was found busy since the last sched_yield(). */
    _Atomic uint32_t lock_contentions;
    _Atomic uint64_t quarantined; /* the number of files that this handle has saved in corrupt/ */
    bool published; /* this handle has put items, so mpq_close may have to flush them */
    uint64_t last_put_ticket; /* flush ticket of the latest put; protected by `mutex` */
    /* The wall clock time that puts last read, and the CPU's time stamp counter at that moment. */
    uint64_t stamp_ns, stamp_ticks;
    uint64_t files_checked_ns; /* `stamp_ns` when a put last checked that the queue exists */
    _Atomic uint64_t prepare_after_ns; /* earliest time to retry a failed segment preallocation */
    /* The wall clock time at which mpq_limit_retention() has stopped the `retain` clock, or 0. */
    _Atomic uint64_t retention_limit_ns;
    /* A lower bound on the `retain` option for this handle's consumer; see
     * mpq_retain_at_least(). */
    _Atomic uint64_t min_retention_ns;
    struct mpq_stats last_stats;

    _Atomic uint32_t events;
    struct mpq_event_info event_info;
    uint64_t map_clock; /* counts lookups in `maps`; protected by `mutex` */
    /* The memory that `control` points into while a rebuild on a full disk builds the control file
     * in memory, and otherwise NULL. */
    void *control_buffer;
    struct mpq_delay_index *delay_index; /* see queue/delay_index.c; protected by `mutex` */
    _Atomic uint32_t file_locks; /* bit mask of the locks held (enum mpq_file_lock_kind) */
};

enum mpq_shutdown_mode { MPQ_SHUTDOWN_NONE, MPQ_SHUTDOWN_DRAIN, MPQ_SHUTDOWN_IMMEDIATE };

/* Returns true if the queue is sealed or this handle was shut down. */
static inline bool mpq_input_closed(const struct mpq_queue *queue)
{
    return mpq_load(queue->control->sealed) != 0 || mpq_load(queue->shutdown) != MPQ_SHUTDOWN_NONE;
}

void mpq_semaphore_name_from_meta(const struct mpq_meta_slot *meta, char name[48]);

/* Sets the handle's own_uuid, previous_uuids and semaphore name from `meta`. These values change
 * when a backup is first opened. */
void mpq_load_identity(struct mpq_queue *queue, const struct mpq_meta_slot *meta);

void mpq_event_post(struct mpq_queue *queue, uint32_t event);

/* Returns the permission bits for a new file. They are the read and write bits of the meta file, so
 * that `chmod -R` on a queue also affects files that are created later. The owner always gets read
 * and write permission. */
mode_t mpq_file_mode(struct mpq_queue *queue);

/* Returns true if the handle is not a member of the queue in this process. The usual reason is that
 * the handle was inherited through fork() and has not been used since. The result is also true
 * while the handle is being opened, and after it is closed. */
static inline bool mpq_forked(const struct mpq_queue *queue)
{
    return MPQ_UNLIKELY(mpq_load(queue->fork->incarnation) == 0);
}

/* Returns the handle's descriptor of the meta file, reopening the file if other code has closed the
 * descriptor. Returns -1 on failure. */
int mpq_meta_fd(struct mpq_queue *queue);
/* Calls stat() on the file `name` in the queue directory. `inode` is the inode number that the
 * caller expects the file to have. If the number matches, the function skips validating the
 * directory's descriptor, which saves two system calls. The result is correct either way. */
int mpq_stat_own_file(struct mpq_queue *queue, const char *name, uint64_t inode, struct stat *out);
/* Like mpq_meta_fd, for the file `name` whose descriptor is stored in `file`. */
int mpq_file_fd(struct mpq_queue *queue, struct mpq_descriptor *file, const char *name);

/* Asserts that the caller holds queue->mutex, or that the handle has not joined the queue yet. No
 * other thread can use a handle before it has joined, for example during recovery. */
#define MPQ_ASSERT_QUEUE_LOCKED(queue)                                                             \
    assert(MPQ_MUTEX_OWNED(&(queue)->mutex) || (queue)->incarnation == 0)

/* Asserts that the handle holds at least one of the file locks in the mask `kinds`. */
#define MPQ_ASSERT_FILE_LOCKED(queue, kinds) assert((mpq_load((queue)->file_locks) & (kinds)) != 0)

#endif
