/* shutdown.h - Decide whether an exception is an orderly shutdown or a failure. */
#ifndef MPQ_PYTHON_CHECKS_SHUTDOWN_H
#define MPQ_PYTHON_CHECKS_SHUTDOWN_H

#include "python/handle/objects.h"

/* Returns true if `error` indicates an orderly shutdown, as the docstring of Item defines it.
 * KeyboardInterrupt and SystemExit are judged by the exception alone, and an instance of Exception
 * is never a shutdown. For any other value, such as a cancellation or NULL, returns whether
 * asyncio.run() is stopping in an orderly way. The Python error indicator must be clear. */
bool is_shutdown(PyObject *error);

PyObject *module_is_shutdown(PyObject *module, PyObject *error);
/* Returns true if the exception `error` may be ending the `with` blocks of several items, so that
 * it cannot be attributed to one of them. Never raises. */
bool is_shared_failure(PyObject *error);
/* Logs a warning that an item was left unacked, if `error` comes from a call of sys.exit() with
 * status 0 that no signal caused. Never raises. */
void exit_report(struct role *role, PyObject *error);

#endif
