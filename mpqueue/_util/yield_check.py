"""Prevent an item from being acked merely because a generator was resumed.

A generator that yields inside `with item:` leaves the block when its caller asks for the next
value. That request does not prove that the previous value was processed: `list()`, `batched()` and
worker pools all read ahead. Generators that implement a context manager are safe, because they are
resumed only when the caller's own block ends. PEP 789 describes the same problem for cancel scopes.

The same applies to a generator that yields between get() and task_done().
"""

from __future__ import annotations

import dis
import sys
from functools import lru_cache
from types import CodeType, FrameType

from mpqueue._util.control_flow import ControlFlow
from mpqueue.exceptions import UnsettledItem

_ENTER = ("__enter__", "__aenter__")
_EXIT = ("__exit__", "__aexit__")
# The instructions between the call to __aenter__ and the body of an `async with` block.
_AWAIT = ("SEND", "YIELD_VALUE", "RESUME", "JUMP_BACKWARD_NO_INTERRUPT", "END_SEND")


def refuse_yield(depth: int = 0) -> None:
    """Raise UnsettledItem if the `with` block that will settle the item contains a yield.

    The check applies to the innermost `with` block on the call stack, so it also works if the item
    is entered through a wrapper or an `ExitStack`.

    Args:
        depth: The number of frames to skip, starting with the caller's.
    """
    frame: FrameType | None = sys._getframe(1 + depth)
    while frame is not None:
        code, caller = frame.f_code, frame.f_back
        yields = None if code.co_name in _ENTER else _block_yields(code, frame.f_lasti)
        if yields is not None:
            if not yields:
                return
            if caller is None or caller.f_code.co_name not in _ENTER:
                raise UnsettledItem(
                    f"{code.co_qualname}() yields inside the `with` block at {code.co_filename}:"
                    f"{frame.f_lineno}, which would ack as soon as the next value is requested, "
                    "even if the previous one has not been processed. Nothing was acked. Yield "
                    "the item itself, and use `with item:` in the code that processes it"
                )
        frame = caller


@lru_cache(maxsize=128)
def _block_yields(code: CodeType, offset: int) -> bool | None:
    """Return whether the innermost `with` block after the call at `offset` contains a yield.

    Return None if there is no such block.

    An instruction is inside the block if an exception there would reach the block's handler.
    """
    bytecode = dis.Bytecode(code)
    entries = bytecode.exception_entries  # type: ignore[attr-defined]

    def handlers(at: int) -> list[int]:
        for entry in entries:
            if entry.start <= at < entry.end:
                return [entry.target, *handlers(entry.target)]
        return []

    body = next(each for each in bytecode if each.offset > offset and each.opname not in _AWAIT)
    # The handler of a `with` block starts with the two bytes of PUSH_EXC_INFO.
    exits = {each.offset - 2 for each in bytecode if each.opname == "WITH_EXCEPT_START"}
    block = next((target for target in handlers(body.offset) if target in exits), None)
    if block is None:
        return None
    return any(block in handlers(each.offset) for each in bytecode if _follows_yield(each))


def _follows_yield(instruction: dis.Instruction) -> bool:
    # The low bits of RESUME's argument are 1 after `yield`, 2 after `yield from` and 3 after
    # `await`. See the documentation of the dis module.
    return instruction.opname == "RESUME" and (instruction.arg or 0) & 3 in (1, 2)


def refuse_task_done(frame: FrameType, gets: frozenset[int]) -> None:
    """Raise UnsettledItem if a generator can yield between get() and this task_done() call.

    Args:
        frame: The generator's frame, which is calling task_done().
        gets: The offsets at which the generator has called get().
    """
    code, caller = frame.f_code, frame.f_back
    if caller is not None and caller.f_code.co_name in _EXIT:
        return
    if _yields_between(code, gets, frame.f_lasti):
        raise UnsettledItem(
            f"{code.co_qualname}() can yield between get() and the task_done() call at "
            f"{code.co_filename}:{frame.f_lineno}, which would ack as soon as the next value is "
            "requested, even if the previous one has not been processed. Nothing was acked. Call "
            "task_done() in the code that processes the value"
        )


@lru_cache(maxsize=128)
def _yields_between(code: CodeType, starts: frozenset[int], end: int) -> bool:
    """Return whether some path from one of `starts` to `end` has a yield and no other start."""
    flow = ControlFlow(code)
    first, last = {flow.at(start) for start in starts}, flow.at(end)
    pending = [(each, False) for start in first for each in flow.successors(start)]
    seen = set()
    while pending:
        offset, yielded = state = pending.pop()
        if offset == last and yielded:
            return True
        if state not in seen and offset != last and offset not in first:
            seen.add(state)
            yielded = yielded or _follows_yield(flow.instructions[offset])
            pending += [(each, yielded) for each in flow.successors(offset)]
    return False
