/* io_errors.h - The state of one io_errors run, and the steps that its scripts consist of. */
#ifndef IO_ERRORS_H
#define IO_ERRORS_H

#include "shm/handle.h"
#include "../../support/core_calls.h"

#include "faulty.h"

#define ITEMS 256
#define DELAY_NS (3600000 * MPQ_MS)
#define LENGTH_MAX 30000

enum fate { ABSENT, UNKNOWN, KEPT };

struct run {
    struct faulty *f;
    uint32_t policy;
    uint64_t n;
    struct mpq_queue *a, *b;
    struct mpq_consumer *consumer;
    /* The outcome (enum fate) of each item's put and ack. An ack is KEPT if it is durable. */
    uint8_t put[ITEMS], ack[ITEMS];
    bool moved[ITEMS]; /* copied to the tail, so it may be delivered twice */
    uint32_t next;
    struct mpq_item out[64];
    uint32_t out_count;
    bool poisoned, over, cut;
    const char *step;
    uint32_t length; /* of the next put, or 0 for the default */
    uint64_t due; /* of the next put, in ns since 1970, or 0 */
};

static const struct mpq_call no_timeout = {UINT64_MAX, nullptr, nullptr};

/* io_errors.c */
void failed(const char *what, const char *detail, uint64_t a, uint64_t b);
bool is_poisoned(const struct mpq_queue *queue);
bool write_back(enum kind kind);

/* io_errors_steps.c */
typedef mpq_status step_call(struct run *run, struct mpq_error *error);
mpq_status attach(struct run *run, struct mpq_queue **queue, struct mpq_error *error);
mpq_status put(struct run *run, struct mpq_queue *queue, uint32_t count, bool large,
               struct mpq_error *error);
mpq_status open_a(struct run *run, struct mpq_error *error);
mpq_status open_b(struct run *run, struct mpq_error *error);
mpq_status put_a(struct run *run, struct mpq_error *error);
mpq_status put_after_death(struct run *run, struct mpq_error *error);
mpq_status put_b(struct run *run, struct mpq_error *error);
mpq_status put_large(struct run *run, struct mpq_error *error);
mpq_status put_batch(struct run *run, struct mpq_error *error);
mpq_status flush(struct run *run, struct mpq_error *error);
mpq_status consume(struct run *run, struct mpq_error *error);
void check_item(struct run *run, const struct mpq_item *item);
mpq_status reserve(struct run *run, struct mpq_error *error);
mpq_status ack_some(struct run *run, struct mpq_error *error);
mpq_status ack_rest(struct run *run, struct mpq_error *error);
void forget_item(struct run *run, uint32_t at);
mpq_status requeue(struct run *run, struct mpq_error *error);
mpq_status retry(struct run *run, struct mpq_error *error);
mpq_status sync_acks(struct run *run, struct mpq_error *error);
mpq_status checkpoint(struct run *run, struct mpq_error *error);
mpq_status set_option(struct run *run, struct mpq_error *error);
mpq_status seal(struct run *run, struct mpq_error *error);
mpq_status unseal(struct run *run, struct mpq_error *error);
mpq_status add_key(struct run *run, struct mpq_error *error);
mpq_status close_consumer(struct run *run, struct mpq_error *error);
mpq_status close_handle(struct mpq_queue **queue, struct mpq_error *error);
mpq_status close_a(struct run *run, struct mpq_error *error);
mpq_status close_b(struct run *run, struct mpq_error *error);
mpq_status reboot(struct run *run, struct mpq_error *error);
mpq_status repair(struct run *run, struct mpq_error *error);
mpq_status repair_dry(struct run *run, struct mpq_error *error);

/* io_errors_dead_letters.c */
step_call dead_letter, redrive_all;

/* io_errors_held.c */
step_call put_delayed, put_segment, put_window, keep_one, delay_one, ack_ready, compact;

#endif
