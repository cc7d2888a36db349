/* shutdown.h - Decide whether an exception is an orderly shutdown or a failure. */
#ifndef MPQ_PYTHON_CHECKS_SHUTDOWN_H
#define MPQ_PYTHON_CHECKS_SHUTDOWN_H

#include "python/handle/objects.h"

/* Returns true if `error` indicates an orderly shutdown, as the docstring of Item defines it. The
 * Python error indicator must be clear. The result depends on the type of `error`:
 * - KeyboardInterrupt: true.
 * - SystemExit: true if the status is None, 0, or 128 plus SIGINT or SIGTERM, unless the exit was
 *   raised while an Exception was being handled.
 * - An instance of Exception: false.
 * - Anything else, such as a cancellation or NULL: true if asyncio.run() is canceling its tasks in
 *   order to stop in an orderly way. */
bool is_shutdown(PyObject *error);

PyObject *module_is_shutdown(PyObject *module, PyObject *error);
/* Returns true if the exception `error` may be ending the `with` blocks of several items at once,
 * as when a TaskGroup cancels all its tasks. The failure then cannot be blamed on any one item.
 * Never raises. */
bool is_shared_failure(PyObject *error);
/* Returns true if `error` is this thread's second sys.exit() in a `with` block of the item `seq`.
 * The first exit evidently did not stop the thread, for example because an executor caught it. The
 * second must therefore count as a failure, or the item would be retried in a busy loop. Never
 * raises. */
bool is_repeated_exit(struct role *role, uint64_t seq, PyObject *error);
/* Logs a warning that an item was left unacked, if `error` comes from a call of sys.exit() with
 * status 0. Logs nothing if the program has received SIGINT or SIGTERM, or if the consumer is
 * closed or was inherited through fork(). Never raises. */
void exit_report(struct role *role, PyObject *error);

#endif
