/* block_events.h - Detect a `with` block that ended normally although its work is unfinished. */
#ifndef MPQ_PYTHON_CHECKS_BLOCK_EVENTS_H
#define MPQ_PYTHON_CHECKS_BLOCK_EVENTS_H

#include "python/support/state.h"
#include "python/handle/objects.h"

/* Returns true if this thread is running an asyncio event loop, or if that cannot be determined. */
bool may_run_loop(struct state *state);
/* Returns the current counts of task cancellations, interrupting signals and started puts. A `with`
 * block saves them on entry, to detect such events when it ends. Inside an event loop, also
 * registers the new block with begin_block() in mpqueue/_checks/uncommitted.py. Never raises. */
struct block_events block_events(struct state *state);
/* Implements __exit__() by calling settle(object, args), normally with `args` unchanged.
 *
 * A special case is a block that is closed by `finally: stack.close()`, where `stack` is an
 * ExitStack. The ExitStack tells __exit__() that nothing was raised, even if an exception is
 * propagating. This function then passes the propagating exception to `settle`, so that `settle`
 * does not ack.
 *
 * `on_entry` is the id() of the exception that was already being handled when the block began, or
 * 0. That exception does not count as propagating. */
PyObject *block_exit(PyObject *object, PyObject *args, size_t on_entry, PyCFunction settle);
/* Called when mpqueue refuses to enter a `with` block or to ack at its end, and has set an
 * exception. Calls `settle` as if the block itself had raised that exception, and returns NULL with
 * the exception still set. The item is thus nacked with a backoff. Otherwise, a loop that catches
 * the exception would receive the same item again immediately, forever. */
PyObject *block_fail(PyObject *object, PyCFunction settle);
enum { BLOCK_INTERRUPTED = 1, BLOCK_CANCELED };
/* Checks whether a `with` block that ended without an exception may ack its items. The result is:
 * - 0 if it may.
 * - BLOCK_INTERRUPTED if the block caught a request to shut down, such as Ctrl-C.
 * - BLOCK_CANCELED if it caught any other task cancellation, which counts as a failed attempt.
 * - -1, with an exception set, if it started a put that has not finished.
 *
 * `before` holds the counters from the start of the block, and `signals` is the value that
 * `signals_handled` had at the delivery. */
int block_is_unfinished(struct state *state, struct block_events before, unsigned signals);
/* Counts the operations that this process has started and that must finish before an ack, such as
 * Batch.append(), Outbox.add() and asynchronous puts. See mpqueue/_checks/uncommitted.py. */
extern unsigned long long puts_started;
/* Raises UnsettledItem and returns -1 if the caller has an unfinished put, such as one in an
 * uncommitted Batch. Otherwise returns 0. `before` is an earlier value of `puts_started`, and only
 * the puts started since then are checked. This runs Python code. */
int refuse_uncommitted(unsigned long long before);

PyObject *module_call_observed(PyObject *module, PyObject *args);
PyObject *module_count_put(PyObject *module, PyObject *ignored);
PyObject *module_puts_started(PyObject *module, PyObject *ignored);

#endif
