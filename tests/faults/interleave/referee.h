/* referee.h - The referee schedules the actors, tracks durable data and checks the final state. */
#ifndef REFEREE_H
#define REFEREE_H

#include "actor.h"

struct traced {
    struct actor actor;
    pid_t pid; /* 0: not running */
    bool captured;
    uint8_t *copy; /* snapshot of the segment that the actor is syncing */
    uint64_t copied; /* serial number of that snapshot */
};

struct tally {
    uint64_t runs, turns, steps, kills, takeovers, gaps, flushes, unfinished;
};

struct referee {
    struct shared *shared;
    struct traced traced[ACTORS];
    struct mpq_queue *home;
    char base[160], path[200];
    uint32_t durability;
    uint32_t checked; /* Lower ids belong to the initial state. */
    uint64_t serial;
    struct tally counters;
};

/* Reports a violation and exits. Defined in interleave.c. */
[[noreturn, gnu::format(printf, 1, 2)]] void failed(const char *format, ...);

void referee_begin(struct referee *referee, uint32_t durability);
void referee_open(struct referee *referee);
void referee_close(struct referee *referee);
void referee_put(struct referee *referee, uint32_t count, uint32_t length);
/* Treats the current files as durable and starts checking the durability of new items. */
void referee_watch(struct referee *referee);
void referee_start(struct referee *referee, unsigned index, const char *program);
void referee_kill(struct referee *referee, unsigned index);
/* These run one turn of an actor. They reap it and return false if its program has finished. */
bool referee_steps(struct referee *referee, unsigned index, uint64_t steps);
bool referee_call(struct referee *referee, unsigned index);
/* Runs an actor until it sleeps or exits. */
bool referee_run(struct referee *referee, unsigned index);
/* Runs all actors in turn until they finish. */
void referee_finish(struct referee *referee);
/* Kills any remaining actors, drains the queue, checks the counters and deletes the queue. */
void referee_verify(struct referee *referee);

#endif
