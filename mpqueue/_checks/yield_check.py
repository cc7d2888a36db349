"""Prevent an item from being acked merely because a generator was resumed.

A generator that yields inside `with item:` leaves the block when its caller asks for the next
value. That request does not prove that the previous value was processed: `list()`, `batched()` and
worker pools all read ahead. Generators that implement a context manager are safe, because they are
resumed only when the caller's own block ends. PEP 789 describes the same problem for cancel scopes.
"""

import dis
import sys
from types import CodeType, FrameType

from mpqueue._checks.code_cache import code_cache
from mpqueue._checks.control_flow import ControlFlow
from mpqueue.exceptions import UnsettledItem

COROUTINE_ADVICE = (
    "If the function uses `yield` to wait, as with Twisted's inlineCallbacks or Tornado's "
    "gen.coroutine, use `async def` and `await` instead"
)
_ENTER = ("__enter__", "__aenter__")
# The instructions between the call to __aenter__ and the body of an `async with` block.
_AWAIT = ("SEND", "YIELD_VALUE", "RESUME", "JUMP_BACKWARD_NO_INTERRUPT", "END_SEND")


def refuse_yield(depth: int = 0) -> None:
    """Raise UnsettledItem if the `with` block that will settle the item contains a yield.

    The check applies to the innermost `with` block on the call stack, so it also works if the item
    is entered through a wrapper or an `ExitStack`. There are two exceptions:

    - A `@contextmanager` generator may yield inside the block. The `with` block that uses that
      generator is then checked instead.
    - Any generator may yield a constant, because that cannot pass the item to the caller.

    Args:
        depth: The number of frames to skip, starting with the caller's.
    """
    frame: FrameType | None = sys._getframe(1 + depth)
    while frame is not None:
        code, caller = frame.f_code, frame.f_back
        is_manager = caller is not None and caller.f_code.co_name in _ENTER
        yields = None if code.co_name in _ENTER else _block_yields(code, frame.f_lasti, is_manager)
        if yields is False:
            return
        if yields and not is_manager:
            raise UnsettledItem(
                f"{code.co_qualname}() yields inside the `with` block at {code.co_filename}:"
                f"{frame.f_lineno}, which would ack as soon as the next value is requested, "
                "even if the previous one has not been processed. Nothing was acked. Yield "
                "the item itself, and use `with item:` in the code that processes it. If the "
                "caller always finishes with one value before it requests the next, as a WSGI "
                "server does, you can instead remove the block and call item.ack() after the "
                "yield. " + COROUTINE_ADVICE
            )
        frame = caller


@code_cache
def _block_yields(code: CodeType, offset: int, constants: bool) -> bool | None:
    """Return whether the `with` block of the call at bytecode `offset` contains a yield.

    If the call is the `__enter__()` of a `with` statement, examine that statement's block.
    Otherwise, examine the innermost `with` block around the call, and return None if there is none.
    A yield of a constant, such as a bare `yield`, counts only if `constants` is true.

    An instruction is inside the block if an exception there would reach the block's handler.
    """
    flow = ControlFlow(code)
    bytecode, handlers = flow.instructions.values(), flow.handlers_of
    body = next(each for each in bytecode if each.offset > offset and each.opname not in _AWAIT)
    # Find the exception handler of each `with` block. It starts with PUSH_EXC_INFO, which is two
    # bytes long and is followed by WITH_EXCEPT_START.
    exits = {at - 2 for at in flow.named("WITH_EXCEPT_START")}
    block = next((target for target in handlers(body.offset) if target in exits), None)
    if block is None:
        return None
    return any(
        block in handlers(each.offset) and (constants or not flow.yields_constant(each.offset))
        for each in filter(follows_yield, bytecode)
    )


def follows_yield(instruction: dis.Instruction) -> bool:
    """Return whether this is the instruction at which a generator resumes after a yield."""
    # The low bits of RESUME's argument are 1 after `yield`, 2 after `yield from` and 3 after
    # `await`. See the documentation of the dis module.
    return instruction.opname == "RESUME" and (instruction.arg or 0) & 3 in (1, 2)
