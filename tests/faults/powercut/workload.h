/* workload.h - The workload that runs while disk writes are recorded. */
#ifndef WORKLOAD_H
#define WORKLOAD_H

#include "ledger.h"

/* Runs the workload on the queue at `path` and fills the ledger. For half of the seeds, all
 * processes are killed at a random journal position. Exits if a process fails. */
void workload_run(struct store *store, struct ledger *ledger, const char *path);

#endif
