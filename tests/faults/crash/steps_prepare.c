/* steps_prepare.c - Prepare the queue for each scenario before the child starts. */
#include <stdio.h>
#include <string.h>

#include "shm/control.h"
#include "log/segment.h"

#include "steps.h"
#include "tracer.h"

void before_few(struct run *run)
{
    survivor_put(run, 3, 0);
    survivor_put(run, 1, 0);
    survivor_put(run, 1, 0);
}

static uint64_t space_left(const struct run *run)
{
    const struct mpq_tail_snapshot tail = mpq_tail_read(run->home->control);
    const uint64_t offset = MPQ_POSITION_OFF(tail.position);
    return offset < MPQ_SEGMENT_FIRST || offset > 65536 ? 0 : 65536 - offset;
}

/* Fills the segment so that the next page-sized put rolls. The next segment is already prepared
 * under the `group` policy, but not under `none`. */
void before_roll(struct run *run)
{
    survivor_put(run, 1, 0);
    while (space_left(run) >= 4096)
        survivor_put(run, 1, space_left(run) > 9000 ? 4000 : 300);
}

void before_segments(struct run *run)
{
    for (int i = 0; i < 14; i++)
        survivor_put(run, 2, 4000);
}

/* Fills several segments and acks some items out of order, including two of three held items. */
void before_consumed(struct run *run)
{
    static const bool acks[6] = {true, false, true, true, false, true};
    struct mpq_error error;
    struct mpq_consumer *consumer;
    struct mpq_item items[6];
    uint32_t taken = 0;
    before_held(run);
    survivor_put(run, 8, 4000);
    const struct mpq_call call = soon();
    if (mpq_consumer_open(run->home, &call, &consumer, &error) != MPQ_OK ||
        mpq_reserve_many_try(consumer, items, 6, 0, &taken, &error) != MPQ_OK)
        failed("the survivor cannot consume: %s", error.message);
    for (uint32_t i = 0; i < taken; i++) {
        uint32_t id;
        memcpy(&id, items[i].body, 4);
        if (acks[i] && mpq_ack(consumer, items[i].seq, items[i].token, &error) != MPQ_OK)
            failed("the survivor's ack: %s", error.message);
        run->shared->ack[id] = acks[i] ? RETURNED : NOT;
        mpq_segment_release(items[i].segment);
    }
    if (mpq_consumer_close(consumer, &error) != MPQ_OK)
        failed("the survivor's consumer: %s", error.message);
    mpq_consumer_free(consumer);
}

/* Fills several segments and reclaims the first, so that its keys remain only in the keys file. */
void before_keys(struct run *run)
{
    struct mpq_error error;
    struct mpq_consumer *consumer;
    struct mpq_item items[20];
    uint32_t taken = 0, id;
    before_segments(run);
    const struct mpq_call call = soon();
    if (mpq_consumer_open(run->home, &call, &consumer, &error) != MPQ_OK ||
        mpq_reserve_many_try(consumer, items, 20, 0, &taken, &error) != MPQ_OK)
        failed("the survivor cannot consume: %s", error.message);
    for (uint32_t i = 0; i < taken; i++) {
        memcpy(&id, items[i].body, 4);
        run->shared->ack[id] = RETURNED;
        mpq_segment_release(items[i].segment);
        if (mpq_ack(consumer, items[i].seq, items[i].token, &error) != MPQ_OK)
            failed("the survivor's ack: %s", error.message);
    }
    if (mpq_checkpoint(consumer, &call, &error) != MPQ_OK ||
        mpq_consumer_close(consumer, &error) != MPQ_OK)
        failed("the survivor's consumer: %s", error.message);
    mpq_consumer_free(consumer);
}

/* Zeroes a run of items that is longer than the ack window, with intact items on both sides. */
void before_lost(struct run *run)
{
    struct mpq_error error;
    while (space_left(run) < 40000)
        survivor_put(run, 1, 4000);
    survivor_put(run, 2, 0);
    const uint64_t from = mpq_tail_position(run->home->control);
    const uint32_t first = run->next;
    for (int i = 0; i < 25; i++)
        survivor_put(run, 4, 0);
    const uint64_t to = mpq_tail_position(run->home->control);
    mpq_mutex_lock(&run->home->mutex);
    struct mpq_segment *segment = mpq_segment_map(run->home, MPQ_POSITION_GEN(from), &error);
    mpq_mutex_unlock(&run->home->mutex);
    if (segment == nullptr || MPQ_POSITION_GEN(to) != MPQ_POSITION_GEN(from))
        failed("the survivor cannot destroy items in one segment");
    memset(segment->base + MPQ_POSITION_OFF(from), 0, (to - from) << 5);
    memset(&run->shared->put[first], CORRUPTED, run->next - first);
    run->corrupted += run->next - first;
    survivor_put(run, 1, 0);
}

void before_new_place(struct run *run)
{
    char *slash = strrchr(run->path, '/');
    snprintf(slash, sizeof run->path - (size_t)(slash - run->path), "/new-%llu",
             (unsigned long long)++run->serial);
    run->last_seq = 0;
    run->corrupted = 0;
}

/* Leaves the header lock held by a process that has died. */
void before_dead_owner(struct run *run)
{
    before_few(run);
    pid_t child = tracer_start(child_open, op_lock, run);
    tracer_finish(child);
    tracer_kill(child);
    if (mpq_load(run->home->control->owner) == 0)
        failed("the header lock has no dead owner");
}
