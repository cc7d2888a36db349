/* error.h - Convert core statuses to Python exceptions. */
#ifndef MPQ_PYTHON_SUPPORT_ERROR_H
#define MPQ_PYTHON_SUPPORT_ERROR_H

#include "python/support/state.h"

/* These macros raise an exception and evaluate to -1, for use in functions that return an int. */
#define FAIL(type, ...) (PyErr_Format(type, __VA_ARGS__), -1)
#define FAIL_STATUS(state, status, error) (error_raise(state, status, error), -1)
#define FAIL_NO_MEMORY() (PyErr_NoMemory(), -1)

/* Returns a new exception object for a status without raising it. */
PyObject *error_create(struct state *state, mpq_status status, const struct mpq_error *error);
/* Raises `exception` unless it is NULL, steals the reference to it, and returns NULL. */
PyObject *raise_instance(PyObject *exception);
/* Raises the exception for a status and returns NULL. For MPQ_INTERRUPTED, the exception that
 * the signal handler raised is kept. */
PyObject *error_raise(struct state *state, mpq_status status, const struct mpq_error *error);
/* Like error_raise, but raises ConsumerGone if the item's consumer is closed or was inherited
 * through fork(). */
PyObject *error_raise_item(struct state *state, mpq_status status, const struct mpq_error *error);
/* Passes the current exception, which a codec raised, to decoder.fail(). That method normally
 * raises a CodecError in its place. */
void error_raise_decode(PyObject *decoder, PyObject *item);
/* Clears the current exception, if any. In the main thread, two kinds of exception are only
 * postponed, and are raised again as soon as the interpreter runs Python code:
 * - An exception that does not derive from Exception, such as KeyboardInterrupt.
 * - Any exception that a signal handler raised, once interrupts_watch() has been called. */
void error_ignore(void);
/* Like error_ignore(), but reports an exception as unraisable instead of discarding it. An
 * exception must be set. */
void error_report(PyObject *source);
/* Runs signal handlers, and raises any exception that error_ignore() or error_report() postponed.
 * Python does both only while it runs bytecode, so C code that waits must call this function.
 * Returns -1 if an exception is set. */
int signals_check(void);
/* Sets the `accepted` attribute of the current exception and returns NULL. */
PyObject *raise_with_accepted(uint64_t accepted);
/* Records in the current exception that put_many() accepted `done` of `count` items, and returns
 * NULL. Sets the `accepted` attribute unless `done` is 0, and adds a note for the traceback unless
 * all items were accepted. */
PyObject *raise_partial_put(uint32_t done, uint32_t count);
/* Raises the exception for a status with a printf-style message, and returns NULL. */
[[gnu::format(printf, 3, 4)]]
PyObject *error_format(struct state *state, mpq_status status, const char *format, ...);
/* Returns None for MPQ_OK. Otherwise behaves like error_raise. */
PyObject *none_or_raise(struct state *state, mpq_status status, const struct mpq_error *error);

#endif
