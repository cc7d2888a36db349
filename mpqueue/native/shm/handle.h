/* internal.h - the handle and what the files of the core offer each other.
 *
 * Locking inside a process: queue->mutex guards the table of mappings and everything a claim
 * touches in the handle; consumer->mutex guards the consumer; queue->flush_mutex makes flushes
 * through this handle's mappings go one at a time. Order: consumer->mutex, queue->mutex, header
 * lock; flush_mutex is taken with none of them held. Nothing sleeps under queue->mutex or the
 * header lock; mapping a segment happens under queue->mutex but never under the header lock.
 */
#ifndef MPQ_INTERNAL_H
#define MPQ_INTERNAL_H

#include <errno.h>
#include <pthread.h>
#include <stdatomic.h>
#include <string.h>

#include "checksum.h"
#include "descriptor.h"
#include "io.h"
#include "names.h"
#include "mpq.h"
#include "mutex.h"

#define MPQ_LIKELY(x) __builtin_expect(!!(x), 1)
#define MPQ_UNLIKELY(x) __builtin_expect(!!(x), 0)
/* Made anew for each caller, with what is constant there. */
#define MPQ_INLINE inline __attribute__((always_inline))
/* Never part of its caller: one that calls sigsetjmp keeps its variables out of registers. */
#define MPQ_APART __attribute__((noinline))

#define MPQ_MS 1000000ULL
#define MPQ_MILLION 1000000u
#define MPQ_SLICE_NS (100 * MPQ_MS) /* no sleep is longer */
#define MPQ_LOCK_WARN_NS 10000000000ULL /* a longer wait for the header lock is worth a warning */
#define MPQ_MAPS 256u /* mappings a handle keeps, by generation modulo this */
#define MPQ_TICKET_OWN UINT64_MAX /* put_flush: a flush of its own, whatever others do */

static inline uint64_t mpq_min64(uint64_t a, uint64_t b)
{
    return a < b ? a : b;
}

static inline uint64_t mpq_max64(uint64_t a, uint64_t b)
{
    return a > b ? a : b;
}

static inline void mpq_relax(void) /* between two looks of a short spin */
{
#if defined(__x86_64__)
    __builtin_ia32_pause();
#elif defined(__aarch64__)
    __asm__ volatile("yield");
#endif
}

static inline void mpq_raise_to(_Atomic uint64_t *word, uint64_t value)
{
    uint64_t seen = atomic_load_explicit(word, memory_order_relaxed);
    while (seen < value &&
           !atomic_compare_exchange_weak_explicit(word, &seen, value, memory_order_acq_rel,
                                                  memory_order_relaxed))
        ;
}

#define mpq_load(word) atomic_load_explicit(&(word), memory_order_relaxed)
#define mpq_store(word, value) atomic_store_explicit(&(word), (value), memory_order_relaxed)
/* a counter with one writing thread at a time */
#define mpq_bump(word, by) mpq_store(word, mpq_load(word) + (by))

/* ---- error.c */
mpq_status mpq_fail(struct mpq_error *error, mpq_status status, const char *format, ...)
    __attribute__((format(printf, 3, 4)));
/* From errno: ENOSPC and EDQUOT = MPQ_NO_SPACE, ENOMEM = MPQ_MEMORY, else MPQ_SYSTEM. */
mpq_status mpq_fail_errno(struct mpq_error *error, const char *format, ...)
    __attribute__((format(printf, 2, 3)));

/* ---- guard.c: a truncated file under a mapping is an error, not the death of the process */
#include <setjmp.h>
struct mpq_guard {
    sigjmp_buf jump;
    struct mpq_guard *outer;
    struct mpq_queue *locked; /* holds the header lock of this queue */
    struct mpq_mutex *volatile mutex; /* taken by mpq_guarded_lock */
    _Atomic uint64_t *claimed; /* state word of a claim not yet published */
    uint64_t claimed_state;
    uint32_t claimed_count; /* of a batch: its frames follow each other */
};
extern __thread struct mpq_guard *mpq_guard_top __attribute__((tls_model("initial-exec")));
void mpq_guard_install(void);
/* After a fault: undoes what the thread held. Returns the status for the caller. */
mpq_status mpq_guard_recover(struct mpq_guard *guard, struct mpq_queue *queue,
                             struct mpq_error *error);
static inline void mpq_guard_push(struct mpq_guard *guard)
{
    guard->outer = mpq_guard_top;
    guard->locked = NULL;
    guard->mutex = NULL;
    guard->claimed = NULL;
}
#define MPQ_GUARD_ARM(guard) (mpq_guard_top = (guard))
#define MPQ_GUARD_DROP(guard) (mpq_guard_top = (guard)->outer)

/* ---- the handle */
#define MPQ_TOUCH_BYTES (256u * 1024u) /* made ready for stores at a time */
#define MPQ_TOUCH_MAX 4096u /* ... and this often: up to the largest segment_size */

struct mpq_segment {
    const struct mpq_io *io;
    uint8_t *base;
    uint64_t generation;
    uint64_t bytes;
    uint64_t inode, device; /* of the file: what the mapping of a reused one is found by */
    _Atomic uint32_t references;
    bool flushed_before; /* false: the first flush re-dirties and covers the head pages */
    uint64_t read_ahead; /* offset up to which pages were faulted in for reading */
    uint64_t epoch; /* of its roll record, once it was looked up */
    uint64_t touched[MPQ_TOUCH_MAX / 64]; /* a bit for each MPQ_TOUCH_BYTES that were made ready */
};

struct mpq_pin { /* a kernel lock kept by a mapping of its description */
    void *map;
    struct mpq_descriptor file; /* open only where a mapping does not keep the lock */
};
#define MPQ_NO_PIN ((struct mpq_pin){.file.number = -1})

struct mpq_flush_timer { /* see interval.c; guarded by queue->mutex */
    pthread_t thread;
    uint64_t ticket; /* the flush that covers all items left to the timer */
    _Atomic uint32_t disabled; /* futex word; the handle is closing or the process is exiting */
    bool running, joinable;
    bool failed; /* the thread's flush poisoned the queue; read only after joining it */
};

struct mpq_fork_page { /* wiped in a forked child */
    _Atomic uint64_t incarnation; /* 0 = not joined in this process */
    _Atomic uint64_t joining;
    _Atomic bool flushed; /* this process ran or waited for a flush, so close syncs the watermark */
    struct mpq_flush_timer timer;
};

struct mpq_queue {
    const struct mpq_io *io;
    char *path;
    struct mpq_descriptor directory; /* use mpq_dir_fd */
    struct mpq_descriptor meta_file; /* use mpq_meta_fd; holds no lock, so it can probe all locks */
    uint64_t meta_inode, meta_device;
    uint8_t uuid[16]; /* of its files */
    uint8_t own_uuid[16];
    uint32_t lives_count;
    struct mpq_life lives[MPQ_LIVES]; /* before it was copied */
    uint64_t hash_seed;
    char gate_name[48];
    void *gate; /* semaphore or NULL */
    uint64_t gate_device, gate_inode; /* of the semaphore's file; 0 = unknown */

    struct mpq_control *control;
    uint64_t control_bytes;
    uint64_t control_inode; /* of the file that is mapped */
    uint64_t identity; /* control's identity hash as it was mapped */
    struct mpq_member *members;
    struct mpq_ring_entry *ring;
    struct mpq_window_word *window;
    _Atomic uint64_t *attempts;
    struct mpq_key_ring *keys; /* NULL without key_window */
    uint32_t window_words;
    uint64_t window_mask; /* ack_window - 1 where that is a power of two, else 0 */
    uint64_t segment_size;
    struct mpq_options created; /* from meta: what cannot change */

    struct mpq_fork_page *fork;
    uint64_t incarnation;
    struct mpq_member *me;
    bool me_shared;
    struct mpq_pin pin;
    bool weak;

    struct mpq_mutex mutex;
    pthread_mutex_t flush_mutex;
    struct mpq_flush_mark *flush_marks; /* of members, under flush_mutex; NULL = no memory yet */
    struct mpq_segment *maps[MPQ_MAPS];
    struct mpq_consumer *consumer;
    _Atomic uint32_t leaving; /* a close has begun: no consumer registers any more (mutex) */
    _Atomic uint32_t left; /* ... and has ended */
    _Atomic uint32_t closing;
    _Atomic uint32_t shut; /* enum mpq_shut: the end of the input for this handle alone */
    _Atomic uint32_t parted; /* 1 + errno of the last flush of a close; 0 = not yet */
    _Atomic uint32_t removed; /* files that puts go to were deleted: none is claimed any more */
    _Atomic uint32_t vanished; /* control was truncated: some of what is mapped is a stand-in */
    _Atomic uint32_t inflight; /* blocking calls inside */
    _Atomic uint32_t meetings; /* how often the header lock was met taken since it last yielded */
    bool published; /* something was published by this handle, and not flushed for its close */
    uint64_t owed_flush; /* the ticket of what it put last (mutex) */
    uint64_t stamp_ns, stamp_ticks; /* the wall clock at the last look, and the counter then */
    _Atomic uint64_t prepare_after_ns; /* preparing ahead failed: not again before this */
    struct mpq_stats last_stats;

    _Atomic uint32_t events;
    struct mpq_event_info event_info;
};

enum mpq_shut { MPQ_SHUT_NOT, MPQ_SHUT_DRAINS, MPQ_SHUT_AT_ONCE };

/* Nothing more is put: by anybody, or through this handle. */
static inline bool mpq_input_over(const struct mpq_queue *queue)
{
    return mpq_load(queue->control->sealed) != 0 || mpq_load(queue->shut) != MPQ_SHUT_NOT;
}

/* queue->mutex around looks at mappings inside a guard: given back when one of them faults. */
static inline void mpq_guarded_lock(struct mpq_queue *queue)
{
    mpq_mutex_lock(&queue->mutex);
    if (mpq_guard_top != NULL)
        mpq_guard_top->mutex = &queue->mutex;
}
static inline void mpq_guarded_unlock(struct mpq_queue *queue)
{
    if (mpq_guard_top != NULL)
        mpq_guard_top->mutex = NULL;
    mpq_mutex_unlock(&queue->mutex);
}
/* While it is watched, control is replaced by a stand-in where it faults; see guard.c. */
void mpq_guard_watch(struct mpq_queue *queue);
void mpq_guard_unwatch(struct mpq_queue *queue);
mpq_status mpq_vanished(struct mpq_queue *queue, struct mpq_error *error);

/* The place of a seq in window and attempts. A division costs as much as a locked instruction, and
 * an item needs three. */
static inline uint64_t mpq_place_of(const struct mpq_queue *queue, uint64_t seq)
{
    return MPQ_LIKELY(queue->window_mask != 0) ? seq & queue->window_mask
                                               : seq % ((uint64_t)queue->window_words * 32);
}
static inline struct mpq_window_word *mpq_word_of(const struct mpq_queue *queue, uint64_t seq)
{
    return &queue->window[mpq_place_of(queue, seq) >> 5];
}

#include "member.h"

/* ---- wait.c */
struct mpq_waiter {
    _Atomic uint32_t *event;
    _Atomic uint32_t *flag;
    uint32_t value;
};
/* Arms the flag; then the caller re-checks its condition and calls mpq_wait_sleep or just leaves.
 */
struct mpq_waiter mpq_wait_arm(_Atomic uint32_t *event, _Atomic uint32_t *flag);
/* One slice at most, not beyond the deadline. MPQ_OK, MPQ_TIMEOUT, MPQ_INTERRUPTED, or why a child
 * that a signal handler forked could not join; only that fills *error. */
mpq_status mpq_wait_sleep(struct mpq_queue *queue, const struct mpq_waiter *waiter,
                          const struct mpq_call *call, uint64_t slice_ns, struct mpq_error *error);
/* After the state change: wakes whoever armed the flag. */
void mpq_wake(struct mpq_queue *queue, _Atomic uint32_t *event, _Atomic uint32_t *flag);
/* ... one of them. */
void mpq_wake_one(struct mpq_queue *queue, _Atomic uint32_t *event, _Atomic uint32_t *flag);
/* A plain pause of one slice with the same returns. */
mpq_status mpq_pause(struct mpq_queue *queue, const struct mpq_call *call, uint64_t slice_ns,
                     struct mpq_error *error);
/* The header lock is held for about a microsecond, the gate for about a millisecond, or as long as
 * their owner is off the processor. A call that must not wait for room still gives a living owner
 * this long: being full is an answer, a neighbour's time slice is not. */
#define MPQ_GRACE_NS (250 * MPQ_MS)

/* ---- lock.c: the header lock */
struct mpq_lock_wait {
    bool contended; /* has slept: takes the lock with the waiters bit set */
    uint64_t seen;
    uint64_t slice_ns;
    uint64_t since_ns;
    bool warned;
};
bool mpq_lock_try(struct mpq_queue *queue, const struct mpq_lock_wait *wait);
void mpq_lock_release(struct mpq_queue *queue);
/* Sleeps one slice for the lock. */
mpq_status mpq_lock_sleep(struct mpq_queue *queue, struct mpq_lock_wait *wait,
                          const struct mpq_call *call, struct mpq_error *error);
/* Both, until it is taken; MPQ_CLOSED when the handle is closed meanwhile. */
mpq_status mpq_lock_take(struct mpq_queue *queue, const struct mpq_call *call,
                         struct mpq_error *error);

/* ---- control.c */
struct mpq_tail_now {
    uint64_t position, next_seq, items, bytes, scheduled;
};
struct mpq_consumer_now {
    uint64_t floor, floor_position, word_index, word_value, scheduled, due;
    struct mpq_totals totals;
};
uint64_t mpq_control_bytes(const struct mpq_options *options);
mpq_status mpq_control_make(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                            const char *boot_id, int *fd, struct mpq_error *error);
mpq_status mpq_control_map(struct mpq_queue *queue, int fd, uint64_t bytes,
                           struct mpq_error *error);
void mpq_control_unmap(struct mpq_queue *queue);
void mpq_config_store(struct mpq_control *control, const struct mpq_options *options);
struct mpq_tail_now mpq_tail_read(const struct mpq_control *control);
uint64_t mpq_tail_position(const struct mpq_control *control);
/* False: its check does not hold, so somebody else stored over control. */
bool mpq_tail_read_proved(const struct mpq_control *control, struct mpq_tail_now *now);
/* Not truncated, and still the control that was mapped. */
mpq_status mpq_control_ours(struct mpq_queue *queue, struct mpq_error *error);
mpq_status mpq_overwritten(struct mpq_queue *queue, struct mpq_error *error);
/* Under the header lock (or alone): prepares the inactive half and flips. */
void mpq_tail_write(struct mpq_control *control, const struct mpq_tail_now *now);
/* Seqs from here to next_seq were never issued when next_seq began an epoch. */
static inline uint64_t mpq_walked_end(const struct mpq_control *control, uint64_t next_seq)
{
    return next_seq == mpq_load(control->epoch_first_seq) ? mpq_load(control->epoch_previous_seq)
                                                          : next_seq;
}
bool mpq_tail_proved(const struct mpq_control *control);
struct mpq_consumer_now mpq_consumer_read(const struct mpq_control *control);
void mpq_consumer_write(struct mpq_control *control, const struct mpq_consumer_now *now);
bool mpq_consumer_proved(const struct mpq_control *control);
/* The words of one half of a record, its check last. */
bool mpq_record_holds(const uint64_t *words, unsigned count);

/* ---- meta.c */
/* Fails with MPQ_FORMAT because the file `name` has the unsupported format `version`. */
mpq_status mpq_fail_version(const struct mpq_queue *queue, const char *name, uint32_t version,
                            struct mpq_error *error);
mpq_status mpq_meta_read(struct mpq_queue *queue, struct mpq_meta_slot *meta,
                         struct mpq_error *error);
/* Returns a value that changes when meta is overwritten or control is replaced, 0 if unknown. */
uint64_t mpq_files_stamp(struct mpq_queue *queue);
/* Both slots, each synced. The caller holds MPQ_BYTE_META or the range. */
mpq_status mpq_meta_write(struct mpq_queue *queue, struct mpq_meta_slot *meta,
                          struct mpq_error *error);
/* Read, change, write under MPQ_BYTE_META. */
mpq_status mpq_meta_update(struct mpq_queue *queue,
                           void (*change)(struct mpq_meta_slot *meta, void *arg), void *arg,
                           const struct mpq_call *call, struct mpq_error *error);
/* errno is left alone. */
int mpq_uuid_make(mpq_io *io, uint8_t uuid[16]); /* 0, or -1 and errno */
bool mpq_meta_exists(struct mpq_queue *queue);
mpq_status mpq_meta_create(struct mpq_queue *queue, const struct mpq_options *options,
                           struct mpq_error *error);
/* Latches a failed flush for every process, present and future. */
void mpq_poison(struct mpq_queue *queue, int failed_errno, uint32_t stage);
mpq_status mpq_poisoned(struct mpq_queue *queue, struct mpq_error *error);
/* Raises meta's seq mark so that claims up to `seq` may be made; ahead, in blocks. */
mpq_status mpq_mark_raise(struct mpq_queue *queue, uint64_t seq, uint64_t generation,
                          const struct mpq_call *call, struct mpq_error *error);
#define MPQ_SEQ_BLOCK (1ULL << 20)
#define MPQ_SEQ_MAX (UINT64_MAX / 4) /* nothing above it was written here, whatever its hash */

/* ---- options.c */
/* MPQ_MISMATCH if the queue lacks the requested codec, durability or deduplication. */
mpq_status mpq_options_agree(struct mpq_queue *queue, uint32_t given,
                             const struct mpq_options *wanted, struct mpq_error *error);

#include "frame.h"

/* ---- segment.c */
#define MPQ_NAME_MAX 48
void mpq_segment_name(uint64_t generation, char name[MPQ_NAME_MAX]);
bool mpq_segment_parse(const char *name, uint64_t *generation);
/* Mapped and verified, from the table or made now. queue->mutex held; no header lock. The table
 * owns the reference. */
struct mpq_segment *mpq_segment_map(struct mpq_queue *queue, uint64_t generation,
                                    struct mpq_error *error);
/* Only what is mapped already. */
static inline struct mpq_segment *mpq_segment_mapped(struct mpq_queue *queue, uint64_t generation)
{
    struct mpq_segment *segment = queue->maps[generation % MPQ_MAPS];
    return segment != NULL && segment->generation == generation ? segment : NULL;
}
/* Has these pages read together; a fault then maps several of them. */
void mpq_segment_read(const struct mpq_segment *segment, uint64_t from, uint64_t to);
void mpq_segments_forget(struct mpq_queue *queue);
/* Those of segments that were freed and not kept for reuse. */
void mpq_segments_forget_freed(struct mpq_queue *queue);
mpq_status mpq_segment_header_check(struct mpq_queue *queue, const uint8_t *base, uint64_t bytes,
                                    uint64_t generation);
void mpq_roll_write(struct mpq_queue *queue, struct mpq_segment *segment,
                    const struct mpq_roll *roll);
bool mpq_roll_read(const struct mpq_queue *queue, const struct mpq_segment *segment,
                   struct mpq_roll *roll);
/* Makes generation's file ready to be entered. Blocking; nothing held. MPQ_FULL(ring) when the
 * ring has no room for it. */
mpq_status mpq_segment_prepare(struct mpq_queue *queue, uint64_t generation, uint64_t bytes,
                               const struct mpq_call *call, struct mpq_error *error);
/* The same for a copy that makes room: one of the spare ones will do. */
mpq_status mpq_segment_prepare_spare(struct mpq_queue *queue, uint64_t generation, uint64_t bytes,
                                     const struct mpq_call *call, struct mpq_error *error);
bool mpq_ring_room(const struct mpq_queue *queue, uint64_t generation);
/* It was made for copies that make room, and until they have made some it is theirs. */
static inline bool mpq_ring_spared(const struct mpq_queue *queue, uint64_t generation)
{
    return MPQ_UNLIKELY(mpq_load(queue->control->spare_generation) >= generation) &&
           !mpq_ring_room(queue, generation);
}
static inline struct mpq_ring_entry *mpq_ring_at(const struct mpq_queue *queue, uint64_t generation)
{
    return &queue->ring[generation % MPQ_RING];
}
/* Prepared and of this generation: may be entered. */
static inline bool mpq_ring_ready(const struct mpq_queue *queue, uint64_t generation)
{
    const struct mpq_ring_entry *entry = mpq_ring_at(queue, generation);
    /* SYNC prepared: acquire here, release in mpq_segment_prepare */
    uint64_t state = atomic_load_explicit(&entry->state, memory_order_acquire);
    return MPQ_STATE_CODE(state) == MPQ_RING_PREPARED && mpq_load(entry->generation) == generation;
}
#define MPQ_RING_DAMAGED 1ULL /* bit of ring entry bytes: never reuse the file */

/* ---- claim.c */
enum mpq_need {
    MPQ_NEED_NOTHING,
    MPQ_NEED_LOCK,
    MPQ_NEED_SEGMENT,
    MPQ_NEED_MARK,
    MPQ_NEED_ROOM,
    MPQ_NEED_KEY, /* see mpq_keys_wait */
    MPQ_NEED_FEWER /* keyed->fresh is less than what was given */
};
enum mpq_terms { /* whose claim it is, and so what stands against it */
                 MPQ_TERMS_PUT, /* a producer's: every bound */
                 MPQ_TERMS_MOVE, /* a copy of what is in the queue: no bound but disk, ring and
                                    delayed items */
                 MPQ_TERMS_UNPIN /* ... that makes room: it may use the spare segments */
};
/* How many items may wait for their time. They lie in the consumer's window, whose words it passes
 * whole: so one word is left to the others at the least. Producers leave room to what fails: with
 * half of the window full of reminders a retry would otherwise have to wait at the floor. */
static inline uint64_t mpq_waiting_max(uint64_t ack_window, enum mpq_terms terms)
{
    if (terms == MPQ_TERMS_PUT)
        return ack_window / 2;
    return ack_window - (ack_window / 8 > 32 ? ack_window / 8 : 32);
}
struct mpq_claim {
    struct mpq_keyed *keyed; /* NULL: keys play no part */
    enum mpq_terms terms;
    uint32_t scheduled; /* how many of the items have a due time */
    struct mpq_segment *segment;
    uint64_t offset, bytes; /* of the frames */
    uint64_t first_seq;
    uint64_t items_after; /* claimed items, lifetime, after this claim */
    uint64_t enqueued_at;
    enum mpq_need need; /* on MPQ_AGAIN */
    uint64_t need_generation, need_bytes;
    bool past_half; /* the next segment should be prepared */
};
/* queue->mutex held; claim->keyed and claim->terms as the caller set them, the items being the
 * fresh ones of the former. MPQ_OK: claimed, the guard knows. MPQ_AGAIN: see need. MPQ_FULL: room
 * (need = MPQ_NEED_ROOM). */
mpq_status mpq_claim(struct mpq_queue *queue, const struct mpq_item_in *items, uint32_t count,
                     const struct mpq_lock_wait *wait, struct mpq_guard *guard,
                     struct mpq_claim *claim, struct mpq_error *error);
/* Makes pages behind a claim ready for the next ones; outside the lock. */
void mpq_touch_ahead(struct mpq_queue *queue, const struct mpq_claim *claim);
void mpq_claim_write(struct mpq_queue *queue, const struct mpq_item_in *items, uint32_t count,
                     const struct mpq_claim *claim);
mpq_status mpq_claim_publish(struct mpq_queue *queue, const struct mpq_item_in *items,
                             uint32_t count, const struct mpq_claim *claim,
                             struct mpq_error *error);

/* put.c: copies of what is in the queue, durable when this returns MPQ_OK (not under none); waits
 * for no room. */
mpq_status mpq_put_copies(struct mpq_queue *queue, const struct mpq_item_in *items, uint32_t count,
                          enum mpq_terms terms, struct mpq_error *error);

/* ---- once.c */
/* Under the header lock. MPQ_OK: none of keyed->fresh has been accepted. MPQ_AGAIN: see need. */
mpq_status mpq_keys_meet(struct mpq_queue *queue, struct mpq_claim *claim);
/* Under the header lock, after the claim's flip and before its publication. */
void mpq_keys_add(struct mpq_queue *queue, const struct mpq_claim *claim);
/* Remembers one more; under the header lock or alone. */
void mpq_keys_append(struct mpq_queue *queue, const uint64_t hash[2], uint64_t seq,
                     uint64_t position);
/* Nothing held: does what mpq_keys_meet could not, and sleeps at most one slice. */
mpq_status mpq_keys_wait(struct mpq_queue *queue, struct mpq_keyed *keyed,
                         const struct mpq_call *call, struct mpq_error *error);
/* The claim of seq is a gap, about to be settled. */
void mpq_keys_void(struct mpq_queue *queue, uint64_t seq);
void mpq_count_duplicates(struct mpq_queue *queue, const struct mpq_keyed *keyed);
uint64_t mpq_keys_bytes(const struct mpq_options *options);
static inline _Atomic uint64_t *mpq_key_buckets(const struct mpq_queue *queue)
{
    return (_Atomic uint64_t *)(void *)(queue->keys + 1);
}
/* A power of two above the window. */
static inline uint64_t mpq_key_bucket_count(uint32_t window)
{
    return window == 0 ? 0 : 1ULL << (64 - __builtin_clzll(window));
}
static inline struct mpq_key_slot *mpq_key_at(const struct mpq_queue *queue, uint64_t number)
{
    const uint32_t window = queue->created.key_window;
    uint8_t *slots = (uint8_t *)(queue->keys + 1) + mpq_key_bucket_count(window) * 8;
    return (struct mpq_key_slot *)(void *)slots + number % MPQ_KEY_SLOTS(window);
}
void mpq_siphash128(const uint64_t secret[2], const uint8_t *data, size_t length, uint64_t hash[2]);
void mpq_key_hash(const struct mpq_queue *queue, const uint8_t *key, size_t length,
                  uint64_t hash[2]);
/* ---- once_file.c */
/* The file has every remembered key below the floor. The consumer, or the range is held. */
mpq_status mpq_keys_save(struct mpq_queue *queue, struct mpq_error *error);
struct rebuild;
struct mpq_generations;
/* From the file and the frames; then a new file. */
mpq_status mpq_keys_rebuild(struct rebuild *r, const struct mpq_generations *found,
                            struct mpq_error *error);

/* ---- flush.c */
/* The one act of flushing: number, snapshot, msync, done, watermark, wake. Nothing held. */
mpq_status mpq_flush_once(struct mpq_queue *queue, struct mpq_error *error);
/* Whoever waits for a flush looks again. */
void mpq_wake_flushes(struct mpq_queue *queue);
/* Marks pages as changed, without changing them: the next msync writes them again. */
void mpq_redirty(struct mpq_segment *segment, uint64_t from, uint64_t to);
/* What a put must wait for after publishing: 0 = nothing, else a ticket. */
uint64_t mpq_flush_ticket(struct mpq_queue *queue, uint64_t items_after);
/* Maps a segment and returns a new reference to it. The caller must not hold queue->mutex. */
struct mpq_segment *mpq_flush_map(struct mpq_queue *queue, uint64_t generation,
                                  struct mpq_error *error);
/* Closing, nobody inside: what was published since, or waits for its flush, is flushed. */
mpq_status mpq_flush_leave(struct mpq_queue *queue, struct mpq_error *error);
bool mpq_visible_is_durable(const struct mpq_queue *queue);

/* ---- interval.c */
/* Returns true if the timer will flush a put, false if the put must wait for a flush. `items` is
 * the lifetime count including that put. The caller holds queue->mutex. */
bool mpq_interval_defer(struct mpq_queue *queue, uint64_t items);
/* Returns true if the policy is interval and any process has put items that need a flush. */
bool mpq_interval_unsynced(const struct mpq_queue *queue);
/* Lets the consumer enforce the bounds for producers that have died. */
void mpq_flush_if_due(struct mpq_queue *queue);
/* Starts the timer if a new handle finds unsynced items. */
void mpq_interval_open(struct mpq_queue *queue);
/* Stops the timer permanently and waits for its thread. */
void mpq_interval_close(struct mpq_queue *queue);

/* ---- watermark.c; both need a SIGBUS guard */
/* Returns the segment's newest valid record, or zeros. */
struct mpq_watermark mpq_watermark_read(const struct mpq_queue *queue,
                                        const struct mpq_segment *segment);
/* Records the current watermark. Returns 0, or the errno of a failed sync. */
int mpq_watermark_write(struct mpq_queue *queue, bool sync);

#include "consumer.h"

/* ---- recover.c: the range is held. Afterwards control is mapped and true. */
/* Trusts control when it is proved fresh, rebuilds it otherwise. */
mpq_status mpq_recover(struct mpq_queue *queue, struct mpq_error *error);
/* open.c: the directory's own name is durable. */
mpq_status mpq_sync_parent(struct mpq_queue *queue, struct mpq_error *error);
void mpq_gate_of(const struct mpq_meta_slot *meta, char name[48]);
/* Who this queue is, as meta has it now: a backup gets its uuid when it is first opened. */
void mpq_identify(struct mpq_queue *queue, const struct mpq_meta_slot *meta);
/* Gives up a semaphore that is not the others', and tells them when this handle has none. */
void mpq_gate_join(struct mpq_queue *queue);
/* admin.c: waits for a living destroyer, ends what a dead one began; MPQ_EMPTY: there was none. */
mpq_status mpq_destroy_rest(struct mpq_queue *queue, const struct mpq_call *call,
                            char gate_name[48], struct mpq_error *error);
/* evidence.c: lifetime totals that control proves, though it is not of this boot or not whole. */
struct mpq_evidence {
    uint64_t accepted; /* items; 0 = nothing is known */
    uint64_t position; /* all before it was accepted since the machine started */
    uint64_t floor, floor_position; /* 0 = as the cursor says */
    uint64_t settled;
    bool settled_known;
};
mpq_status mpq_evidence_read(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                             const char *boot_id, struct mpq_evidence *known,
                             struct mpq_error *error);
/* A dry run cannot have them written first: the acks of this boot, as control has them, go into the
 * queue's window. */
mpq_status mpq_evidence_acks(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                             const char *boot_id, struct mpq_evidence *known,
                             struct mpq_error *error);
/* rebuild.c: from meta, cursor and segments; repair: every body is looked at, damage is settled. */
struct mpq_rebuild_how {
    bool repair;
    bool dry;
    bool poisoned; /* what the page cache shows is not believed: written again */
};
mpq_status mpq_rebuild(struct mpq_queue *queue, struct mpq_meta_slot *meta, const char *boot_id,
                       const struct mpq_rebuild_how *how, struct mpq_repair *report,
                       struct mpq_error *error);
struct mpq_generations { /* of the segment files in the directory, ascending */
    uint64_t *list;
    uint32_t count, room;
    bool failed;
    const struct mpq_io *io;
};
mpq_status mpq_generations_find(struct mpq_queue *queue, struct mpq_generations *found,
                                struct mpq_error *error);
/* Fails with MPQ_FORMAT if control, the cursor or a segment has a newer format version. */
mpq_status mpq_versions_check(struct mpq_queue *queue, const struct mpq_generations *found,
                              struct mpq_error *error);
/* Segment files below `oldest`: kept for reuse up to keep_segments, else removed. */
void mpq_sweep_segments(struct mpq_queue *queue, const struct mpq_generations *found,
                        uint64_t oldest);

/* ---- open.c */
/* A handle with directory and meta open, not joined; half: without meta. */
mpq_status mpq_handle_open(const struct mpq_open_args *args, bool half, struct mpq_queue **queue,
                           struct mpq_error *error);
mpq_status mpq_attach(struct mpq_queue *queue, const struct mpq_call *call,
                      struct mpq_error *error);
void mpq_event(struct mpq_queue *queue, uint32_t event);

#endif
