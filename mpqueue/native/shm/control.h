/* control.h - The control file: its mapping, the tail record and the consumer record. */
#ifndef MPQ_SHM_CONTROL_H
#define MPQ_SHM_CONTROL_H

#include "shm/handle.h"

struct mpq_tail_snapshot {
    uint64_t position, next_seq, items, bytes;
};

struct mpq_consumer_snapshot {
    uint64_t window_start, window_position, word_index, word_value;
    uint64_t held_items, first_held, committed_mark_number;
    struct mpq_totals totals;
};

/* Returns the index of `seq` in the ack window and the attempts table. A bit mask replaces the
 * modulo operation if the window size is a power of two, because division is slow and this function
 * runs three times per item. */
static inline uint64_t mpq_window_index(const struct mpq_queue *queue, uint64_t seq)
{
    return MPQ_LIKELY(queue->window_mask != 0) ? seq & queue->window_mask
                                               : seq % ((uint64_t)queue->window_words * 32);
}

static inline struct mpq_window_word *mpq_window_word_at(const struct mpq_queue *queue,
                                                         uint64_t seq)
{
    return &queue->window[mpq_window_index(queue, seq) >> 5];
}

/* Returns how many of the queue's `depth` unresolved items count toward `capacity`. If a consumer
 * is killed, its exemption (see mpq_set_exempt) lasts until the next consumer opens. */
static inline uint64_t mpq_counted_items(const struct mpq_control *control, uint64_t depth)
{
    const uint64_t exempt = mpq_load(control->exempt_items);
    return MPQ_LIKELY(exempt == 0) || mpq_load(control->consumer) == 0 ? depth
                                                                       : mpq_excess(depth, exempt);
}

uint64_t mpq_control_bytes(const struct mpq_options *options);

/* Gives the handle a new, empty control block, which is the contents of a future control file. The
 * block is stored in the file control-new or, with `in_memory`, in allocated memory. After a
 * failure, the caller must remove control-new. */
mpq_status mpq_control_create(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                              const char *boot_id, bool in_memory, struct mpq_error *error);

/* Returns mpq_mount_id() for the queue's directory. */
uint64_t mpq_queue_mount_id(struct mpq_queue *queue);

/* Returns true if the control file with the header `head` was built since the last boot. Mounting
 * its filesystem again counts as a reboot, because unsynced changes may have been lost then too. */
bool mpq_control_is_same_boot(struct mpq_queue *queue, const struct mpq_control *head,
                              const char *boot_id);

/* Returns true if the existing control file can be overwritten in place. A control block that is
 * built in memory can then be installed even if the disk is full. */
bool mpq_control_can_overwrite(struct mpq_queue *queue);

/* Prepares to overwrite the previous control file in place, by opening it and durably erasing its
 * header. The meta file must already have the new epoch. If the control file cannot be overwritten
 * in place, returns MPQ_OK and sets *fd to -1. Otherwise *fd is the open control file, which the
 * caller must close even after an error. */
mpq_status mpq_control_erase(struct mpq_queue *queue, int *fd, struct mpq_error *error);

/* Makes the new control block the queue's control file. This can change queue->control. The meta
 * file must already have the new epoch, which makes the previous control file obsolete. */
mpq_status mpq_control_install(struct mpq_queue *queue, struct mpq_error *error);
mpq_status mpq_control_map(struct mpq_queue *queue, int fd, uint64_t bytes,
                           struct mpq_error *error);
void mpq_control_unmap(struct mpq_queue *queue);

/* Opens the control file, stores its size in *bytes and reads its header into *head without
 * validating it. Sets *out_fd to the descriptor, or to -1 on failure. If the file is missing or too
 * short, *out_fd is also -1, but the result is MPQ_OK. */
mpq_status mpq_control_open(struct mpq_queue *queue, struct mpq_control *head, uint64_t *bytes,
                            int *out_fd, struct mpq_error *error);
struct mpq_tail_snapshot mpq_tail_read(const struct mpq_control *control);
uint64_t mpq_tail_position(const struct mpq_control *control);

/* Reads the tail. Returns false if its checksum is wrong, which means that the control file was
 * overwritten. */
bool mpq_tail_read_verified(const struct mpq_control *control, struct mpq_tail_snapshot *now);

/* Returns true if `head` is the intact header of a control file with the format `version` and the
 * queue UUID `uuid`. */
bool mpq_control_has_identity(const struct mpq_control *head, uint32_t version,
                              const uint8_t *uuid);

/* Fails if any of the following has happened to the control file since it was mapped:
 * - It was truncated.
 * - Its magic number or identity_hash has changed.
 * - It was overwritten with an older copy of itself (see progress.h). */
mpq_status mpq_check_control_identity(struct mpq_queue *queue, struct mpq_error *error);
mpq_status mpq_fail_rebuilt(const struct mpq_queue *queue, struct mpq_error *error);
mpq_status mpq_fail_overwritten(struct mpq_queue *queue, struct mpq_error *error);

/* Commits a new tail. The caller holds the header lock or has exclusive access to the queue. */
void mpq_tail_write(struct mpq_queue *queue, const struct mpq_tail_snapshot *now);

/* Given the tail's `next_seq`, returns the sequence number that directly follows the newest item.
 * That is normally `next_seq` itself. However, recovery skips a range of numbers, so the two differ
 * until the next put. For example, if the newest item is 7 and recovery has set `next_seq` to 1000,
 * the result is 8. */
static inline uint64_t mpq_issued_seq_end(const struct mpq_control *control, uint64_t next_seq)
{
    return next_seq == mpq_load(control->epoch_first_seq) ? mpq_load(control->epoch_previous_seq)
                                                          : next_seq;
}

/* Returns true if the tail passes its checksum, the durable watermark is not beyond the tail, and
 * oldest_generation is at most one more than the tail's generation. */
bool mpq_tail_is_valid(const struct mpq_control *control);
struct mpq_consumer_snapshot mpq_consumer_record_read(const struct mpq_control *control);
void mpq_consumer_record_write(struct mpq_control *control,
                               const struct mpq_consumer_snapshot *now);
bool mpq_consumer_record_is_valid(const struct mpq_control *control);

/* Verifies the checksum of one copy (half) of a double-buffered record (see control.c). The last of
 * the `count` words is the checksum. */
bool mpq_record_is_valid(const uint64_t *words, unsigned count);

uint64_t mpq_dedup_table_bytes(const struct mpq_options *options);

/* Returns the number of hash buckets in the deduplication table. `window` is the key_window option.
 * The result is the smallest power of two greater than `window`, or 0 if `window` is 0. */
static inline uint64_t mpq_dedup_bucket_count(uint32_t window)
{
    return window == 0 ? 0 : 1ULL << (64 - __builtin_clzll(window));
}

#endif
