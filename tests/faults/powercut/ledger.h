/* ledger.h - Record the journal position before and after each queue operation.
 *
 * By I1 in store.h, an operation may be visible only in cuts after its starting position. It must
 * be visible in every cut at or after the position where it became durable.
 */
#ifndef LEDGER_H
#define LEDGER_H

#include <stdatomic.h>

#include "include/mpq.h"
#include "../../support/core_calls.h"

#include "store.h"

#define PRODUCERS 4
#define ITEMS_EACH 512
#define ITEMS (PRODUCERS * ITEMS_EACH)
#define BATCH_MAX 8

/* A recording uses a random subset of these. powercut.py names the bits in the same order. */
enum feature {
    SMALL_SEGMENTS = 1 << 0,
    CAPACITY = 1 << 1,
    BACKOFF = 1 << 2,
    LEASES = 1 << 3,
    MAX_ATTEMPTS = 1 << 4,
    DEDUPLICATION = 1 << 5,
    OPTION_CHANGES = 1 << 6,
    BATCHES = 1 << 7,
    DELAYS = 1 << 8,
    RETRIES = 1 << 9,
    DEAD_LETTERS = 1 << 10,
    FULL_DISK = 1 << 11,
    REBOOTS = 1 << 12,
    NO_CONSUMER = 1 << 13,
    SLOW_ITEMS = 1 << 14, /* Some items stay in flight while the ack window passes them. */
    LONG_DELAYS = 1 << 15, /* Some items are delayed beyond the recording, and get compacted. */
    /* These copy an item under a new seq, so a crash can leave both the original and the copy. Any
     * delay can lead to compaction. */
    COPYING = BACKOFF | MAX_ATTEMPTS | DELAYS | RETRIES | DEAD_LETTERS | LONG_DELAYS,
};

#define LONG_DELAY_NS 3600000000000ull

#define BALLAST "%s.ballast" /* the file that fills the disk, next to the queue */

struct item {
    _Atomic uint32_t attempted; /* position before the put; NEVER if not attempted or rejected */
    _Atomic uint32_t returned; /* journal position after the put returned */
    _Atomic uint32_t durable; /* first position at which the item is known to be durable */
    _Atomic uint32_t ack_attempted, ack_durable;
    _Atomic uint64_t ack_seq; /* the seq to which ack_durable refers */
    _Atomic uint64_t seq; /* sequence number, or 0 if the put has not returned */
    _Atomic bool dead_lettered; /* set before an explicit move, which releases the key */
    _Atomic bool postponed; /* set before a release with a delay, which can change the order */
    uint32_t first, count; /* first item and size of the batch that contains this item */
};

struct ledger {
    uint64_t seed;
    uint32_t durability, features;
    struct mpq_options options;
    uint32_t mounted; /* first position that can be cut */
    uint32_t ended; /* last position that can be cut */
    _Atomic uint32_t created; /* journal position when the queue's first open returned */
    _Atomic uint32_t finished; /* producers that are done */
    _Atomic uint32_t refused, no_space, redriven, expired, reboots;
    _Atomic uint32_t retried, compacted;
    _Atomic uint32_t held_acks; /* acks of items in detached segments */
    struct item items[ITEMS];
};

enum promise { NONE, ATTEMPTED, DURABLE };

/* The expected state of the queue after one cut. */
struct state {
    uint8_t put[ITEMS], ack[ITEMS];
    uint64_t ack_seq[ITEMS]; /* the seq whose ack is durable */
    bool exists; /* whether the queue must exist after the power cut */
    bool untouched; /* No recovery has run yet, so the loss bound of `interval` applies. */
    bool returned[ITEMS];
    uint64_t seq_max; /* highest sequence number that a put returned */
};

/* A checking session logs these actions, which determine the expected state if it is cut too. */
enum action { OPENED, DELIVERED, ACK_ATTEMPTED, ACK_DURABLE, PUT_ATTEMPTED, PUT_DURABLE };

struct event {
    uint32_t position, action, id;
    uint64_t seq;
};

#define EVENTS_MAX (ITEMS * 4 + 64)

struct session {
    _Atomic uint32_t count;
    struct event events[EVENTS_MAX];
};

void ledger_start(struct ledger *ledger, uint64_t seed, uint32_t durability, uint32_t features);
void ledger_state(const struct ledger *ledger, uint32_t at, struct state *state);
/* Advances `state` from the start of the session to a cut at position `at` within it. */
void session_state(const struct session *session, const struct ledger *ledger, uint32_t at,
                   struct state *state);
void session_note(struct session *session, uint32_t position, enum action action, uint32_t id,
                  uint64_t seq);

/* Each body starts with its item id. The rest is derived from the seed and the id. */
uint32_t payload_length(uint64_t seed, uint32_t id);
void payload_fill(uint64_t seed, uint32_t id, uint8_t *body);
bool payload_matches(uint64_t seed, const uint8_t *body, uint32_t length, uint32_t *id);
/* Appends an extension entry to an item. `ext` is its zeroed extension buffer. */
void payload_extend(struct mpq_item_in *item, uint8_t *ext, uint16_t type, const void *value,
                    uint16_t length);

#endif
