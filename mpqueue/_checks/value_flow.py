"""Decide whether an exception was raised while processing this thread's latest value from get().

A thread does not necessarily work on the item that it received. Threads may exchange values through
a shared buffer, and an executor runs unrelated calls in one thread. A failure is therefore matched
with an item only if the function that called get() passed the result to the statement that failed,
either directly or through variables. For example, after `job = q.get()`, a failure of
`process(job)` is matched with the item, but a failure of `connection.commit()` is not.
"""

import sys
from dis import Instruction
from traceback import walk_stack
from types import CodeType
from typing import Any

from mpqueue._checks.call_stack import Sites, is_application
from mpqueue._checks.code_cache import code_cache
from mpqueue._checks.control_flow import ControlFlow

_VARIABLES = "_FAST", "_DEREF", "_CLOSURE", "_NAME", "_GLOBAL"


def failed_on_result(got_at: Sites) -> bool:
    """Return whether the failing statement uses the result of the get() call at `got_at`.

    The failing statement is the one that raised the exception now being handled, and `got_at` is
    the call stack of the get(). Return False if no exception is being handled, or if no application
    function from `got_at` is still on the stack.
    """
    error, gets = sys.exception(), dict(got_at)
    for frame, _ in walk_stack(sys._getframe()) if error else ():
        if frame.f_code in gets and is_application(frame):
            link = error.__traceback__ if error else None
            while link and link.tb_frame is not frame:
                link = link.tb_next
            # If the traceback does not include this frame, the exception has not reached it yet,
            # and is being handled by the function that the frame is now calling.
            failed_at = link.tb_lasti if link else frame.f_lasti
            return _uses_result(frame.f_code, gets[frame.f_code], failed_at)
    return False


@code_cache
def _uses_result(code: CodeType, call: int, use: int) -> bool:
    """Return whether the statement at offset `use` depends on the result of the call at `call`."""
    flow = ControlFlow(code)
    start, end = min(flow.copies(flow.at(call))), flow.at(use)
    # For each variable assigned since the call, whether its value depends on the call's result.
    derived: dict[str, bool] = {}
    # `depends` is true if the current statement uses the call's result. `last_read` is true if the
    # most recent condition, or the most recent statement that read a variable in `derived`, used
    # that result. It decides the outcome for a `raise` statement; see below.
    depends = last_read = True
    # If the previous instruction may have ended a statement, its line number. Otherwise, None.
    ended_line = None
    inlined = [flow.instructions[at] for at in flow.named("LOAD_FAST_AND_CLEAR")]
    previous = ""
    for offset, each in flow.instructions.items():
        if not start < offset <= end:
            continue
        line = each.positions and each.positions.lineno
        if ended_line and line != ended_line:
            depends = False
        ends = each.opname.startswith(("STORE_", "POP_"))
        # A comprehension stores its variables in the middle of a statement, so a store inside a
        # comprehension does not end the statement.
        ended_line = line if ends and not any(_contains(x, each) for x in inlined) else None
        if each.opname.startswith("POP_JUMP") and previous != "CHECK_EXC_MATCH":
            last_read = depends
        previous = each.opname
        if any(kind in each.opname for kind in _VARIABLES):
            # The compiler can combine two instructions, as in STORE_FAST_LOAD_FAST.
            verbs = [word for word in each.opname.split("_") if word in ("LOAD", "STORE")]
            names = each.argval if isinstance(each.argval, tuple) else [each.argval]
            for verb, name in zip(verbs, names, strict=False):
                if verb == "STORE":
                    derived[name] = depends
                elif name in derived:
                    if ended_line:
                        depends, ended_line = False, None
                    last_read = depends = depends or derived[name]
    # In `if job.is_bad: raise Error`, the `raise` statement does not use the value, but the
    # condition before it does. For a `raise`, therefore, return `last_read`, which describes the
    # most recent condition or statement that read a variable in `derived`.
    raises = flow.instructions[end].opname == "RAISE_VARARGS"
    return start < end and (last_read if raises else depends)


def _contains(outer: Instruction, inner: Instruction) -> bool:
    """Return whether the source of `inner` starts within the source of `outer`."""
    positions: Any = outer.positions, inner.positions
    (first, last, left, right), (line, _, column, _) = ([n or 0 for n in x] for x in positions)
    return bool((first, left) <= (line, column) < (last, right))
