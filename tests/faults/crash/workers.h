/* workers.h - Split a test program's work across two processes. */
#ifndef WORKERS_H
#define WORKERS_H

#include <stdint.h>

#define WORKERS 2
#define COUNTERS 16

/* Across workers, the entries of `sum` are added and `most` is the maximum. */
struct counters {
    uint64_t sum[COUNTERS];
    uint64_t most;
};

/* Runs `work` in WORKERS processes and combines their counters. The first worker to fail stops the
 * others. Returns 0 if all returned 0 and sum[0] or sum[1] shows that cases were run. */
int workers_run(int (*work)(unsigned worker, struct counters *counters), struct counters *total);

/* Sets the command that reproduces the current case. The parent prints it if the worker fails, even
 * through a signal or a sanitizer. */
[[gnu::format(printf, 1, 2)]] void workers_replay(const char *format, ...);
/* Prints the replay command and clears it. */
void workers_print_replay(void);

/* Prints a notice if `count` is below `least`, the size of a full run. */
void workers_report_short_run(uint64_t count, uint64_t least, const char *unit);

#endif
