/* interrupts.c - Notice SIGINT and SIGTERM even if the application catches the resulting exception.
 *
 * A `with item:` block that catches KeyboardInterrupt or SystemExit ends normally although its work
 * is unfinished. Python keeps no record of a caught exception, so this file counts the signals that
 * cause one. It puts its own handler in front of Python's for both signals.
 *
 * I1. A signal is counted only if its Python handler always raises. Any other signal only sets
 *     `signaled`.
 * I2. Every signal is passed on, so the application behaves as it would without this file.
 * I3. signal.signal() removes the handlers of this file, and asyncio.run() calls it. The handlers
 *     are therefore installed again when the work on an item begins. */
#include "python/module.h"

#include <signal.h>
#include <stdatomic.h>
#include <time.h>

static atomic_uint received;
static atomic_bool signaled;
static atomic_llong watched_at;
static void (*_Atomic python_handler)(int);

static void note_signal(int number)
{
    atomic_store(&signaled, true);
    python_handler(number);
}

static void count_signal(int number)
{
    atomic_fetch_add(&received, 1);
    python_handler(number);
}

/* Returns whether Python's own C handler, which is the same for all signals, is installed.
 *
 * Another library's handler may itself pass the signal on to this file, so wrapping that handler
 * could cause infinite recursion. */
static bool may_wrap(int number, struct sigaction *action)
{
    return sigaction(number, NULL, action) == 0 && (action->sa_flags & SA_SIGINFO) == 0 &&
           action->sa_handler != SIG_DFL && action->sa_handler != SIG_IGN &&
           (!python_handler || action->sa_handler == python_handler);
}

/* Returns whether this file's handler for the signal was missing. */
static bool watch(int number)
{
    struct sigaction action;
    if (!may_wrap(number, &action))
        return false;
    PyObject *module = PyImport_ImportModule("mpqueue._util.signals");
    PyObject *raises = module ? PyObject_CallMethod(module, "handler_raises", "i", number) : NULL;
    error_ignore();
    /* Check again, because other threads and signal handlers may have run during that call. */
    if (raises && raises != Py_None && may_wrap(number, &action)) {
        python_handler = action.sa_handler;
        action.sa_handler = raises == Py_True ? count_signal : note_signal;
        (void)sigaction(number, &action, NULL);
    }
    Py_XDECREF(raises);
    Py_XDECREF(module);
    return true;
}

static long long clock_tick(void)
{
    struct timespec now;
    (void)clock_gettime(CLOCK_MONOTONIC_COARSE, &now);
    return now.tv_sec * 1000000000LL + now.tv_nsec;
}

void interrupts_watch(void)
{
    (void)watch(SIGINT);
    (void)watch(SIGTERM);
    /* Programs often install their handlers just after they open the consumer. */
    atomic_store_explicit(&watched_at, 0, memory_order_relaxed);
}

void interrupts_keep_watching(void)
{
    /* The two system calls cost as much as a delivery. Make them only once per clock tick, unless
     * the program keeps replacing the handlers. */
    const long long tick = clock_tick();
    if (LIKELY(tick == atomic_load_explicit(&watched_at, memory_order_relaxed)))
        return;
    const bool missed_sigint = watch(SIGINT), missed_sigterm = watch(SIGTERM);
    if (!missed_sigint && !missed_sigterm)
        atomic_store_explicit(&watched_at, tick, memory_order_relaxed);
}

bool is_main_thread(void)
{
    /* On Linux, the ID of the main thread is the process ID. */
    return (pid_t)PyThread_get_thread_native_id() == current_pid();
}

unsigned interrupts_count(void)
{
    const unsigned count = atomic_load_explicit(&received, memory_order_relaxed);
    return LIKELY(count == 0) || is_main_thread() ? count : 0;
}

bool cancellation_is_shutdown(void)
{
    return atomic_load(&signaled) || is_shutdown(NULL);
}

PyObject *module_cancellation_is_shutdown(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(ignored))
{
    return PyBool_FromLong(cancellation_is_shutdown());
}

PyObject *module_interrupts(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(ignored))
{
    interrupts_watch();
    return PyLong_FromUnsignedLong(interrupts_count());
}
