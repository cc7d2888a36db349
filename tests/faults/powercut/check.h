/* check.h - Check the guarantees of a queue after a power cut. */
#ifndef CHECK_H
#define CHECK_H

#include "ledger.h"

/* The checking process writes this result, and the parent reads it after that process exits. */
struct verdict {
    bool failed, absent; /* absent: the cut came before the queue was created */
    char text[600];
    uint64_t recoveries; /* the queue's recovery count after the first open */
    uint32_t delivered, unpromised; /* all deliveries, and those not guaranteed to be durable */
    /* Number of completed puts that the power cut undid, as `interval` and `none` allow. */
    uint32_t withdrawn;
};

struct check {
    struct store *store;
    struct ledger *ledger;
    struct session *session;
    struct state *state;
    struct verdict *verdict;
    const char *path;
    uint32_t level; /* 0 after the cut of the workload, plus 1 for each further cut in recovery */
    uint64_t random;
};

/* Opens the queue, which runs recovery, closes it and exits. Call this in a child process. */
[[noreturn]] void check_open(struct check *check);
/* Opens, drains, puts, reopens and exits. If `was_open`, check_open() has already run, and the open
 * must not need recovery. */
[[noreturn]] void check_drain(struct check *check, bool was_open);

#endif
