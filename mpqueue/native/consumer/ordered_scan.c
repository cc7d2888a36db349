/* ordered_scan.c - Advance through the frames to the next deliverable item.
 *
 * The scan visits each frame once, in sequence order, and skips gaps and resolved items. It stops
 * at an unpublished frame if the producer is alive, and turns that frame into a gap if the producer
 * is dead. Therefore no new item can appear behind the read position.
 *
 * I1. The scan returns an item only if its header and body checksums are valid.
 * I2. Under the policies `sync` and `group`, it reads nothing above the durable watermark. */
#include "consumer/ordered_scan.h"

#include "base/error.h"
#include "shm/control.h"
#include "shm/dead_process.h"
#include "shm/handle.h"
#include "log/flush.h"
#include "log/frame.h"
#include "log/mark.h"
#include "log/segment.h"
#include "producer/dedup.h"
#include "ack/ack.h"
#include "ack/attempts.h"
#include "ack/corruption.h"
#include "ack/inflight.h"
#include "ack/fairness.h"
#include "ack/reread.h"
#include "ack/timer.h"
#include "ack/window.h"

uint64_t mpq_visible_limit(const struct mpq_queue *queue)
{
    const struct mpq_control *control = queue->control;
    if (mpq_visible_is_durable(queue))
        return atomic_load_explicit(&control->durable_position, memory_order_acquire);
    return mpq_tail_position(control);
}

#define STALLED_PUT_NS (2000 * MPQ_MS)

void mpq_note_unfinished_put(struct mpq_consumer *consumer, uint64_t claimant)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    if (consumer->stall_position != consumer->read_position) {
        consumer->stall_position = consumer->read_position;
        consumer->stall_report_ns = mpq_now(consumer) + STALLED_PUT_NS;
    } else if (mpq_now(consumer) >= consumer->stall_report_ns) {
        consumer->stall_report_ns = UINT64_MAX;
        const int64_t pid = mpq_member_pid(consumer->queue, claimant);
        consumer->queue->event_info.producer_pid = pid < 0 ? 0 : (uint64_t)pid;
        mpq_event_post(consumer->queue, MPQ_EVENT_STALLED_PUT);
    }
}

enum step { STEP_CONTINUE, STEP_ITEM, STEP_STOP };

static enum step stop(struct mpq_scan_result *out, mpq_status status)
{
    out->status = status;
    return STEP_STOP;
}

static enum step resolve_gap(struct mpq_consumer *consumer, struct mpq_scan_result *out)
{
    const uint64_t seq = out->frame.header.seq;
    if ((out->frame.header.flags & MPQ_FLAG_BATCH_FIRST) != 0)
        (void)mpq_claim_to_gap(consumer->queue, out->segment, out->offset, &out->frame);
    bool already_resolved = mpq_is_acked(consumer->queue, seq);
    (void)mpq_window_append(consumer, out, MPQ_ENTRY_RESOLVED);
    if (!already_resolved) {
        if (consumer->queue->dedup != nullptr)
            mpq_dedup_invalidate(consumer->queue, seq);
        mpq_resolve(consumer, seq, out->frame.extent, MPQ_RESOLVE_GAP);
    }
    return STEP_CONTINUE;
}

/* Handles an item that is due, and normally returns STEP_ITEM. An item that must be demoted (see
 * ack/fairness.c) is added to the ready tree instead, so that the scan can deliver other items
 * first. */
static enum step step_due(struct mpq_consumer *consumer, struct mpq_scan_result *out,
                          struct mpq_error *error)
{
    const uint64_t rank = mpq_fairness_inherit(consumer, out);
    if (rank == 0)
        return STEP_ITEM;
    struct mpq_entry *entry = mpq_ready_entry(consumer, out);
    if (entry == nullptr)
        return stop(out, mpq_fail_memory(consumer, error));
    mpq_tree_set(&consumer->ready, entry, rank);
    return STEP_CONTINUE;
}

/* Handles a frame that may have a due time. Passes an item that is due to step_due(). Otherwise
 * delays the item and lets the scan continue with the next frame. */
static enum step step_delayed(struct mpq_consumer *consumer, struct mpq_scan_result *out,
                              struct mpq_error *error)
{
    const uint64_t deadline =
        mpq_delay_deadline(consumer, out->segment, out->offset, &out->frame.header);
    if (deadline == 0)
        return step_due(consumer, out, error);
    if (!mpq_heap_reserve(consumer->queue->io, &consumer->delays))
        return stop(out, mpq_fail_memory(consumer, error));
    mpq_delay_begin(consumer, mpq_window_append(consumer, out, MPQ_ENTRY_READY), deadline);
    mpq_scan_publish(consumer);
    mpq_resolve_commit(consumer);
    return STEP_CONTINUE;
}

/* An item's ack can be recorded in two places: in the ack window, and in the mark in its frame
 * header. If a crash has left the two in disagreement for the next unread item, this function
 * corrects the mark. `acked` is true if the window records the item as resolved. The mark must be
 * right, because it is the only record of the item's state once the window has moved past the
 * item. */
static mpq_status adopt_mark(struct mpq_consumer *consumer, struct mpq_scan_result *out, bool acked,
                             struct mpq_error *error)
{
    const uint64_t position = consumer->read_position;
    struct mpq_held_segment *segment =
        mpq_held_segment_add(consumer, MPQ_POSITION_GEN(position), out->frame.header.seq, error);
    if (segment == nullptr)
        return error->status;
    mpq_held_dirty(consumer, segment, position);
    if (acked)
        mpq_held_write_resolved(consumer, position);
    else if (mpq_mark_code(out->frame.header.state) == MPQ_MARK_RESOLVED)
        mpq_attempts_restore(consumer, &out->frame.header, position);
    out->marked = true;
    return MPQ_OK;
}

static enum step step_published(struct mpq_consumer *consumer, struct mpq_scan_result *out,
                                struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    const struct mpq_frame *header = &out->frame.header;
    const bool acked = mpq_is_acked(queue, header->seq);
    if (MPQ_UNLIKELY(MPQ_STATE_CODE(header->state) != MPQ_READY) &&
        mpq_mark_code(header->state) != 0 && adopt_mark(consumer, out, acked, error) != MPQ_OK)
        return stop(out, error->status);
    if (acked) {
        (void)mpq_window_append(consumer, out, MPQ_ENTRY_RESOLVED);
        return STEP_CONTINUE;
    }
    if (MPQ_LIKELY(mpq_cached_body_is_valid(queue, out->segment, out->offset, header))) {
        mpq_attempts_read(queue, out);
        return MPQ_UNLIKELY(out->marked || (header->flags & MPQ_FLAG_DELAYED) != 0)
                   ? step_delayed(consumer, out, error)
                   : STEP_ITEM;
    }
    if (consumer->peeking)
        return stop(out, mpq_fail_peek_corrupt(queue, error));
    struct mpq_entry *entry = mpq_window_append(consumer, out, MPQ_ENTRY_LOST);
    return stop(out, mpq_entry_record_loss(consumer, entry, error));
}

static enum step step_frame(struct mpq_consumer *consumer, struct mpq_scan_result *out,
                            struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    const struct mpq_frame *header = &out->frame.header;
    if (out->frame.code == MPQ_PAD) {
        consumer->read_position += out->frame.extent >> 5;
        return STEP_CONTINUE;
    }
    if (MPQ_UNLIKELY(mpq_window_make_room(consumer, header->seq, error) != MPQ_OK))
        return stop(out, error->status);
    out->attempts = 0;
    out->attributed = out->marked = false;
    if (out->frame.code == MPQ_GAP)
        return resolve_gap(consumer, out);
    if (out->frame.code == MPQ_CLAIMED) {
        const uint64_t claimant = MPQ_STATE_INC(header->state);
        if (!mpq_member_is_dead(queue, claimant)) {
            mpq_note_unfinished_put(consumer, claimant);
            consumer->blocked_on_claim = true;
            mpq_store(queue->control->blocked_on_claim, claimant);
            return stop(out, MPQ_EMPTY);
        }
        /* Cancel the dead producer's put by turning its frame into a gap. If the producer published
         * the frame just before it died, the cancellation fails, and the scan reads the frame
         * again. */
        if (!mpq_claim_to_gap(queue, out->segment, out->offset, &out->frame))
            return STEP_CONTINUE;
        return resolve_gap(consumer, out);
    }
    return step_published(consumer, out, error);
}

/* The scan asks the kernel to read this much data ahead. */
#define READ_AHEAD_BYTES (8u << 20)

/* Asks the kernel to read ahead in the segment, starting at `offset`. Returns true if the request
 * extends to the last page of this segment that the consumer may read. */
static bool request_pages(struct mpq_consumer *consumer, struct mpq_segment *segment,
                          uint64_t offset)
{
    const uint64_t visible = MPQ_POSITION_GEN(consumer->limit) == segment->generation
                                 ? MPQ_POSITION_OFF(consumer->limit)
                                 : segment->bytes;
    const uint64_t page = ~(uint64_t)(MPQ_PAGE - 1);
    const uint64_t from = mpq_max64(offset & page, segment->prefetch_end);
    const uint64_t end = mpq_min64((visible + MPQ_PAGE - 1) & page, segment->bytes);
    /* If the segment is larger than segment_size, it was created for one large item, so request the
     * whole segment. */
    const bool all =
        end <= offset + 2 * READ_AHEAD_BYTES || segment->bytes > consumer->queue->segment_size;
    const uint64_t to = all ? end : (offset + READ_AHEAD_BYTES) & page;
    /* Read ahead only if more than two pages are available. For fewer pages, as when the consumer
     * keeps up with the producers, page faults cost less than the request to the kernel. */
    if (to > from + 2 * MPQ_PAGE) {
        mpq_segment_prefetch(segment, from, to);
        segment->prefetch_end = to;
    }
    segment->read_ahead = mpq_max64(all ? end : to - READ_AHEAD_BYTES / 2, offset + 1);
    return all;
}

void mpq_read_ahead(struct mpq_consumer *consumer, struct mpq_segment *segment, uint64_t offset)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    const uint64_t generation = segment->generation + 1;
    if (!request_pages(consumer, segment, offset) ||
        generation >= MPQ_POSITION_GEN(consumer->limit))
        return;
    /* Also read ahead in the next segment, so that the disk is not idle while the scan finishes
     * this one. Ignore a failure to map that segment, which the scan reports when it gets there. */
    struct mpq_segment *next = mpq_segment_acquire(consumer->queue, generation, nullptr);
    if (next != nullptr && next->read_ahead == 0) {
        (void)request_pages(consumer, next, MPQ_SEGMENT_FIRST);
        /* This makes the scan call mpq_read_ahead() when it enters the next segment. */
        next->read_ahead = 0;
    }
    mpq_segment_release(next);
}

static enum step step(struct mpq_consumer *consumer, struct mpq_scan_result *out,
                      struct mpq_error *error)
{
    struct mpq_queue *queue = consumer->queue;
    if (consumer->read_position >= consumer->limit) {
        consumer->limit = mpq_visible_limit(queue);
        if (consumer->read_position >= consumer->limit)
            return stop(out, MPQ_EMPTY);
    }
    const uint64_t generation = MPQ_POSITION_GEN(consumer->read_position);
    if (MPQ_POSITION_OFF(consumer->read_position) < MPQ_SEGMENT_FIRST) {
        const uint64_t oldest = mpq_load(queue->control->oldest_generation);
        if (oldest > MPQ_POSITION_GEN(mpq_tail_position(queue->control)) + 1 ||
            MPQ_POSITION_GEN(consumer->limit) > oldest + MPQ_RING)
            /* These generation numbers are impossible, so the control file is corrupt. Fail,
             * because the scan would otherwise run almost forever. */
            return stop(out, mpq_fail_overwritten(queue, error));
        const bool reclaimed = generation < oldest;
        consumer->read_position = reclaimed ? MPQ_POSITION(generation + 1, 0)
                                            : MPQ_POSITION(generation, MPQ_SEGMENT_FIRST);
        return STEP_CONTINUE;
    }
    out->segment = mpq_consumer_segment(consumer, generation, error);
    if (out->segment == nullptr) {
        if (error->status != MPQ_CORRUPT)
            return stop(out, error->status);
        mpq_status status = mpq_skip_corruption(consumer, nullptr, error);
        return status == MPQ_OK ? STEP_CONTINUE : stop(out, status);
    }
    out->offset = MPQ_POSITION_OFF(consumer->read_position);
    if (MPQ_UNLIKELY(out->offset >= out->segment->read_ahead))
        mpq_read_ahead(consumer, out->segment, out->offset);
    enum mpq_frame_result result =
        mpq_frame_read(queue, out->segment, out->offset, consumer->read_seq, &out->frame);
    if (MPQ_LIKELY(result == MPQ_FRAME_VALID))
        return step_frame(consumer, out, error);
    if (result == MPQ_FRAME_END && out->offset + MPQ_FRAME_ALIGN >= out->segment->bytes &&
        !mpq_segment_is_truncated(queue, out->segment, consumer->read_seq)) {
        consumer->read_position = MPQ_POSITION(generation + 1, 0);
        return STEP_CONTINUE;
    }
    mpq_status status = mpq_skip_corruption(consumer, out->segment, error);
    return status == MPQ_OK ? STEP_CONTINUE : stop(out, status);
}

mpq_status mpq_scan_next(struct mpq_consumer *consumer, struct mpq_scan_result *out,
                         struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_control *control = consumer->queue->control;
    const bool waited = consumer->blocked_on_claim || consumer->idle_waits != 0;
    consumer->blocked_on_claim = false;
    enum step next;
    do {
        next = step(consumer, out, error);
    } while (next == STEP_CONTINUE);
    if (next == STEP_ITEM) {
        /* Prefetch the frame after next into this CPU's cache. The frame may still be in the cache
         * of its producer's CPU, from where it is slow to read. */
        mpq_prefetch_frame(out->segment->base + out->offset + 2 * out->frame.extent);
        if (MPQ_UNLIKELY(waited))
            mpq_store(control->blocked_on_claim, 0);
        return MPQ_OK;
    }
    if (!consumer->peeking && consumer->record.window_start == consumer->read_seq &&
        consumer->record.window_position < consumer->read_position) {
        /* The ack window is empty, so advance the position of its start past any padding and empty
         * segments. */
        consumer->record.window_position = consumer->read_position;
        consumer->record_changed = true;
    }
    mpq_resolve_commit(consumer);
    if (!consumer->blocked_on_claim && consumer->claimed_at != consumer->read_position &&
        mpq_load(control->blocked_on_claim) != 0)
        mpq_store(control->blocked_on_claim, 0);
    return out->status;
}

struct mpq_entry *mpq_ready_entry(struct mpq_consumer *consumer, const struct mpq_scan_result *out)
{
    const uint64_t seq = out->frame.header.seq;
    if (seq < consumer->read_seq)
        return mpq_entry_of(consumer, seq);
    if (!mpq_tree_reserve(consumer->queue->io, &consumer->ready))
        return nullptr;
    struct mpq_entry *entry = mpq_window_append(consumer, out, MPQ_ENTRY_READY);
    mpq_tree_set(&consumer->ready, entry, seq);
    /* An item that compaction copied must be ranked by the seq of its original. Reading that seq
     * from the frame can raise SIGBUS and abort this function. The entry was therefore added to the
     * tree above, under its own seq, so that a SIGBUS cannot leave it out of the tree. */
    if (entry->copied)
        mpq_tree_set(&consumer->ready, entry, mpq_ready_rank(consumer, entry));
    mpq_scan_publish(consumer);
    return entry;
}

mpq_status mpq_scan_ahead(struct mpq_consumer *consumer, struct mpq_error *error)
{
    MPQ_ASSERT_CONSUMER_LOCKED(consumer);
    struct mpq_scan_result out;
    const mpq_status status = mpq_scan_next(consumer, &out, error);
    return status == MPQ_OK && mpq_ready_entry(consumer, &out) == nullptr
               ? mpq_fail_memory(consumer, error)
               : status;
}
