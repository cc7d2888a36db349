/* delay_index.c - Count the delayed items, and find when the first undelayed item became ready.
 *
 * A delayed item becomes ready when its due time passes, and no process updates a counter at that
 * moment. The number of delayed items must therefore be computed on request. A live consumer counts
 * the delayed items that it has scanned, and stores that count in the control file. For the other
 * items, each handle reads the due times from the frames and keeps them in an index, so that it
 * reads each frame only once. The index is divided into blocks, and a block is searched for items
 * that have become ready only after its earliest due time has passed.
 *
 * I1. The due times in the index cannot become outdated. Only a consumer changes a due time, and
 *     only in frames that it has already read. The index omits the frames that the live consumer
 *     has read, and is discarded whenever a consumer opens, closes or dies.
 * I2. The search for a ready item resumes at the position `ready_from`. Every unresolved frame that
 *     the index covers below that position is delayed. */
#include "queue/delay_index.h"

#include <errno.h>

#include "base/array.h"
#include "base/error.h"
#include "shm/dead_process.h"
#include "shm/sigbus.h"
#include "log/frame.h"
#include "log/generations.h"
#include "log/mark.h"
#include "log/segment.h"
#include "ack/inflight.h"

#define BLOCK_FRAMES 256

struct delayed_frame {
    uint64_t position, due;
};

struct block {
    uint64_t next_due; /* No frame in this block is due before this time. */
    uint32_t count;
    struct delayed_frame frames[BLOCK_FRAMES]; /* in position order */
};

struct mpq_delay_index {
    /* The queue's epoch, the incarnation of the live consumer (or 0), and the number of consumers
     * opened so far, as they were when the index was started. The index becomes invalid if any of
     * them changes. */
    uint64_t epoch, holder, consumer_opens;
    /* The generations of the segment files, used to find the detached segments. They are listed
     * only if there are held items and no live consumer. */
    struct mpq_generations files;
    struct mpq_generations present; /* all segment files; valid only if pass->listed is true */
    uint64_t indexed; /* The frames below this log position have been examined for due times. */
    uint64_t ready_from;
    struct block **blocks; /* in position order; none is empty */
    uint32_t count, capacity;
    uint64_t delayed; /* the number of frames in all blocks */
    /* The wall-clock time at which trim() last removed the due frames from the index. */
    uint64_t checked_at;
    uint64_t next_due; /* No frame in the index is due before this time. */
};

struct pass {
    struct mpq_queue *queue;
    const struct mpq_consumer_snapshot *consumer;
    struct mpq_delay_index *index;
    uint64_t now, ready_since;
    uint64_t budget; /* how many more frames may be read */
    bool listed;
    bool incomplete; /* Some frames could not be read, so the index must not be kept. */
    int failed; /* The errno of a transient failure that kept some frames from being read, or 0. */
};

/* ---- reading frames */

static void note_failure(struct pass *pass, const struct mpq_error *error)
{
    pass->incomplete |= error->status != MPQ_CORRUPT;
    if (error->status == MPQ_MEMORY)
        pass->failed = ENOMEM;
    else if (mpq_error_is_inconclusive(error))
        pass->failed = error->os_errno;
}

static bool list_segments(struct pass *pass, struct mpq_generations *found)
{
    struct mpq_error error;
    if (mpq_generations_list(pass->queue, found, &error) == MPQ_OK)
        return true;
    note_failure(pass, &error);
    return false;
}

static bool is_unresolved(const struct pass *pass, const struct mpq_frame_info *frame)
{
    if (frame->header.seq < pass->consumer->window_start)
        return mpq_mark_is_held(frame->header.state, pass->consumer->committed_mark_number);
    return frame->code != MPQ_GAP && !mpq_is_acked(pass->queue, frame->header.seq);
}

/* Returns the first segment generation, starting at `generation`, that may have unresolved
 * items. */
static uint64_t next_generation(const struct pass *pass, uint64_t generation)
{
    const uint64_t oldest = mpq_load(pass->queue->control->oldest_generation);
    const struct mpq_generations *files = &pass->index->files;
    for (uint32_t i = 0; generation < oldest && i < files->count && files->list[i] < oldest; i++)
        if (files->list[i] >= generation && !mpq_ring_is_kept(pass->queue, files->list[i]))
            return files->list[i];
    return mpq_max64(generation, oldest);
}

/* Returns the position of the first segment file after `generation`, or UINT64_MAX if there is
 * none. Lists the directory instead of trying each generation, because a corrupt control file can
 * imply an enormous number of missing segments. */
static uint64_t skip_missing(struct pass *pass, uint64_t generation)
{
    struct mpq_generations *present = &pass->index->present;
    if (!pass->listed) {
        pass->queue->io->free(pass->queue->io, present->list);
        *present = (struct mpq_generations){};
        (void)list_segments(pass, present);
        pass->listed = true;
    }
    for (uint32_t i = 0; i < present->count; i++)
        if (present->list[i] > generation)
            return MPQ_POSITION(present->list[i], 0);
    return UINT64_MAX;
}

/* Calls `visit` for each unresolved frame from `position` up to the position `end`, until `visit`
 * returns false or pass->budget is used up. Returns the position at which the scan stopped. */
static uint64_t visit_frames(struct pass *pass, uint64_t position, uint64_t end,
                             bool (*visit)(struct pass *pass, const struct mpq_frame_iter *iter))
{
    /* The limit on segments keeps a corrupt position from making this loop run almost forever. */
    for (uint32_t segments = 0; position < end && segments < MPQ_RING; segments++) {
        const uint64_t generation = next_generation(pass, MPQ_POSITION_GEN(position));
        position = mpq_max64(position, MPQ_POSITION(generation, 0));
        struct mpq_error error;
        struct mpq_frame_iter iter = {
            .segment = position < end ? mpq_segment_map(pass->queue, generation, &error) : nullptr,
            .next = MPQ_POSITION_OFF(position),
            .limit = generation == MPQ_POSITION_GEN(end) ? MPQ_POSITION_OFF(end) : UINT64_MAX};
        for (; iter.segment != nullptr && mpq_frame_next(pass->queue, &iter); pass->budget--)
            if (pass->budget == 0 || (is_unresolved(pass, &iter.frame) && !visit(pass, &iter)))
                return MPQ_POSITION(generation, iter.offset);
        const bool missing = iter.segment == nullptr && position < end;
        if (missing)
            note_failure(pass, &error);
        position =
            mpq_min64(missing ? skip_missing(pass, generation) : MPQ_POSITION(generation + 1, 0),
                      end);
    }
    return position;
}

/* Returns true if the frame belongs to an unfinished put with a delay. Its due time may not have
 * been written yet. */
static bool is_being_delayed(const struct mpq_frame_info *frame)
{
    return frame->code == MPQ_CLAIMED && (frame->header.flags & MPQ_FLAG_DELAYED) != 0;
}

/* Returns the last block if it has room for another frame, and otherwise appends and returns a new
 * block. Returns NULL if memory runs out. */
static struct block *block_with_space(mpq_io *io, struct mpq_delay_index *index)
{
    if (index->count != 0 && index->blocks[index->count - 1]->count < BLOCK_FRAMES)
        return index->blocks[index->count - 1];
    struct block **blocks = mpq_array_reserve(io, index->blocks, sizeof(struct block *),
                                              index->count, &index->capacity);
    if (blocks == nullptr)
        return nullptr;
    index->blocks = blocks;
    struct block *block = io->alloc(io, sizeof *block);
    if (block != nullptr) {
        block->next_due = UINT64_MAX;
        blocks[index->count++] = block;
    }
    return block;
}

static bool add_if_delayed(struct pass *pass, const struct mpq_frame_iter *iter)
{
    struct mpq_delay_index *index = pass->index;
    if (is_being_delayed(&iter->frame))
        return mpq_member_is_dead(pass->queue, MPQ_STATE_INC(iter->frame.header.state));
    const uint64_t due = mpq_frame_due(iter->segment, iter->offset, &iter->frame.header);
    if (due <= pass->now)
        return true;
    struct block *block = block_with_space(pass->queue->io, index);
    if (block == nullptr) {
        pass->failed = ENOMEM;
        return false;
    }
    index->delayed++;
    block->next_due = mpq_min64(block->next_due, due);
    block->frames[block->count++] =
        (struct delayed_frame){MPQ_POSITION(iter->segment->generation, iter->offset), due};
    index->next_due = mpq_min64(index->next_due, due);
    return true;
}

static bool skip_if_delayed(struct pass *pass, const struct mpq_frame_iter *iter)
{
    if (is_being_delayed(&iter->frame))
        return false;
    const uint64_t due = mpq_frame_due(iter->segment, iter->offset, &iter->frame.header);
    if (due > pass->now)
        return true;
    pass->ready_since = due != 0 ? due : iter->frame.header.enqueued_at;
    return false;
}

/* ---- maintaining the index */

static void clear(mpq_io *io, struct mpq_delay_index *index)
{
    io->free(io, index->files.list);
    io->free(io, index->present.list);
    for (uint32_t i = 0; i < index->count; i++)
        io->free(io, index->blocks[i]);
    io->free(io, index->blocks);
    *index = (struct mpq_delay_index){.next_due = UINT64_MAX};
}

/* Discards the index unless it is still valid. `holder` is the incarnation of the live consumer, or
 * 0. Returns false if the segments cannot be listed. */
static bool validate(struct pass *pass, uint64_t holder)
{
    const struct mpq_control *control = pass->queue->control;
    struct mpq_delay_index *index = pass->index;
    const uint64_t opens = mpq_load(control->consumer_opens);
    if (index->epoch == control->epoch && index->holder == holder &&
        index->consumer_opens == opens && index->checked_at <= pass->now)
        return true;
    clear(pass->queue->io, index);
    if (holder == 0 && pass->consumer->held_items != 0 && !list_segments(pass, &index->files))
        return false;
    index->epoch = control->epoch;
    index->holder = holder;
    index->consumer_opens = opens;
    return true;
}

static void trim_block(struct mpq_delay_index *index, struct block *block, uint64_t from,
                       uint64_t now)
{
    uint32_t kept = 0;
    block->next_due = UINT64_MAX;
    for (uint32_t i = 0; i < block->count; i++) {
        const struct delayed_frame frame = block->frames[i];
        if (frame.position < from)
            continue;
        if (frame.due <= now) {
            index->ready_from = mpq_min64(index->ready_from, frame.position);
            continue;
        }
        block->next_due = mpq_min64(block->next_due, frame.due);
        block->frames[kept++] = frame;
    }
    index->delayed -= block->count - kept;
    block->count = kept;
}

/* Removes from the index the frames below position `from` and the frames that are due. */
static void trim(mpq_io *io, struct mpq_delay_index *index, uint64_t from, uint64_t now)
{
    index->checked_at = now;
    if (index->count == 0 ||
        (now < index->next_due && index->blocks[0]->frames[0].position >= from))
        return;
    uint32_t kept = 0;
    index->next_due = UINT64_MAX;
    for (uint32_t i = 0; i < index->count; i++) {
        struct block *block = index->blocks[i];
        if (block->next_due <= now || block->frames[0].position < from)
            trim_block(index, block, from, now);
        index->next_due = mpq_min64(index->next_due, block->next_due);
        if (block->count != 0)
            index->blocks[kept++] = block;
        else
            io->free(io, block);
    }
    index->count = kept;
}

/* Finds the first item below `read_position` that is ready or in flight, and sets pass->ready_since
 * to the time at which it became ready. */
static void check_scanned(struct pass *pass, uint64_t read_position)
{
    const uint64_t position = mpq_load(pass->queue->control->active_held_position);
    /* A position of 0 means that no held item is ready or in flight. In that case, search from the
     * window start. The search is short, because the window start moves past delayed items. */
    if (position == 0) {
        (void)visit_frames(pass, pass->consumer->window_position, read_position, skip_if_delayed);
        return;
    }
    struct mpq_frame_iter iter = {
        .segment = mpq_segment_map(pass->queue, MPQ_POSITION_GEN(position), nullptr),
        .next = MPQ_POSITION_OFF(position),
        .limit = MPQ_POSITION_OFF(position) + MPQ_FRAME_HEADER};
    if (iter.segment != nullptr && mpq_frame_next(pass->queue, &iter) &&
        skip_if_delayed(pass, &iter))
        /* The due time stored in the item's frame header is in the future, but the consumer reports
         * that the item is ready or in flight. The stored time is rounded up, so the exact due time
         * must have passed only a moment ago. */
        pass->ready_since = pass->now;
}

static uint64_t summarize(struct pass *pass, uint64_t holder)
{
    const struct mpq_control *control = pass->queue->control;
    struct mpq_delay_index *index = pass->index;
    uint64_t from = pass->consumer->held_items != 0 ? 0 : pass->consumer->window_position;
    if (holder != 0)
        from = mpq_max64(pass->consumer->window_position, mpq_load(control->read_position));
    /* Read the tail before delayed_end. A delayed put raises delayed_end before it advances the
     * tail, so this order ensures that delayed_end covers every delayed put below `tail`. */
    const uint64_t tail = mpq_tail_position(control);
    const uint64_t end = mpq_min64(tail, atomic_load(&control->delayed_end));
    trim(pass->queue->io, index, from, pass->now);
    const uint64_t start = mpq_max64(index->indexed, from);
    const uint64_t stopped = visit_frames(pass, start, end, add_if_delayed);
    index->indexed = stopped >= end ? mpq_max64(stopped, tail) : stopped;
    const int failed = pass->failed;
    if (holder != 0)
        check_scanned(pass, from);
    if (pass->ready_since == 0)
        index->ready_from =
            visit_frames(pass, mpq_max64(index->ready_from, from), index->indexed, skip_if_delayed);
    /* Ignore any failure during the search for the oldest ready item, because the count of delayed
     * items is valid regardless. */
    pass->failed = failed;
    return index->delayed + (holder != 0 ? mpq_load(control->delayed_items) : 0);
}

struct mpq_delay_summary mpq_delays_summarize(struct mpq_queue *queue,
                                              const struct mpq_consumer_snapshot *consumer,
                                              uint64_t holder, uint64_t max_frames)
{
    mpq_io *io = queue->io;
    struct mpq_delay_summary summary = {};
    mpq_guarded_lock(queue);
    if (queue->delay_index == nullptr)
        queue->delay_index = io->alloc(io, sizeof *queue->delay_index);
    struct pass pass = {.queue = queue,
                        .consumer = consumer,
                        .index = queue->delay_index,
                        .now = io->wall_ns(io),
                        .budget = max_frames,
                        .failed = queue->delay_index == nullptr ? ENOMEM : 0};
    if (pass.index != nullptr && validate(&pass, holder)) {
        summary.delayed = summarize(&pass, holder);
        summary.ready_since = pass.ready_since;
        if (pass.incomplete)
            clear(io, pass.index);
    }
    summary.unknown = pass.budget == 0 ? EAGAIN : pass.failed;
    mpq_guarded_unlock(queue);
    return summary;
}

void mpq_delay_index_free(struct mpq_queue *queue)
{
    if (queue->delay_index != nullptr)
        clear(queue->io, queue->delay_index);
    queue->io->free(queue->io, queue->delay_index);
}
