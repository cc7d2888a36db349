/* bitrot.h - The fixture that bitrot corrupts, and its expected contents. */
#ifndef BITROT_H
#define BITROT_H

#include "shm/handle.h"
#include "../../support/core_calls.h"

#include "memory.h"

#define ITEMS 64
#define LAST_BATCH 4 /* items put after the last write of the cursor */

enum side { QUEUE, DEAD_LETTERS, SIDES }; /* the main queue and the dead-letter queue */

struct expected {
    uint64_t seq; /* sequence number, or 0 if the item was never put in this queue */
    uint64_t generation; /* generation of the item's segment */
    uint64_t ext; /* hash of the item's frame extension */
    bool acked;
};

struct store {
    struct memory world;
    bool keyed; /* Every item has a deduplication key within the window. */
    bool held; /* The store has detached segments and every kind of mark. */
    uint64_t offsets[ITEMS]; /* each item's offset in its segment */
    uint32_t lengths[ITEMS];
    uint32_t count;
    struct contents {
        struct expected items[ITEMS];
        uint64_t last_seq, gaps;
        struct mpq_stats before; /* statistics before the corruption */
    } sides[SIDES];
};

#define OTHER_BOOT 1u
#define REPAIRED 2u /* Run repair before opening. */
#define HOWS 4u /* combinations of the two flags above */
#define MOVES 4u /* Set max_attempts to 2, so that some items are dead-lettered. */
#define KEYED 8u /* Use the store with deduplication keys. */
#define HELD 16u /* Use the store with detached segments. */
#define HOUR_NS (3600000 * MPQ_MS)
#define WHOLE_BYTE 8u /* a bit number that stands for zeroing the byte */
#define KEY_WINDOW ITEMS

struct where { /* the injected corruption and its allowed effects */
    const char *file;
    uint64_t offset;
    unsigned bit;
    int file_fault; /* the fault applied to the file, or -1 if a single bit is flipped */
    unsigned how; /* bit mask of OTHER_BOOT, REPAIRED, MOVES, KEYED and HELD */
    bool hit[SIDES];
    bool last_batch_untraceable; /* Both its segment and the control file are gone. */
    bool refused; /* One of the queues failed to open. */
    bool redelivers[SIDES]; /* Acked items may be redelivered. */
    bool unknown[SIDES]; /* The record of acks is gone, so losses cannot be counted exactly. */
};

static const struct mpq_call no_wait = {0, nullptr, nullptr};
extern uint64_t run_seed;
extern struct where now;

/* Prints the violation and its replay command, then exits or jumps to the next case. */
void failed(const char *what, uint64_t a, uint64_t b);

/* bitrot_fixture.c */
bool body_matches(uint32_t item, const uint8_t *body, uint32_t length);
uint64_t hash_of_ext(const struct mpq_item *item);
struct mpq_queue *attach(struct store *store, enum side side, mpq_status *status,
                         struct mpq_error *error);
mpq_status put_all(struct mpq_queue *queue, const struct mpq_item_in *in, uint32_t count,
                   uint64_t *seq, struct mpq_error *error);
/* Puts items with consecutive keys. Sets *seq to the first item's new or original sequence
 * number. */
mpq_status put_keyed(struct mpq_queue *queue, struct mpq_item_in *in, uint32_t count,
                     uint32_t first_key, uint64_t *seq, struct mpq_error *error);
/* Builds the store from store->keyed, store->held and run_seed. */
void build_store(struct store *store);

/* bitrot_dedup.c: Repeats every key. Only keys lost to the corruption may be accepted, once each.
 */
void repeat_keyed_puts(struct store *store, struct mpq_queue *queue, struct mpq_consumer *consumer,
                       const bool *delivered);

/* bitrot_check.c: Opens the corrupt store and checks it against `now`. */
void check_store(struct store *store);

#endif
