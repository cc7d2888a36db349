/* reboots.h - The state of one run of reboots. Each run has its own operating system process. */
#ifndef REBOOTS_H
#define REBOOTS_H

#include <stdio.h>

#include "shadow.h"
#include "workers.h"

#define PROCESSES 3
#define CONSUMER 0 /* the process that consumes */
#define HOUR_NS (3600000 * MPQ_MS)
#define TRACE(...) ((void)(verbose && fprintf(stderr, __VA_ARGS__)))

enum feature {
    KILLS,
    WRITEBACK,
    FULL_DISK,
    FAILED_FLUSHES,
    REPAIRS,
    OPTION_CHANGES,
    DEDUPLICATION,
    DELAYS,
    SLOW_ITEMS,
    REQUEUES,
    DEAD_LETTERS,
    RETENTION,
    LARGE_ITEMS,
    AUDITS,
    PREEMPTION,
    CLOCK_RESETS,
    LEASES,
    BATCH_READS,
    PEEKS,
    SYSTEM_ERRORS,
    BIT_FLIPS, /* This and the following features are kinds of corruption. */
    HEADER_FLIPS,
    META_FLIPS,
    CONTROL_LOSS,
    CURSOR_LOSS,
    KEYS_LOSS,
    SEGMENT_LOSS,
    FEATURES
};
enum counter { POWER_CUTS, KILLED, FAILED_CALLS, DELIVERIES, AUDITED };

/* What the queue has promised about a put or an ack. */
enum promise { UNCERTAIN, UNTIL_POWER_CUT, DURABLE };

/* reboots.c */
extern bool verbose;
extern struct counters *counted;
extern struct shadow world;
extern uint64_t seed;
extern uint64_t latest_ns; /* the latest time that the clock reached in an earlier boot */
extern unsigned boot; /* the number of power cuts so far */
extern unsigned process; /* the simulated process that is running */
extern bool may_be_poisoned; /* A flush may have failed since all handles were last closed. */

[[noreturn]] void fail(const char *what, uint64_t a, uint64_t b);
/* Returns a random number that is less than `limit`. */
uint32_t below(uint32_t limit);
/* Returns the simulated time. Unlike the clock, it never goes back. */
uint64_t elapsed_ns(void);
bool has(enum feature feature);
/* Returns true with probability 1 / `n` if the run has the feature. */
bool chance(enum feature feature, uint32_t n);

/* reboots_corrupt.c */
extern unsigned injected[FEATURES]; /* how often each kind of corruption has occurred */
extern bool newest_destroyed; /* A segment that may have been at the tail was destroyed. */
/* Corrupts the files of a crash state. */
void corrupt_files(const char *root);
/* Deletes files without a reboot. No process may have the queue open. */
void delete_files(void);

/* reboots_errors.c */
/* Wraps the I/O table. No call fails until errors_toggle() is called. */
void errors_install(void);
/* Starts or ends a period in which system calls and allocations fail at random. */
void errors_toggle(void);
bool errors_active(void);

/* reboots_workload.c */
/* Chooses the options with which the queue is created. */
void workload_begin(void);
/* Call this in the thread of each operation, before the operation. */
void operation_begin(void);
bool was_created(void);
/* Returns whether the running process has the queue open. */
bool is_open(void);
/* Abandons the handles of the running process without closing them. */
void forget_handles(void);
/* These record the outcome of the puts or acks that were not yet durable. */
void settle_puts(enum promise outcome);
void settle_acks(enum promise outcome);
/* Allows every ack to be undone, even if it was durable. */
void forget_acks(void);
/* Allows the loss of each item whose body is among the given bytes. */
void expose_items(const uint8_t *bytes, size_t length);

/* The operations. Each opens the handles that it needs. */
void close_queue(void);
void put(void);
void flush(void);
void change_options(void);
void repair(void);
void consume(void);
void checkpoint(void);
void redrive(void);
void audit(void);

#endif
