/* actor.h - Actors are the traced processes that run queue operations. The referee schedules
 * them. */
#ifndef ACTOR_H
#define ACTOR_H

#include "shm/handle.h"
#include "../../support/core_calls.h"

#define ACTORS 3
#define IDS 4096
#define MAX_IN_FLIGHT 64

enum { NOT, ATTEMPTED, RETURNED };

struct writing { /* An msync of a segment. The actor stops at its start and its end. */
    uint32_t phase; /* 0 = idle, 1 = started, 2 = finished */
    uint64_t generation, from, to;
};

struct shared {
    _Atomic uint64_t clock_ns; /* simulated clock, advanced by every read and sleep */
    uint8_t put[IDS], ack[IDS], out[IDS]; /* out: number of deliveries */
    /* first item ID and size of the batch that contains each item */
    uint32_t first[IDS], count[IDS];
    _Atomic uint32_t next; /* next item id */
    uint32_t roles; /* number of attempts to open a consumer */
    struct actor_now {
        uint32_t ended; /* The program has finished. */
        uint32_t incarnations;
        struct writing writing;
        char failure[600];
    } actor[ACTORS];
};

/* A program is a string of operations. Those before '|' run before tracing starts.
 *   o open    p put    b put a batch of 5    l put 4000 bytes    f flush    x close
 *   c open the consumer    r reserve up to 4 items    a ack all in-flight items out of order
 *   y sync the cursor      k checkpoint
 *   h exempt the items now in flight from 'a', so that they become held    u undo 'h'
 */
struct actor {
    struct shared *shared;
    unsigned index;
    const char *program;
    const char *path;
    uint32_t durability;
    struct mpq_queue *queue;
    struct mpq_consumer *consumer;
    struct mpq_item items[MAX_IN_FLIGHT];
    uint32_t taken, slow; /* The first `slow` of the items stay in flight. */
};

void actor_setup(void *actor);
void actor_op(void *actor);

/* Returns an I/O table in which a sleep advances the clock and, for an actor, ends its turn. */
const struct mpq_io *actor_io(struct shared *shared, struct actor *actor);
mpq_status actor_attach(const struct actor *actor, struct mpq_queue **queue,
                        struct mpq_error *error);
static const struct mpq_call forever = {UINT64_MAX, nullptr, nullptr};
uint32_t item_length(uint32_t id);
/* Returns the item's id, or IDS if its body was altered. */
uint32_t item_id(const struct mpq_item *item);
mpq_status actor_put(struct shared *shared, struct mpq_queue *queue, uint32_t count,
                     uint32_t length, struct mpq_error *error);
/* Returns the number of simulated sleeps in this process. */
uint32_t actor_sleeps(void);

#endif
