/* interrupts.h - Keep the count of interruptions by SIGINT and SIGTERM. */
#ifndef MPQ_PYTHON_CHECKS_INTERRUPTS_H
#define MPQ_PYTHON_CHECKS_INTERRUPTS_H

#include "python/support/cpython.h"

/* Starts counting the signals that interrupt the main thread (see interrupts.c). This may run
 * Python code, but it never raises. It is cheap enough to call for every item. */
void interrupts_watch(void);
/* Returns the number of signals that interrupts_watch() has counted, or 0 if the caller is not the
 * main thread. */
unsigned interrupts_count(void);
/* Returns whether a task that is canceled now is probably being canceled to stop the program:
 * asyncio.run() is stopping, or the program has handled SIGINT or SIGTERM without an exception. */
bool cancellation_is_shutdown(void);

PyObject *module_cancellation_is_shutdown(PyObject *module, PyObject *ignored);
PyObject *module_note_signal(PyObject *module, PyObject *interrupted);
PyObject *module_interrupts(PyObject *module, PyObject *ignored);

#endif
