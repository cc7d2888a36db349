"""Refuse to ack an item if its block called a coroutine function without `await`.

Correct programs also free coroutines that never started, for example with a canceled task, in a
library or during garbage collection. A coroutine therefore prevents the ack only if both of these
conditions are true:

- A statement such as `handle(value)` or `handlers[kind](value)` discarded the coroutine that the
  call returned.
- The function that contains the statement is still on the call stack at the ack. The statement
  thus belongs to the block, and not to a library, a finalizer or another thread, task or greenlet.

A worker pool applies a broader rule, because it owns the process; see `_pool/stray_errors.py`.
"""

import dis
import functools
import sys
import warnings
from traceback import walk_stack
from types import CodeType
from typing import Any

from mpqueue._checks.code_cache import code_cache
from mpqueue._native import call_observed, count_put
from mpqueue.exceptions import UnsettledItem

# The latest coroutine that each stack frame discarded without `await`, as a serial number from
# count_put() and a description of the call. The key is `(id(frame), id(frame.f_code))`. The frame
# itself is not stored, because that would keep its variables alive.
_discarded: dict[tuple[int, int], tuple[int, str]] = {}
# Calls with these names do not count as a missing `await`, unless the coroutine itself has that
# name. A statement such as `pending.pop()` discards an existing coroutine on purpose.
_REMOVERS = {"pop", "popleft", "popitem", "heappop", "get", "get_nowait", "next"}


@functools.cache
def watch() -> None:
    """Arrange to record the calls that are never awaited, whatever the warning filters are."""
    # Python calls this private function when it frees a coroutine that never started.
    if warn := getattr(warnings, "_warn_unawaited_coroutine", None):
        vars(warnings)["_warn_unawaited_coroutine"] = functools.partial(
            call_observed, warn, _record
        )


def _record(coroutine: Any) -> None:
    frame = sys._getframe().f_back
    name = frame and _discarded_callee(frame.f_code, frame.f_lasti)
    if not frame or not name or (name in _REMOVERS and name != coroutine.__name__):
        return
    call = f"{coroutine.__qualname__}() at {frame.f_code.co_filename}:{frame.f_lineno}"
    # Increase the count of started puts, although this call is not a put. A `with item:` block
    # calls refuse_unawaited() only if that count changed during the block.
    _discarded[id(frame), id(frame.f_code)] = count_put(), call


@code_cache
def _discarded_callee(code: CodeType, offset: int) -> str | None:
    """Return "f" for a statement such as `f(...)`, `x.f(...)` or `f[key](...)`.

    `offset` must point to the instruction that discards the result of the call. For any other
    instruction, return None.
    """
    if code.co_code[offset] != dis.opmap["POP_TOP"]:
        return None
    earlier = [each for each in dis.get_instructions(code) if each.offset < offset]
    call = earlier.pop()
    if not call.opname.startswith("CALL") or not (span := call.positions):
        return None
    # The callee starts at the same source position as the call, whereas the arguments start later.
    loads = [
        each.argval
        for each in earlier
        if each.opname.startswith("LOAD_") and isinstance(each.argval, str) and each.positions
        if (each.positions.lineno, each.positions.col_offset) == (span.lineno, span.col_offset)
    ]
    return loads[-1] if loads else None


@code_cache
def statement_name(code: CodeType, offset: int) -> str | None:
    """Return "f" if the call in progress at `offset` is the statement `f(...)` or `x.f(...)`."""
    # Find the next instruction without `dis`, which is slow. Inline caches consist of zero bytes.
    rest = code.co_code[offset + 2 :].lstrip(b"\0")
    return _discarded_callee(code, len(code.co_code) - len(rest)) if rest else None


def refuse_unawaited(before: int) -> None:
    """Raise UnsettledItem if a caller has discarded a coroutine since it received its item.

    `before` is the value of `uncommitted.puts_started()` when the item was received. That counter
    also increases with each discarded coroutine.
    """
    for frame, _ in walk_stack(sys._getframe()) if _discarded else ():
        number, call = _discarded.get((id(frame), id(frame.f_code)), (0, ""))
        if number > before:
            raise UnsettledItem(
                f"the code that processed the item called {call} without `await`, so that call "
                "never ran. Nothing was acked. Await the call, or pass it to asyncio.run() in "
                "synchronous code"
            )
