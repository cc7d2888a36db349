/* block_entry.c - Refuse to enter a `with` block that would ack too early.
 *
 * check_block() in mpqueue/_checks/block_entry.py inspects the block. It returns False if none of
 * the `with` blocks in the application's current function needs to be checked. Calling
 * check_block() for every block would double the cost of `with item:`. This file therefore
 * remembers the last function for which the result was False, and skips the call for that
 * function's blocks.
 *
 * I1. state->plain_code is NULL or a code object for which check_block() returned False. */
#include "python/checks/block_entry.h"

int block_entry_load(struct state *state)
{
    return function_import(&state->check_block, "mpqueue._checks.block_entry", "check_block") ? 0
                                                                                              : -1;
}

int block_entry_check(struct state *state)
{
    PyFrameObject *frame = PyEval_GetFrame();
    if (!frame)
        return 0;
    PyObject *code = (PyObject *)PyFrame_GetCode(frame);
    if (LIKELY(code == state->plain_code)) {
        Py_DECREF(code);
        return 0;
    }
    PyObject *result =
        block_entry_load(state) == 0 ? PyObject_CallNoArgs(state->check_block) : nullptr;
    if (result == Py_False)
        field_replace(&state->plain_code, Py_NewRef(code));
    Py_DECREF(code);
    Py_XDECREF(result);
    return result ? 0 : -1;
}
