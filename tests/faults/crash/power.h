/* power.h - The state of one power run. Its oracle records which operations were attempted and
 * which are guaranteed to be durable. */
#ifndef POWER_H
#define POWER_H

#include "shm/handle.h"
#include "../../support/core_calls.h"

#include "shadow.h"

#define ITEMS_MAX 4096

enum promise {
    NOTHING,
    ATTEMPTED,
    DURABLE,
    RESOLVED, /* Both the dead letter and the ack of its original are durable. */
    IN_FRAME /* The delay is part of the item, so no change to its mark can undo it. */
};

struct oracle {
    uint32_t items;
    uint8_t put[ITEMS_MAX];
    uint8_t ack[ITEMS_MAX];
    uint8_t dead[ITEMS_MAX]; /* progress of an explicit mpq_dead_letter() */
    bool dropped[ITEMS_MAX]; /* Its dead letter may have been acked. */
    uint32_t deliveries[ITEMS_MAX]; /* number of deliveries */
    uint32_t attempts[ITEMS_MAX]; /* an upper bound on the attempts that the queue has counted */
    /* A kill may have interrupted its third or a later attempt, so the queue may delay the item. */
    bool separable[ITEMS_MAX];
    uint32_t moves[ITEMS_MAX]; /* number of copies to the tail */
    /* A kill interrupted a move, so the item may exist twice, and an ack resolves only one copy. */
    bool duplicated[ITEMS_MAX];
    uint64_t acked_seq[ITEMS_MAX]; /* the copy that `ack` refers to */
    uint64_t due[ITEMS_MAX]; /* the end of the item's delay on shadow.clock_ns, or 0 */
    uint8_t delay[ITEMS_MAX]; /* whether that delay is durable */
    uint32_t batch_first[ITEMS_MAX], batch_count[ITEMS_MAX];
    uint64_t seq[ITEMS_MAX]; /* each item's sequence number, or 0 if its put has not returned */
    /* position of each item's frame, or 0 if its put has not returned */
    uint64_t position[ITEMS_MAX];
    uint64_t max_seq;
};

#define SLOW_MAX 32
#define TICK_NS (3600000 * MPQ_MS) /* The workload advances the clock in steps of this size. */

struct delivery {
    uint64_t seq, token;
    uint32_t id;
};

struct run {
    struct shadow *world;
    struct oracle oracle;
    struct mpq_queue *producers[2];
    struct mpq_queue *home; /* the consumer's handle */
    struct mpq_consumer *consumer;
    uint32_t durability;
    struct mpq_options options;
    uint64_t seed;
    int last_item[2]; /* put by each open producer, or -1 */
    int flip_item; /* the last item that recovery must know to be flushed, or -1 */
    bool flipped; /* flip_item is corrupt in the current crash state */
    bool intact[ITEMS_MAX]; /* unsynced items of batches that reached the current crash state */
    bool has_dead_letters;
    bool has_moves;
    bool has_slow_items, has_delays, has_kills;
    bool in_flight[ITEMS_MAX];
    struct delivery slow[SLOW_MAX]; /* in flight until a later operation */
    uint32_t slow_count;
    int moving; /* the item that is being requeued or dead-lettered, or -1 */
    bool acked_marked; /* The current operation has acked a redelivered item. */
    bool waiting; /* The current call may be dead-lettering items. */
    bool compacting; /* The current call may be moving delayed items. */
    uint64_t kills, compactions;
    /* A separate generator keeps this feature from changing a seed's other random choices. */
    uint64_t dead_letters_random;
};

static const struct mpq_call no_timeout = {UINT64_MAX, nullptr, nullptr};

[[noreturn]] void fail(const struct run *run, int state, const char *what, uint64_t a, uint64_t b);
uint32_t id_of(const struct mpq_item *item);
uint32_t length_of(uint64_t seed, uint32_t item);
int body_matches(uint64_t seed, uint32_t item, const uint8_t *body, uint32_t length);
/* Opens a handle, or returns NULL. */
struct mpq_queue *attach(struct shadow *world, const struct mpq_options *options, int create,
                         mpq_status *status, struct mpq_error *error);
/* Records that the completed puts of the first `items` items are durable. */
void all_durable(struct oracle *oracle, uint32_t items);
/* Puts one item, with a checkpoint if the queue is full. Returns false if it is still full. */
bool put_one(const struct run *run, int state, struct mpq_queue *queue,
             struct mpq_consumer *consumer, const char body[4], uint64_t *seq);

/* power_corrupt.c */
/* Fills run->intact from a crash state that has not been opened yet. */
void corrupt_note_intact(struct run *run, const char *image);
/* Flips a bit in run->flip_item. Returns false if there is no such unacked item. `complete` means
 * that the image contains every write, synced or not. */
bool corrupt_flip(struct run *run, int state, const char *image, bool complete);
/* Checks and returns the number of intact items that recovery discarded. */
uint64_t corrupt_check_torn(const struct run *run, int state, struct mpq_queue *queue,
                            const uint8_t *seen);

/* power_consumer.c */
/* Decides from the seed whether the run has slow items, delays, requeues and kills. */
void consumer_begin(struct run *run);
/* Returns a random delay, or 0 for most items. */
uint64_t consumer_delay(struct run *run);
/* Appends an extension entry that delays the item until `due` on the simulated clock. */
void delay_until(uint64_t due, struct mpq_item_in *item, uint8_t ext[24]);
/* Runs one of the following operations as the consumer's process, which may be killed. */
void consumer_perform(struct run *run, void (*operation)(struct run *run));
void consumer_open(struct run *run);
void consumer_consume(struct run *run);
void consumer_checkpoint(struct run *run);
void consumer_reopen(struct run *run);
/* Records the moves that a kill or a power cut may have interrupted. */
void consumer_interrupted(struct run *run);

/* power_dead_letters.c */
/* Decides from the seed whether the run uses dead letters and max_attempts. */
void dead_letters_begin(struct run *run);
/* Randomly dead-letters an in-flight item. Returns whether it did. */
bool dead_letters_move(struct run *run, const struct delivery *item);
/* Returns whether dead-lettering may have released the key of an item. */
bool may_be_released(const struct run *run, uint32_t id);
/* May drop or redrive a dead letter. */
void dead_letters_drop(struct run *run);
/* After a crash, dead-letters one more item, then drains and reopens the dead-letter queue. */
void dead_letters_drain(const struct run *run, struct shadow *after, int state,
                        struct mpq_queue *queue, struct mpq_consumer *consumer,
                        uint8_t *dead_letters);

/* Returns true if a put failed because the queue or the simulated disk is full. */
static inline bool is_refused(const struct run *run, mpq_status status)
{
    return status == MPQ_FULL || (status == MPQ_NO_SPACE && run->world->max_file != 0);
}

#endif
