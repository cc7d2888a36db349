"""Decide whether the puts that wait for space leave no code that could settle an item.

Anything that is not recognized counts as able to settle one, so the put keeps waiting.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Container
from concurrent.futures.thread import _worker
from contextvars import ContextVar
from types import FrameType
from typing import Any

has_reserved = ContextVar("mpqueue_has_reserved", default=False)
"""Whether the current task, or the task that created it, has waited for an item."""

_WAITS_FOR_TASKS = (
    "Lock.acquire",
    "Semaphore.acquire",
    "Queue.put",
    "Queue.join",
    "TaskGroup.__aexit__",
    "TaskGroup._aexit",
)


def loop_is_stuck(blocked: Container[object]) -> bool:
    """Return whether no timer is set and each other task waits for `blocked` or for other tasks."""
    polling = set()
    for task in asyncio.all_tasks() - {asyncio.current_task()}:
        future, frames = getattr(task, "_fut_waiter", None), _frames(task.get_coro())
        if future is None or future.done():
            return False
        if future not in blocked and not _waits_for_tasks(future, frames):
            return False
        # The timer of `async for` only repeats the reserve, so it runs no application code.
        if any(frame.f_code.co_qualname == "_Items._next" for frame in frames):
            polling.add(id(future))
    timers = getattr(asyncio.get_running_loop(), "_scheduled", ())
    return all(each.cancelled() or polling & set(map(id, each._args)) for each in timers)


def _frames(coroutine: Any) -> list[FrameType]:
    """Return the frames of a suspended coroutine and of those that it awaits, innermost last."""
    frames = []
    while frame := getattr(coroutine, "cr_frame", None):
        frames.append(frame)
        coroutine = coroutine.cr_await
    return frames


def _waits_for_tasks(future: Any, frames: list[FrameType]) -> bool:
    awaited = getattr(future, "_children", [future])  # The future of gather() has children.
    if frames and (frame := frames[-1]).f_globals.get("__package__") == "asyncio":
        if frame.f_code.co_qualname in _WAITS_FOR_TASKS:
            return True
        if frame.f_code.co_qualname == "_wait":
            awaited = frame.f_locals["fs"]
    return all(isinstance(each, asyncio.Task) for each in awaited)


def other_threads_are_idle() -> bool:
    """Return whether every other thread belongs to an AsyncQueue or is an idle executor thread."""
    own = {each.ident for each in threading.enumerate() if each.name.startswith("mpqueue-aio")}
    own.add(threading.get_ident())
    return all(
        thread in own or frame.f_code is _worker.__code__
        for thread, frame in sys._current_frames().items()
    )
