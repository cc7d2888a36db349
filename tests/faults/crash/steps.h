/* steps.h - Scenarios for steps.c, and the state shared by the survivor and its children. */
#ifndef STEPS_H
#define STEPS_H

#include "shm/handle.h"
#include "../../support/core_calls.h"

#define IDS 65536
#define WATCHDOG_NS 5000000000ULL /* generous, because a busy machine can stall */
#define WAIT_NS 1000000000ULL /* limit for the survivor, excluding waits for a CPU */

enum { NOT, ATTEMPTED, RETURNED, CORRUPTED };

struct shared { /* mapped by the parent and its children */
    uint8_t put[IDS], ack[IDS], dead[IDS], moved[IDS];
    uint8_t attempts[IDS]; /* of the last delivery that a child began to ack, modulo 256 */
    uint64_t ahead_ns; /* wall clock offset that makes delayed items due for the survivor */
    /* first item ID and size of the batch that contains each item */
    uint32_t first[IDS], count[IDS];
    char failure[600];
};

struct run;
struct scenario {
    const char *name;
    uint32_t durability;
    bool survivor_closes; /* The survivor closes its handle while the child runs. */
    bool new_boot;
    bool stops; /* The child is stopped and resumed instead of killed. */
    void (*before)(struct run *run); /* prepares the queue in the process that is not killed */
    void (*setup)(void *run); /* runs in the child before tracing starts */
    void (*op)(void *run); /* the traced operation */
};

struct run {
    const struct scenario *scenario;
    struct shared *shared;
    char path[200];
    uint32_t base, next; /* Item IDs below `base` are resolved, and `next` is the next unused ID. */
    uint32_t mine; /* first of the ids that a child may use */
    uint64_t serial;
    /* deliberately corrupted items, each of which must be counted as lost once */
    uint64_t corrupted;
    /* Survivor state */
    struct mpq_queue *home;
    uint64_t last_seq;
    /* Child state */
    struct mpq_queue *queue;
    struct mpq_consumer *consumer;
    struct mpq_item items[64];
    uint32_t taken;
    bool puts_delayed;
    /* Statistics */
    uint64_t dead_letters, kills, same, missed, takeovers, gaps, half, longest_ns;
    uint64_t instructions;
    uint64_t at; /* the instruction at which the current child is killed */
};

/* Returns whether the scenario uses deduplication keys, which is so if its name contains "key". */
bool is_keyed(const struct scenario *scenario);
/* Sets up an I/O table without threads, which would interfere with stepping and forking. */
void steps_begin(void);
static const struct mpq_call forever = {UINT64_MAX, nullptr, nullptr};
/* Returns a deadline WATCHDOG_NS from now. */
struct mpq_call soon(void);
uint32_t length_of(uint32_t id);
/* Returns the body of an item. The buffer is valid until the next call. */
const uint8_t *bodies_of(uint32_t id);
bool body_matches(const struct mpq_item *item, uint32_t id);
mpq_status attach(const struct run *run, struct mpq_queue **queue, struct mpq_error *error);
/* Puts `count` items of `length` bytes (0 = derived from the id) and records them in
 * run->shared. */
mpq_status put(const struct run *run, struct mpq_queue *queue, uint32_t first, uint32_t count,
               uint32_t length, struct mpq_error *error);

/* Reports a violation in the survivor and exits. */
[[noreturn, gnu::format(printf, 1, 2)]] void failed(const char *format, ...);
void survivor_put(struct run *run, uint32_t count, uint32_t length);
/* steps_prepare.c */
void before_few(struct run *run);
void before_roll(struct run *run);
void before_segments(struct run *run);
void before_consumed(struct run *run);
void before_keys(struct run *run);
void before_lost(struct run *run);
void before_new_place(struct run *run);
void before_dead_owner(struct run *run);
/* steps_dead_letters.c: Drains the dead-letter queue. After an interrupted move, an item may appear
 * there twice, or in both queues. */
void drain_dead(struct run *run, uint8_t *seen);
void before_dead(struct run *run);
void before_no_dead(struct run *run);
void before_dead_letters(struct run *run);
void take_dead_letters(void *run);
void op_redrive(void *run);

/* steps_held.c */
void delay_begin(struct mpq_io *table, const struct shared *shared);
void delay_entry(struct mpq_item_in *in, uint8_t ext[16]);
void before_full_window(struct run *run);
void before_pinned(struct run *run);
void before_held(struct run *run);
void before_sparse(struct run *run);
void before_one_sparse(struct run *run);
void before_delayed(struct run *run);
void fill_window(void *run);
void take_held(void *run);
void take_until_lost(void *run);
void op_hold(void *run);
void take_held_on_full_disk(void *run);
void fill_disk(void *run);
void op_trim(void *run);
void op_compact(void *run);

/* Exits the child and leaves the error for the survivor to print. */
void report_failure(struct run *run, mpq_status status, const struct mpq_error *error);

/* The children's operations; each takes its struct run. */
void child_open(void *run);
void child_inherit(void *run);
void op_put(void *run);
void op_lock(void *run);
void op_put_page(void *run);
void op_put_large(void *run);
void op_batch(void *run);
void child_consume(void *run);
void op_reserve(void *run);
void op_lose(void *run);
void take_all(void *run);
uint32_t id_of(const struct mpq_item *item);
void ack_one(struct run *run, const struct mpq_item *item);
void op_ack(void *run);
void op_ack_many(void *run);
void ack_all(void *run);
void op_sync(void *run);
void op_checkpoint(void *run);
void op_role(void *run);
void op_close(void *run);
void reserve_remaining(void *run);
void op_dead_letter(void *run);
void op_attempts(void *run);
void op_last_nack(void *run);
void op_lease(void *run);
void op_put_delayed(void *run);
void op_retry(void *run);

#endif
