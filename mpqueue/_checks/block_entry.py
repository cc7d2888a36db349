"""Run the checks that inspect a `with item:` block before it starts."""

import inspect
import sys
from types import CodeType, FrameType

from mpqueue._checks.background_work import candidate_blocks, refuse_background_work
from mpqueue._checks.block_resources import nested_blocks, watch_resources
from mpqueue._checks.early_exit import early_exits, refuse_early_exit
from mpqueue._checks.yield_check import refuse_yield

_GENERATOR_FLAGS = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR


def check_block(depth: int = 0) -> bool:
    """Raise UnsettledItem if the `with item:` block being entered would ack too early.

    If the block is allowed, also arrange to flush its files and check its database transactions
    before the ack.

    `depth` is the number of frames to skip, starting with the caller's. Return False if none of the
    calling function's blocks needs these checks. The caller can then omit later calls for that
    function.
    """
    frame = sys._getframe(1 + depth)
    if not _needs_check(frame.f_code):
        return False
    refuse_yield(1 + depth)
    refuse_early_ack(frame)
    watch_resources(frame)
    return True


def refuse_early_ack(frame: FrameType) -> None:
    """Raise UnsettledItem if `frame` is entering a block that can end before its work is done."""
    refuse_background_work(frame)
    refuse_early_exit(frame)


def _needs_check(code: CodeType) -> bool:
    # A generator can enter `with item:` through a helper function that calls __enter__() for it, so
    # such helpers need the check too. ExitStack.enter_context() is recognized by its name, because
    # its code does not mention `__enter__` from Python 3.15 on.
    enters = "__enter__" in code.co_names or code.co_name == "enter_context"
    if code.co_flags & _GENERATOR_FLAGS or enters:
        return True
    return bool(candidate_blocks(code) or early_exits(code) or nested_blocks(code))
