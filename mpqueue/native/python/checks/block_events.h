/* block_events.h - Detect a `with` block that ended normally although its work is unfinished. */
#ifndef MPQ_PYTHON_CHECKS_BLOCK_EVENTS_H
#define MPQ_PYTHON_CHECKS_BLOCK_EVENTS_H

#include "python/support/state.h"
#include "python/handle/objects.h"

/* Returns false only if this thread is certainly not running an asyncio event loop. */
bool may_run_loop(struct state *state);
/* Returns the current values of the event counters for this thread and asyncio task. Never
 * raises. */
struct block_events block_events(struct state *state);
enum { BLOCK_INTERRUPTED = 1, BLOCK_CANCELED };
/* Returns 0 if the block may ack. Returns BLOCK_INTERRUPTED if it caught a request to shut down,
 * and BLOCK_CANCELED if it caught another cancellation, which counts as a failed attempt. Returns
 * -1 with an exception set if a put is unfinished. */
int block_is_unfinished(struct state *state, struct block_events before, unsigned signals);
/* The number of Batch.append() calls and asynchronous puts that this process has started. */
extern unsigned long long puts_started;
/* Raises UnsettledItem and returns -1 if the caller has an unfinished put, such as one in an
 * uncommitted Batch. Otherwise returns 0. `before` is an earlier value of `puts_started`, and only
 * the puts started since then are checked. This runs Python code. */
int refuse_uncommitted(unsigned long long before);

PyObject *module_count_put(PyObject *module, PyObject *ignored);
PyObject *module_puts_started(PyObject *module, PyObject *ignored);

#endif
