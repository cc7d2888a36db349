"""Refuse task_done() in a generator that has yielded since it called get().

Resuming a generator does not prove that its previous value was processed, as `yield_check`
explains. A frame does not record its suspensions, so the interpreter is asked to report them.
Python 3.11 lacks `sys.monitoring`, so there a profile function runs from get() until the yield or
the task_done() call. Nothing is refused if a profiler has already installed its own.
"""

from __future__ import annotations

import dis
import functools
import inspect
import sys
import threading
from collections.abc import Iterator
from types import CodeType, FrameType
from typing import Any

from mpqueue.exceptions import UnsettledItem

_GENERATOR = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR
_YIELD_VALUE = dis.opmap["YIELD_VALUE"]
_AFTER_AWAIT = 3  # The low bits of the argument of RESUME, which follows YIELD_VALUE.
_UNASSIGNED_TOOLS = (3, 4)
_monitoring: Any = getattr(sys, "monitoring", None)

# A generator's frame is identified without a reference, which would keep its variables alive.
_Key = tuple[int, CodeType]


class _PerThread(threading.local):
    def __init__(self) -> None:
        self.awaited: dict[_Key, set[Suspensions]] = {}  # The watchers of each frame's next yield.


_this_thread = _PerThread()


class Suspensions:
    """Tracks whether the generators that called one queue's get() have yielded since then."""

    def __init__(self) -> None:
        self.used = False
        """Whether get() has ever been called inside a generator."""
        self.yielded: dict[_Key, bool] = {}

    def watch(self) -> None:
        """Watch for the next yield of every generator that is running in this thread."""
        for key, frame in _running_generators():
            self.used = True
            self.yielded[key] = False
            if _listen(frame.f_code):
                _this_thread.awaited.setdefault(key, set()).add(self)
        if self.used and _monitoring is None and _this_thread.awaited:
            sys.setprofile(sys.getprofile() or _on_profile_event)

    def refuse_resumed(self) -> None:
        """Raise UnsettledItem if a running generator has yielded since its last get()."""
        for key, frame in _running_generators():
            # A context manager is resumed only when its caller's block has ended.
            caller = frame.f_back.f_code.co_name if frame.f_back else ""
            if self.yielded.get(key) and caller not in ("__exit__", "__aexit__"):
                raise UnsettledItem(
                    f"{frame.f_code.co_qualname}() yields between get() and the task_done() call "
                    f"at {frame.f_code.co_filename}:{frame.f_lineno}, which would ack as soon as "
                    "the next value is requested, even if the previous one has not been processed. "
                    "Nothing was acked. Call task_done() in the code that processes the value"
                )

    def clear(self) -> None:
        """Stop watching, because no item is unfinished."""
        yielded, self.yielded = self.yielded, {}
        awaited = _this_thread.awaited
        for key in list(yielded):
            if others := awaited.pop(key, set()) - {self}:
                awaited[key] = others
        _stop_profiling_if_idle()


def _running_generators() -> Iterator[tuple[_Key, FrameType]]:
    frame = sys._getframe().f_back
    while frame is not None:
        if frame.f_code.co_flags & _GENERATOR:
            yield (id(frame), frame.f_code), frame
        frame = frame.f_back


def _listen(code: CodeType) -> bool:
    """Prepare to receive the yields of `code`, and return whether that is possible."""
    if _monitoring is None:
        return sys.getprofile() in (None, _on_profile_event)
    if (tool := _tool()) is not None:
        _monitoring.set_local_events(tool, code, _monitoring.events.PY_YIELD)
    return tool is not None


@functools.cache
def _tool() -> int | None:
    for tool in _UNASSIGNED_TOOLS:
        try:
            _monitoring.use_tool_id(tool, "mpqueue")
        except ValueError:  # The identifier is in use, possibly by another thread that got here.
            if _monitoring.get_tool(tool) != "mpqueue":
                continue
        _monitoring.register_callback(tool, _monitoring.events.PY_YIELD, _on_yield_event)
        return tool
    return None


def _on_yield_event(code: CodeType, offset: int, value: object) -> None:
    _left(sys._getframe(1), offset)


def _on_profile_event(frame: FrameType, event: str, value: object) -> None:
    if event == "return" and frame.f_code.co_flags & _GENERATOR:
        _left(frame, frame.f_lasti)
        _stop_profiling_if_idle()


def _left(frame: FrameType, offset: int) -> None:
    """Handle a generator that has yielded, awaited or ended.

    A yield is recorded in every `Suspensions` object that watches the generator. A yield or an end
    stops the watching, and an await is ignored.
    """
    key, awaited = (id(frame), frame.f_code), _this_thread.awaited
    if key not in awaited:
        return
    instructions = frame.f_code.co_code
    suspended = instructions[offset] == _YIELD_VALUE
    if suspended and instructions[offset + 3] & 3 == _AFTER_AWAIT:
        return
    for watcher in awaited.pop(key):
        if suspended and key in watcher.yielded:
            watcher.yielded[key] = True


def _stop_profiling_if_idle() -> None:
    if not _this_thread.awaited and sys.getprofile() is _on_profile_event:
        sys.setprofile(None)
