/* interrupts.c - Notice SIGINT and SIGTERM even if the application catches the resulting exception.
 *
 * A `with item:` block that catches KeyboardInterrupt or SystemExit ends normally although its work
 * is unfinished. Python keeps no record of a caught exception, so this file counts the signals that
 * cause one. It puts its own handler in front of Python's for both signals.
 *
 * I1. A signal is counted only if its Python handler always raises. Any other signal only sets
 *     `signaled`. A call to signal.signal() removes the handlers of this file.
 * I2. Every signal is passed on, so the application behaves as it would without this file. */
#include "python/module.h"

#include <signal.h>
#include <stdatomic.h>

static atomic_uint received;
static atomic_bool signaled;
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

static void watch(int number, bool raises)
{
    struct sigaction action;
    if (sigaction(number, NULL, &action) != 0 || (action.sa_flags & SA_SIGINFO) != 0 ||
        action.sa_handler == SIG_DFL || action.sa_handler == SIG_IGN)
        return;
    /* Install a handler only in front of Python's own C handler, which is the same for all signals.
     * Another library's handler may itself pass the signal on to this file, so wrapping that
     * handler could cause infinite recursion. */
    if (!python_handler)
        python_handler = action.sa_handler;
    if (action.sa_handler == python_handler) {
        action.sa_handler = raises ? count_signal : note_signal;
        (void)sigaction(number, &action, NULL);
    }
}

static bool always_raises(PyObject *handler)
{
    PyObject *module = PyImport_ImportModule("mpqueue._util.control_flow");
    PyObject *result = module ? PyObject_CallMethod(module, "always_raises", "(O)", handler) : NULL;
    const bool raises = result == Py_True;
    Py_XDECREF(result);
    Py_XDECREF(module);
    return raises;
}

void interrupts_watch(void)
{
    static const int numbers[] = {SIGINT, SIGTERM};
    /* Import `_signal`, because the `signal` module is much slower to import. */
    PyObject *module = PyImport_ImportModule("_signal");
    PyObject *raising = module ? PyObject_GetAttrString(module, "default_int_handler") : NULL;
    for (size_t i = 0; raising && !PyErr_Occurred() && i < sizeof numbers / sizeof *numbers; i++) {
        PyObject *handler = PyObject_CallMethod(module, "getsignal", "i", numbers[i]);
        if (handler && PyCallable_Check(handler))
            watch(numbers[i], handler == raising || always_raises(handler));
        Py_XDECREF(handler);
    }
    PyErr_Clear();
    Py_XDECREF(raising);
    Py_XDECREF(module);
}

unsigned interrupts_count(void)
{
    const unsigned count = atomic_load_explicit(&received, memory_order_relaxed);
    /* On Linux, the ID of the main thread is the process ID. */
    return LIKELY(count == 0) || (pid_t)PyThread_get_thread_native_id() == current_pid() ? count
                                                                                         : 0;
}

bool cancellation_is_shutdown(void)
{
    return atomic_load(&signaled) || is_shutdown(NULL);
}

PyObject *module_cancellation_is_shutdown(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(ignored))
{
    return PyBool_FromLong(cancellation_is_shutdown());
}

PyObject *module_watch_interrupts(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(ignored))
{
    interrupts_watch();
    Py_RETURN_NONE;
}

PyObject *module_interrupts(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(ignored))
{
    return PyLong_FromUnsignedLong(interrupts_count());
}
