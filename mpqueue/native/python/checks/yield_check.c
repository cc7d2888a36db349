/* yield_check.c - Refuse to enter a `with` block in which a generator yields.
 *
 * mpqueue/_checks/yield_check.py explains the rule and inspects the block. This file skips the
 * inspection for ordinary functions, because calling into Python would double the cost of
 * `with item:`.
 *
 * I1. state->plain_code is NULL or a code object for which needs_check() returned 0. */
#include "python/checks/yield_check.h"

#define GENERATOR_FLAGS (0x20 | 0x200) /* inspect.CO_GENERATOR and inspect.CO_ASYNC_GENERATOR */

/* Returns 1 if a `with` block entered from `code` must be inspected for a yield, 0 if not, or -1 on
 * error. Generators are inspected. Functions that call __enter__ by name, such as
 * ExitStack.enter_context(), are inspected too, because they may act for a generator. */
static int needs_check(PyObject *code)
{
    PyObject *number = PyObject_GetAttrString(code, "co_flags");
    const long flags = number ? PyLong_AsLong(number) : -1;
    Py_XDECREF(number);
    if (flags < 0 || (flags & GENERATOR_FLAGS) != 0)
        return flags < 0 ? -1 : 1;
    PyObject *names = PyObject_GetAttrString(code, "co_names");
    PyObject *enter = names ? PyUnicode_FromString("__enter__") : NULL;
    const int found = enter ? PySequence_Contains(names, enter) : -1;
    Py_XDECREF(names);
    Py_XDECREF(enter);
    return found;
}

int yield_refuse(struct state *state)
{
    PyFrameObject *frame = PyEval_GetFrame();
    if (!frame)
        return 0;
    PyObject *code = (PyObject *)PyFrame_GetCode(frame);
    const int check = LIKELY(code == state->plain_code) ? 0 : needs_check(code);
    if (LIKELY(check == 0)) {
        PyObject *previous = state->plain_code;
        state->plain_code = code;
        Py_XDECREF(previous);
        return 0;
    }
    Py_DECREF(code);
    if (check < 0)
        return -1;
    PyObject *result = function_call("mpqueue._checks.yield_check", "refuse_yield", "()");
    Py_XDECREF(result);
    return result ? 0 : -1;
}
