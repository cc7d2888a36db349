"""Decide whether the exception that ends a `with item:` block may have come from another item.

Such a failure counts as a delivery attempt. If it was the item's last attempt, the item is retried
with no other item in flight before it can become a dead letter. This module also reports a
sys.exit() call that the item may have caused.
"""

from __future__ import annotations

import sys
from typing import Any

from mpqueue._native import interrupts, is_shutdown, signals_handled
from mpqueue._util import log, task_groups
from mpqueue._util.call_stack import running_loop
from mpqueue.exceptions import StaleItem

_EXIT_STACKS = ("ExitStack.__exit__", "AsyncExitStack.__aexit__")


def is_shutdown_since(error: object, signals: int) -> bool:
    """Apply the rule of is_shutdown_since() in native/python/checks/interrupts.h."""
    canceled = not isinstance(error, Exception | SystemExit)
    return (canceled and signals_handled() != signals) or is_shutdown(error)


def is_shared(error: object, depth: int = 0) -> bool:
    """Return whether `error` may be ending the blocks of several items.

    This is the case if an `ExitStack` exits the block, because the stack may hold other items.

    It is also the case for a cancellation that may affect several tasks. That is assumed if another
    asyncio task is being canceled too, or if no asyncio loop is running, as under Trio. Every
    exception other than an Exception or SystemExit is treated as a cancellation.

    Args:
        error: The exception that is ending the block.
        depth: The number of frames between the caller and the code that exits the block.
    """
    if sys._getframe(1 + depth).f_code.co_qualname in _EXIT_STACKS:
        return True
    if error is None or isinstance(error, Exception | SystemExit):
        return False
    if (loop := running_loop()) is None:  # Another library, such as Trio, has canceled the work.
        return True
    # Check whether another task is being canceled too. A timeout cancels only this task, but a task
    # group cancels all of its tasks when one of them fails.
    asyncio: Any = sys.modules["asyncio"]
    this = asyncio.current_task(loop)
    if task_groups.is_aborting(this):  # The other tasks may have ended already.
        return True
    return any(task.cancelling() for task in asyncio.all_tasks(loop) if task is not this)


def report_exit(path: object, error: object) -> None:
    """Log one warning if `error`, which left an item unacked, is a successful sys.exit() call.

    If the item itself caused the exit, it will stop every later consumer too, with no other sign of
    a problem. An exit that follows SIGINT or SIGTERM is not reported.
    """
    if not isinstance(error, SystemExit) or error.code or "_mpqueue_reported" in vars(error):
        return
    if not (interrupts() or is_shutdown_since(None, 0)):
        vars(error)["_mpqueue_reported"] = True
        log.warn(
            "%s: sys.exit() was called before an item was acked, so the item stays queued. If it "
            "is a sentinel, it will also stop the next consumer; ack it before calling sys.exit()",
            path,
        )


def report_lost_lease(error: BaseException) -> None:
    """Log the error of the ack at the end of a `with` block if it is StaleItem, or else raise it.

    Raising StaleItem could stop the worker that is processing the newer delivery.
    """
    if type(error) is not StaleItem:
        raise error
    log.warn("a `with` block ended without an ack: %s", str(error))
