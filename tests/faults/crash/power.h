/* power.h - The state of one power run. Its oracle records which operations were attempted and
 * which are guaranteed to be durable. */
#ifndef POWER_H
#define POWER_H

#include "shm/handle.h"

#include "shadow.h"

#define ITEMS_MAX 4096

enum promise {
    NOTHING,
    ATTEMPTED,
    DURABLE,
    SETTLED /* Both the dead letter and the ack of its original are durable. */
};

struct oracle {
    uint32_t items;
    uint8_t put[ITEMS_MAX];
    uint8_t ack[ITEMS_MAX];
    uint8_t dead[ITEMS_MAX]; /* progress of an explicit mpq_dead_letter() */
    bool dropped[ITEMS_MAX]; /* Its dead letter may have been acked. */
    uint32_t deliveries[ITEMS_MAX]; /* number of deliveries */
    uint32_t moves[ITEMS_MAX]; /* number of copies to the tail */
    uint32_t batch_first[ITEMS_MAX], batch_count[ITEMS_MAX];
    uint64_t seq[ITEMS_MAX]; /* each item's sequence number, or 0 if its put has not returned */
    /* position of each item's frame, or 0 if its put has not returned */
    uint64_t position[ITEMS_MAX];
    uint64_t max_seq;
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
    int closed_item; /* the last item of a producer that closed cleanly, or -1 */
    bool flipped; /* closed_item is corrupt in the current crash state */
    bool intact[ITEMS_MAX]; /* unsynced items of batches that reached the current crash state */
    bool has_dead_letters;
    bool has_moves;
    /* Separate generators keep these features from changing a seed's other random choices. */
    uint64_t dead_letters_random, moves_random;
};

static const struct mpq_call no_timeout = {UINT64_MAX, NULL, NULL};

__attribute__((noreturn)) void fail(const struct run *run, int state, const char *what, uint64_t a,
                                    uint64_t b);
uint32_t id_of(const struct mpq_item *item);
int body_matches(uint64_t seed, uint32_t item, const uint8_t *body, uint32_t length);
/* Puts one item, with a checkpoint if the queue is full. Returns false if it is still full. */
bool put_one(const struct run *run, int state, struct mpq_queue *queue,
             struct mpq_consumer *consumer, const char body[4], uint64_t *seq);

/* power_corrupt.c */
/* Fills run->intact from a crash state that has not been opened yet. */
void corrupt_note_intact(struct run *run, const char *image);
/* Flips a bit in run->closed_item. Returns false if there is no such unacked item. */
bool corrupt_flip(const struct run *run, int state, const char *image);
/* Checks and returns the number of intact items that recovery discarded. */
uint64_t corrupt_check_torn(const struct run *run, int state, struct mpq_queue *queue,
                            const uint8_t *seen);

/* power_requeue.c */
void moves_begin(struct run *run);
/* Randomly requeues or delays an in-flight item. Returns whether it did. */
bool moves_move(struct run *run, const struct mpq_item *item, uint32_t id);

/* power_dead_letters.c */
/* Decides from the seed whether the run uses dead letters and max_attempts. */
void dead_letters_begin(struct run *run);
/* Randomly dead-letters an in-flight item. Returns whether it did. */
bool dead_letters_move(struct run *run, const struct mpq_item *item, uint32_t id);
/* May drop or redrive a dead letter. */
void dead_letters_drop(struct run *run);
/* After a crash, dead-letters one more item, then drains and reopens the dead-letter queue. */
void dead_letters_drain(const struct run *run, struct shadow *after, int state,
                        struct mpq_queue *queue, struct mpq_consumer *consumer,
                        uint8_t *dead_letters);

#endif
