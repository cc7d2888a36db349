"""Detect that a call is made while an exception is propagating, as in a `finally` block."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from contextvars import ContextVar
from threading import get_ident
from types import CodeType, MethodType
from typing import Any, NamedTuple, TypeVar, cast
from weakref import WeakKeyDictionary, ref

from mpqueue._native import is_shutdown
from mpqueue._util.control_flow import ControlFlow

F = TypeVar("F", bound=Callable[..., Any])


class Unwinding(NamedTuple):
    """A propagating exception, and the thread in which it was raised."""

    error: BaseException
    thread: int


_forwarded: ContextVar[Unwinding | None] = ContextVar("mpqueue_unwinding", default=None)
# For each asyncio task, how often it was canceled, and the cancellation still in effect, if any.
_cancellations: WeakKeyDictionary[Any, tuple[int, Unwinding | None]] = WeakKeyDictionary()
# The canceled task, for the threads that inherit its context through asyncio.to_thread().
_canceled_task: ContextVar[ref[Any] | None] = ContextVar("mpqueue_canceled_task", default=None)


def current() -> Unwinding | None:
    """Return the exception that is ending the caller's work, if any.

    An exit or a cancellation always counts. An ordinary exception counts only if it will propagate,
    because an `except` block may finish the work. For example, `except Empty:` may write a batch.
    """
    error = sys.exception()
    if error is None:
        return _forwarded.get() or _cancellation()
    if isinstance(error, Exception) and (traceback := error.__traceback__):
        frame = traceback.tb_frame  # The frame that is handling the exception.
        if not _propagates(frame.f_code, frame.f_lasti):
            return _forwarded.get() or _cancellation()
    return Unwinding(error, get_ident())


def running_loop() -> Any:
    """Return the event loop that is running in this thread, or None, without importing asyncio."""
    asyncio: Any = sys.modules.get("asyncio")
    return asyncio._get_running_loop() if hasattr(asyncio, "current_task") else None


def _cancellation() -> Unwinding | None:
    """Return an asyncio cancellation that has ended the caller's work without propagating here.

    A worker may catch CancelledError to leave its loop, and a done callback never sees that
    exception.
    """
    if (loop := running_loop()) is None:
        # Check the task that started this thread. Since Python 3.14, `await to_thread(q.get)` does
        # not suspend that task if get() is quick.
        task = (reference := _canceled_task.get()) and reference()
        return None if task is None else _cancellations[task][1]
    asyncio: Any = sys.modules["asyncio"]
    task = asyncio.current_task(loop)
    if task is None:
        return Unwinding(asyncio.CancelledError(), get_ident()) if is_shutdown(None) else None
    if not (requests := task.cancelling()):
        return None
    known, found = _cancellations.get(task, (0, None))
    if requests > known:
        found = Unwinding(asyncio.CancelledError(), get_ident())
        _cancellations[task] = requests, found
        _canceled_task.set(ref(task))
        # If the task continues after its next suspension, it has recovered from the cancellation.
        loop.call_soon(_cancellations.__setitem__, task, (requests, None))
    return found


@functools.lru_cache(maxsize=128)
def _propagates(code: CodeType, offset: int) -> bool:
    """Return whether the exception handler that is running at `offset` passes the exception on.

    A `finally` block and the exit of a `with` block lead to RERAISE. An `except` block leads to
    POP_EXCEPT, unless it always raises.
    """
    flow = ControlFlow(code)
    pending, seen, handled = [flow.at(offset)], set(), False
    while pending:
        offset = pending.pop()
        name = flow.instructions[offset].opname
        if name == "RERAISE":
            return True
        if name == "POP_EXCEPT":
            handled = True
        elif offset not in seen:
            seen.add(offset)
            pending += flow.successors(offset)
    return not handled


class _Forwarding:
    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method
        functools.update_wrapper(self, method)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._method(*args, **kwargs)

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        if instance is None:
            return self._method
        bound = MethodType(self._method, instance)
        if (found := current()) is None:
            return bound

        @functools.wraps(bound)
        def call(*args: Any, **kwargs: Any) -> Any:
            token = _forwarded.set(found)
            try:
                return bound(*args, **kwargs)
            finally:
                _forwarded.reset(token)

        return call


def forwarding(method: F) -> F:
    """Make a method remember the exception that was propagating when it was looked up.

    `current()` returns that exception inside the method, even if it runs in another thread. In
    `finally: await asyncio.to_thread(q.task_done)`, only the lookup runs in the canceled task.
    """
    return cast(F, _Forwarding(method))
