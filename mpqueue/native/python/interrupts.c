/* interrupts.c - Notice Ctrl-C even if the application catches the KeyboardInterrupt.
 *
 * A `with item:` block that catches KeyboardInterrupt ends normally although its work is
 * unfinished. Python keeps no record of a caught exception, so this file counts the signals that
 * cause it. It puts its own handler in front of Python's for SIGINT and SIGTERM.
 *
 * I1. A signal is counted only if its Python handler is signal.default_int_handler, which always
 *     raises KeyboardInterrupt. A call to signal.signal() removes the handler of this file.
 * I2. Every signal is passed on, so the application behaves as it would without this file. */
#include "python/module.h"

#include <signal.h>
#include <stdatomic.h>

static atomic_uint received;
static void (*_Atomic python_handler)(int);

static void count_signal(int number)
{
    atomic_fetch_add(&received, 1);
    python_handler(number);
}

static void watch(int number)
{
    struct sigaction action;
    if (sigaction(number, NULL, &action) != 0 || (action.sa_flags & SA_SIGINFO) != 0 ||
        action.sa_handler == SIG_DFL || action.sa_handler == SIG_IGN)
        return;
    /* Install count_signal() only in front of Python's own C handler, which is the same for all
     * signals. Another library's handler may itself pass the signal on to count_signal(), so
     * wrapping that handler could cause infinite recursion. */
    if (!python_handler)
        python_handler = action.sa_handler;
    if (action.sa_handler == python_handler) {
        action.sa_handler = count_signal;
        (void)sigaction(number, &action, NULL);
    }
}

void interrupts_watch(void)
{
    static const int numbers[] = {SIGINT, SIGTERM};
    /* Import `_signal`, because the `signal` module is much slower to import. */
    PyObject *module = PyImport_ImportModule("_signal");
    PyObject *raising = module ? PyObject_GetAttrString(module, "default_int_handler") : NULL;
    for (size_t i = 0; raising && !PyErr_Occurred() && i < sizeof numbers / sizeof *numbers; i++) {
        PyObject *handler = PyObject_CallMethod(module, "getsignal", "i", numbers[i]);
        if (handler == raising)
            watch(numbers[i]);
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

PyObject *module_watch_interrupts(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(ignored))
{
    interrupts_watch();
    Py_RETURN_NONE;
}

PyObject *module_interrupts(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(ignored))
{
    return PyLong_FromUnsignedLong(interrupts_count());
}
