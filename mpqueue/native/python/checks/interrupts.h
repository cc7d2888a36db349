/* interrupts.h - Count the signals that interrupt the program, such as Ctrl-C. */
#ifndef MPQ_PYTHON_CHECKS_INTERRUPTS_H
#define MPQ_PYTHON_CHECKS_INTERRUPTS_H

#include "python/support/cpython.h"

#include <stdatomic.h>

/* The number of times that the program has received SIGINT or SIGTERM and its signal handler did
 * not raise. If the C handler is installed (see I2 in interrupts.c), it also increments this count
 * for each of those signals, even if the Python handler then raises. */
extern atomic_uint signals_handled;

/* Starts counting the signals that interrupt the main thread (see interrupts.c). This may run
 * Python code, but it never raises. It is cheap enough to call for every item. */
void interrupts_watch(void);
/* Returns how often a signal has interrupted the main thread since interrupts_watch() was first
 * called, for example by raising KeyboardInterrupt. mpqueue/_checks/interrupts.py lists the signals
 * that count. Returns 0 in any other thread. */
unsigned interrupts_count(void);
/* Like is_shutdown(), but also returns true for a task cancellation if the program has handled
 * SIGINT or SIGTERM since the item was delivered. Earlier signals do not count, or else every
 * later timeout, which also cancels a task, would be mistaken for a shutdown.
 *
 * `signals` is the value that `signals_handled` had at the delivery. Pass NULL as `error` for a
 * cancellation that the application caught. */
bool is_shutdown_since(PyObject *error, unsigned signals);
/* Returns true if `error` is a task cancellation that SIGINT or SIGTERM probably caused. `signals`
 * is the value that `signals_handled` had when the item was delivered, and only later signals
 * count. Anything other than an Exception or SystemExit is taken to be a cancellation. This runs no
 * Python code. */
bool is_canceled_by_signal(PyObject *error, unsigned signals);
/* Returns true if this is a background thread that is still running after an uncaught
 * KeyboardInterrupt has ended the main program. Always false in an interactive interpreter. */
bool is_exiting_after_ctrl_c(void);

PyObject *module_is_exiting_after_ctrl_c(PyObject *module, PyObject *ignored);
PyObject *module_signals_handled(PyObject *module, PyObject *ignored);
PyObject *module_note_signal(PyObject *module, PyObject *interrupted);
PyObject *module_interrupts(PyObject *module, PyObject *ignored);

#endif
