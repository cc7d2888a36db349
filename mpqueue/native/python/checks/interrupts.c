/* interrupts.c - Count the signals that interrupt the program, such as Ctrl-C.
 *
 * mpqueue/_checks/interrupts.py wraps the Python handlers of all signals and decides which signals
 * are interruptions. The count is kept here because every `with item:` block reads it twice.
 *
 * I1. Every signal still reaches the application's own handler, so the application behaves as it
 *     would without this file.
 * I2. Only the main thread can wrap an existing Python handler. If another thread calls
 *     interrupts_watch() first, that call instead installs a C handler for SIGINT and SIGTERM,
 *     which increments `signals_handled` and calls the previous C handler. The C handler is
 *     installed at most once per signal, so it cannot end up calling itself. */
#include "python/checks/interrupts.h"

#include "python/support/error.h"
#include "python/support/process.h"
#include "python/checks/shutdown.h"

#include <signal.h>

static atomic_uint received;
atomic_uint signals_handled;
static atomic_bool watching; /* whether the main thread has wrapped Python's signal handlers */
/* Set to process_key() if this thread has failed to wrap the signal handlers, so that it does not
 * try again. A forked child has another key, and therefore does try again. */
static thread_local uint64_t tried_in;
static void (*_Atomic next_handler[2])(int); /* the previous C handlers of SIGINT and SIGTERM */

static void note_signal(int number)
{
    atomic_fetch_add(&signals_handled, 1);
    next_handler[number == SIGTERM](number);
}

/* Wraps the Python handler of signal `number`, if it has one, so that mpqueue notices
 * interruptions. Returns false if wrapping fails, which happens outside the main thread. `module`
 * is mpqueue._checks.interrupts. */
static bool watch(PyObject *module, int number)
{
    struct sigaction action;
    const bool counted = number == SIGINT || number == SIGTERM;
    if (sigaction(number, nullptr, &action) < 0 || (!counted && action.sa_handler == SIG_DFL))
        return true;
    PyObject *result = PyObject_CallMethod(module, "watch", "i", number);
    const bool wrapped = result != nullptr, replaced = result == Py_True;
    Py_XDECREF(result);
    error_ignore();
    if (replaced) {
        /* Replacing the Python handler also reset the C-level handler and flags. Restore them,
         * because another library may have set them. */
        (void)sigaction(number, &action, nullptr);
    } else if (!wrapped && counted && !next_handler[number == SIGTERM] &&
               sigaction(number, nullptr, &action) == 0 && (action.sa_flags & SA_SIGINFO) == 0 &&
               action.sa_handler != SIG_DFL && action.sa_handler != SIG_IGN) {
        next_handler[number == SIGTERM] = action.sa_handler;
        action.sa_handler = note_signal;
        (void)sigaction(number, &action, nullptr);
    }
    return wrapped;
}

void interrupts_watch(void)
{
    if (LIKELY(atomic_load_explicit(&watching, memory_order_relaxed)) || tried_in == process_key())
        return;
    PyObject *module = PyImport_ImportModule("mpqueue._checks.interrupts");
    error_ignore();
    if (module) {
        bool wrapped = true;
        for (int number = 1; number < NSIG; number++)
            wrapped &= watch(module, number);
        if (wrapped)
            atomic_store_explicit(&watching, true, memory_order_relaxed);
        Py_DECREF(module);
    }
    /* Only the main thread can wrap signal handlers, so do not let any other thread try again. A
     * failure in the main thread may be temporary, as when Ctrl-C interrupts the import above, so
     * the main thread does try again on its next call. */
    if (!atomic_load_explicit(&watching, memory_order_relaxed) && !is_main_thread())
        tried_in = process_key();
}

unsigned interrupts_count(void)
{
    const unsigned count = atomic_load_explicit(&received, memory_order_relaxed);
    return LIKELY(count == 0) || is_main_thread() ? count : 0;
}

bool is_canceled_by_signal(PyObject *error, unsigned signals)
{
    return atomic_load(&signals_handled) != signals &&
           !PyErr_GivenExceptionMatches(error, PyExc_Exception) &&
           !PyErr_GivenExceptionMatches(error, PyExc_SystemExit);
}

bool is_shutdown_since(PyObject *error, unsigned signals)
{
    return is_canceled_by_signal(error, signals) || is_shutdown(error);
}

bool is_exiting_after_ctrl_c(void)
{
    if (LIKELY(!atomic_load(&received) && !atomic_load(&signals_handled)) || is_main_thread())
        return false;
    /* Python sets sys.last_type when it prints an uncaught exception. An interactive session, which
     * has sys.ps1, continues after that. */
    return PySys_GetObject("last_type") == PyExc_KeyboardInterrupt && !PySys_GetObject("ps1");
}

PyObject *module_is_exiting_after_ctrl_c(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(ignored))
{
    return PyBool_FromLong(is_exiting_after_ctrl_c());
}

PyObject *module_signals_handled(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(ignored))
{
    return PyLong_FromUnsignedLong(atomic_load(&signals_handled));
}

PyObject *module_note_signal(PyObject *Py_UNUSED(module), PyObject *interrupted)
{
    if (interrupted == Py_True)
        atomic_fetch_add(&received, 1);
    else
        atomic_fetch_add(&signals_handled, 1);
    Py_RETURN_NONE;
}

PyObject *module_interrupts(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(ignored))
{
    interrupts_watch();
    return PyLong_FromUnsignedLong(interrupts_count());
}
