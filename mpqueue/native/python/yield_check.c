/* yield_check.c - Refuse to enter a `with` block in which a generator yields.
 *
 * mpqueue/_util/yield_check.py explains the rule and inspects the block. This file only avoids
 * that call for ordinary functions, which would double the cost of `with item:`.
 *
 * I1. state->plain_code is NULL or the code object of a function that is not a generator. */
#include "python/module.h"

#define GENERATOR_FLAGS (0x20 | 0x200) /* inspect.CO_GENERATOR and inspect.CO_ASYNC_GENERATOR */

/* Returns 1 if the calling Python frame is a generator, 0 if it is not, or -1 on error. */
static int caller_is_generator(struct state *state)
{
    PyFrameObject *frame = PyEval_GetFrame();
    if (!frame)
        return 0;
    PyObject *code = (PyObject *)PyFrame_GetCode(frame);
    long flags = 0;
    if (UNLIKELY(code != state->plain_code)) {
        PyObject *number = PyObject_GetAttrString(code, "co_flags");
        flags = number ? PyLong_AsLong(number) : -1;
        Py_XDECREF(number);
        if ((flags & GENERATOR_FLAGS) == 0) {
            PyObject *previous = state->plain_code;
            state->plain_code = Py_NewRef(code);
            Py_XDECREF(previous);
        }
    }
    Py_DECREF(code);
    return flags < 0 ? -1 : (flags & GENERATOR_FLAGS) != 0;
}

int yield_refuse(struct state *state)
{
    const int generator = caller_is_generator(state);
    if (LIKELY(generator <= 0))
        return generator;
    PyObject *module = PyImport_ImportModule("mpqueue._util.yield_check");
    PyObject *result = module ? PyObject_CallMethod(module, "refuse_yield", NULL) : NULL;
    Py_XDECREF(module);
    Py_XDECREF(result);
    return result ? 0 : -1;
}
