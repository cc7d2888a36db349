"""Decide whether the exception that ends a `with item:` block may have come from another item.

A failed block counts as a delivery attempt, and an item becomes a dead letter after its last
attempt. If another item may have caused the failure of that last attempt, the item is first retried
with no other item in flight.

This module also reports deliveries that ended without progress, for example through sys.exit() or
an expired lease.
"""

import os
import sys
import threading
import time
from collections import deque
from typing import Any
from weakref import WeakSet

from mpqueue._checks.call_stack import running_loop
from mpqueue._checks.interrupts import was_signaled
from mpqueue._native import interrupts, is_shutdown, signals_handled
from mpqueue._util import log

RELEASE_LOOP = 1000  # Releasing one item this many times in a row causes a warning.
# If the application keeps re-entering a `with item:` block whose delivery has ended,
# throttle_retry() starts to sleep after this many retries. The value must not exceed 127, where the
# C extension stops counting the retries.
_RETRY_LOOP = 100
_RETRY_PAUSE_S = 0.01
_EXIT_STACKS = ("ExitStack.__exit__", "AsyncExitStack.__aexit__")
# The event loops in which is_shared() has found several canceled tasks during the loop's current
# iteration. Without this cache, every canceled task would list all tasks, in quadratic time.
_canceling_loops: WeakSet[Any] = WeakSet()


class _Exits(threading.local):
    """The recent items whose `with` block ended in sys.exit() in this thread: (queue UUID, seq)."""

    def __init__(self) -> None:
        self.items: deque[tuple[object, int]] = deque(maxlen=1024)


_exits = _Exits()
os.register_at_fork(after_in_child=lambda: _exits.items.clear())


def is_shutdown_since(error: object, signals: int) -> bool:
    """Return whether `error` comes from an orderly shutdown, such as Ctrl-C, instead of a failure.

    The result is True in two cases:

    - The native is_shutdown() recognizes `error`, as it does for KeyboardInterrupt or sys.exit(0).
    - `error` is a cancellation, and SIGINT or SIGTERM was handled after the item was delivered.

    is_shutdown_since() in native/python/checks/interrupts.c applies the same rule.

    Args:
        error: The exception, or None for a cancellation that the application has caught. Anything
            other than an Exception or SystemExit counts as a cancellation.
        signals: The value of signals_handled() when the item was delivered.
    """
    canceled = not isinstance(error, Exception | SystemExit)
    return (canceled and signals_handled() != signals) or is_shutdown(error)


def is_shared(error: object, depth: int = 0) -> bool:
    """Return whether `error` may be ending the `with item:` blocks of several items at once.

    This is the case if an `ExitStack` exits the block, because the stack may hold other items.

    It is also the case if several tasks are being canceled together. Without a running asyncio
    loop, as under Trio, the other tasks cannot be inspected, so they are assumed to be canceled
    too. Every exception other than an Exception or SystemExit is treated as a cancellation.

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
    if _group_is_aborting(this):
        # The task's group has canceled all of its tasks. The search below could miss the other
        # tasks, because they may have ended already.
        return True
    if loop not in _canceling_loops:
        if not any(task.cancelling() for task in asyncio.all_tasks(loop) if task is not this):
            return False
        _canceling_loops.add(loop)
        loop.call_soon(_canceling_loops.discard, loop)
    return True


def is_repeated_exit(uuid: object, seq: int, error: object) -> bool:
    """Return whether `error` is this thread's second sys.exit() in the `with` block of item `seq`.

    An exit normally counts as a shutdown, which returns the item to the queue without a backoff. A
    second exit for the same item shows that the first did not stop the thread, for example because
    an executor caught it. The second exit must count as a failure, or the item would be retried in
    a busy loop.
    """
    if not isinstance(error, SystemExit) or "_mpqueue_reported" in vars(error) or was_signaled():
        return False
    if not (is_repeated := (uuid, seq) in _exits.items):
        _exits.items.append((uuid, seq))
    return is_repeated


def report_exit(path: object, error: object) -> None:
    """Warn once that an item was left unacked, if `error` comes from sys.exit(0).

    An item whose work ends in sys.exit(0) stays queued. If the item itself caused the exit, as a
    sentinel does, it will also stop every later consumer, each time with the exit status 0. An exit
    that follows SIGINT or SIGTERM is not reported.
    """
    if not isinstance(error, SystemExit) or error.code or "_mpqueue_reported" in vars(error):
        return
    if not (interrupts() or is_shutdown_since(None, 0)):
        vars(error)["_mpqueue_reported"] = True
        log.warn(
            "%s: sys.exit() was called before an item was acked, so the item stays queued. If the "
            "item is a sentinel that tells the consumer to exit, it will also stop the next "
            "consumer. Ack such an item before calling sys.exit()",
            path,
        )


def report_expiry(path: str, seq: int) -> None:
    """Log that a lease has expired, which may be the only sign of a job that hangs."""
    log.warn_rarely(
        "%s: the lease of item %d expired, but its job may still occupy a worker. If the job is "
        "slow, increase lease_timeout or call item.extend_lease(). If it hangs, give it a timeout "
        "or set max_attempts",
        path,
        seq,
    )


def report_lost_lease(path: str, seq: int) -> None:
    """Log that an ack or nack had no effect, because the item's lease had expired."""
    log.warn(
        "%s: a delivery of item %d ended without an ack or nack, because the item was redelivered "
        "or moved after its lease expired. For slow jobs, increase lease_timeout",
        path,
        seq,
    )


def report_reentry(path: str, seq: int) -> None:
    """Log that a `with item:` block was entered for an item that is already acked.

    Entering such a block also raises an exception. However, the block may run in an executor whose
    results the application never reads, so the exception could go unnoticed.
    """
    log.warn(
        "%s: a `with item:` block was entered for item %d, but other code has acked the item, so "
        "its work may be lost. If you pass an item to a thread or task, use `with item:` only in "
        "the code that does the work, and not around the call that submits it",
        path,
        seq,
    )


def report_closed(path: str) -> None:
    """Log that the application has used an item after its consumer was closed.

    This covers entering or leaving `with item:`, and acking the item. The operation also raises an
    exception, but the application may never see it if the code runs in an executor. Nothing is
    logged after Ctrl-C or SIGTERM, because a program that was asked to stop need not wait for its
    workers.
    """
    if not was_signaled():
        log.warn(
            "%s: the consumer was closed before work on its items had finished, so they cannot be "
            "acked and will be delivered again. Wait for the workers before closing the consumer "
            "or the queue, as in `with q.consumer() as consumer, ThreadPoolExecutor() as pool:`",
            path,
        )


def throttle_retry(path: str, seq: int, acked: bool, refusals: int) -> None:
    """Warn that the application keeps retrying a `with item:` block whose delivery has ended.

    Each retry raises StaleItem, and `refusals` is the number of earlier retries. A retry decorator
    hides StaleItem, and may retry forever without a delay. To limit the CPU use of such a loop,
    this function also sleeps briefly. It does not sleep for the first _RETRY_LOOP retries, because
    sleeping can block an event loop.

    If the item is already `acked`, the warning is omitted, because report_reentry() logs its own.
    """
    if refusals >= _RETRY_LOOP:
        time.sleep(_RETRY_PAUSE_S)
    if acked:
        return
    log.warn_rarely(
        "%s: the `with` block of item %d is being retried, but it cannot run again because the "
        "delivery has ended. A block that raises returns its item to the queue. Move the retries "
        "inside the block, or remove them and let the queue redeliver the item",
        path,
        seq,
    )


def report_suspect(path: str, seq: int) -> None:
    """Log that items which failed together are being retried one at a time, to find the cause."""
    log.warn(
        "%s: item %d reached max_attempts while other items were in flight. To find out which item "
        "causes the failures, such items are retried one at a time. Other deliveries pause for a "
        "limited time during each retry",
        path,
        seq,
    )


def report_release_loop(path: str, seq: int) -> None:
    """Log that one item keeps being released. This may be deliberate, so it is not an error."""
    log.warn_rarely(
        "%s: item %d was released %d times in a row. release() now sleeps briefly and, except in "
        "strict order, lets other items go first. To retry an item later, pass a delay",
        path,
        seq,
        RELEASE_LOOP,
    )


def _group_is_aborting(task: Any) -> bool:
    """Return whether `task` belongs to a TaskGroup that has canceled all of its tasks."""
    callbacks = getattr(task, "_callbacks", None) or ()
    return any(getattr(getattr(call, "__self__", None), "_aborting", 0) for call, _ in callbacks)
