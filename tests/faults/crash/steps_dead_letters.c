/* steps_dead_letters.c - Dead-letter and redrive scenarios, and the survivor's check of dead
 * letters. */
#include <stdio.h>
#include <string.h>

#include "copied.h"
#include "steps.h"

void drain_dead(struct run *run, uint8_t *seen)
{
    struct mpq_error error;
    struct mpq_queue *queue;
    struct mpq_consumer *consumer;
    struct mpq_item item;
    char name[256];
    snprintf(name, sizeof name, "%s/dead", run->path);
    struct mpq_open_args args = {.path = name, .io = run->home->io};
    mpq_status status = mpq_open(&args, &forever, &queue, &error);
    if (status == MPQ_NOT_A_QUEUE)
        return;
    if (status != MPQ_OK || mpq_consumer_open(queue, &forever, &consumer, &error) != MPQ_OK)
        failed("dead-letter queue: %s", error.message);
    mpq_semaphore_open(queue, nullptr);
    for (;;) {
        status = mpq_reserve_try(consumer, &item, &error);
        if (status == MPQ_AGAIN)
            status = mpq_reserve_wait(consumer, &forever, &error);
        else if (status == MPQ_OK) {
            uint32_t id = IDS;
            if (item.length >= 4)
                memcpy(&id, item.body, 4);
            if (id < run->base || id >= run->next || run->shared->put[id] == NOT)
                failed("found a dead letter for an item that was never put: id %u", id);
            if (!body_matches(&item, id) || item.ext_length == 0)
                failed("an altered dead letter: id %u", id);
            seen[id] = 1;
            run->dead_letters++;
            mpq_segment_release(item.segment);
            status = mpq_ack(consumer, item.seq, item.token, &error);
        }
        if (status == MPQ_EMPTY)
            break;
        if (status != MPQ_OK)
            failed("dead-letter queue: %s", error.message);
    }
    if (mpq_consumer_close(consumer, &error) != MPQ_OK || mpq_close(queue, &forever, &error) != 0)
        failed("dead-letter queue: %s", error.message);
    mpq_consumer_free(consumer);
    mpq_free(queue);
}

/* Removes the dead-letter queue, so that the child has to create it. */
void before_no_dead(struct run *run)
{
    char name[256];
    before_few(run);
    snprintf(name, sizeof name, "%s/dead", run->path);
    copied_remove(name);
}

static void dead_letter(struct run *run, uint32_t count)
{
    struct mpq_error error;
    struct mpq_consumer *consumer;
    struct mpq_item item;
    if (mpq_consumer_open(run->home, &forever, &consumer, &error) != MPQ_OK)
        failed("the survivor cannot consume: %s", error.message);
    for (uint32_t i = 0; i < count; i++) {
        if (mpq_reserve_try(consumer, &item, &error) != MPQ_OK)
            failed("the survivor cannot consume: %s", error.message);
        run->shared->dead[id_of(&item)] = RETURNED;
        mpq_segment_release(item.segment);
        if (mpq_dead_letter(consumer, item.seq, item.token, "before", 6, &error) != MPQ_OK)
            failed("the survivor cannot make a dead letter: %s", error.message);
    }
    if (mpq_consumer_close(consumer, &error) != MPQ_OK)
        failed("the survivor cannot make a dead letter: %s", error.message);
    mpq_consumer_free(consumer);
}

/* Ensures that the dead-letter queue already exists. */
void before_dead(struct run *run)
{
    before_few(run);
    dead_letter(run, 1);
}

void before_dead_letters(struct run *run)
{
    before_few(run);
    dead_letter(run, 4);
}

/* Opens a consumer on the dead-letter queue and reserves all of its items. */
void take_dead_letters(void *argument)
{
    struct run *run = argument;
    struct mpq_error error;
    struct mpq_queue *dead;
    char name[256];
    child_open(run);
    snprintf(name, sizeof name, "%s/dead", run->path);
    struct mpq_open_args args = {.path = name, .io = run->queue->io};
    mpq_status status = mpq_open(&args, &forever, &dead, &error);
    if (status == MPQ_OK)
        status = mpq_consumer_open(dead, &forever, &run->consumer, &error);
    if (status != MPQ_OK)
        report_failure(run, status, &error);
    mpq_semaphore_open(dead, nullptr);
    while ((status = mpq_reserve_many_try(run->consumer, run->items, 64, 0, &run->taken, &error)) ==
           MPQ_AGAIN)
        if ((status = mpq_reserve_wait(run->consumer, &forever, &error)) != MPQ_OK)
            report_failure(run, status, &error);
    if (status != MPQ_OK && status != MPQ_EMPTY)
        report_failure(run, status, &error);
}

static void redrive(struct run *run, uint32_t count)
{
    struct mpq_error error;
    uint64_t seqs[64], tokens[64];
    uint32_t moved;
    for (uint32_t i = 0; i < count; i++) {
        seqs[i] = run->items[i].seq;
        tokens[i] = run->items[i].token;
    }
    if (count == 0)
        return;
    mpq_status status =
        mpq_redrive(run->consumer, seqs, tokens, count, run->queue, &forever, &moved, &error);
    if (status != MPQ_OK || moved != count)
        report_failure(run, status, &error);
}

/* Redrives half of the dead letters and leaves the rest in flight. */
void op_redrive(void *argument)
{
    struct run *run = argument;
    struct shared *shared = run->shared;
    const uint32_t back = run->taken / 2;
    uint8_t before[64];
    for (uint32_t i = 0; i < back; i++) {
        const uint32_t id = id_of(&run->items[i]);
        before[i] = shared->moved[id];
        shared->dead[id] = shared->moved[id] = ATTEMPTED;
    }
    redrive(run, back);
    for (uint32_t i = 0; i < back; i++) {
        const uint32_t id = id_of(&run->items[i]);
        shared->dead[id] = NOT;
        /* A duplicate left by an earlier kill is still allowed. */
        shared->moved[id] = before[i] == ATTEMPTED ? ATTEMPTED : RETURNED;
    }
}
