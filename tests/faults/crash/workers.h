/* workers.h - an instrument's work in two processes, one a processor. */
#ifndef WORKERS_H
#define WORKERS_H

#include <stdint.h>

#define WORKERS 2
#define FIGURES 8

/* What a worker counted; `most` is a maximum over them, the others are sums. */
struct figures {
    uint64_t sum[FIGURES];
    uint64_t most;
};

/* Forks WORKERS processes that run `work` (0 = no violation) and adds up what they counted; the
 * first that ends otherwise ends the others. 0 when all found nothing, and the first sum, which
 * counts what was tried, is not 0. */
int workers_run(int (*work)(unsigned worker, struct figures *figures), struct figures *total);

/* The command that repeats what this process does from now on. It is printed when a worker fails,
 * however that ends: by a signal or a sanitizer too. */
__attribute__((format(printf, 1, 2))) void workers_replay(const char *format, ...);
/* Prints it now, and no more. */
void workers_tell(void);

/* Says so when a run did less than `least`, the count of a full check. */
void workers_compare(uint64_t count, uint64_t least, const char *unit);

#endif
