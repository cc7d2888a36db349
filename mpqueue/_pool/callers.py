"""Decide whether a job is responsible for the code that is running, even in an executor's thread.

A job's own thread and tasks, including its `to_thread()` calls, inherit its context. Other calls in
a `ThreadPoolExecutor` do not. Such a call becomes part of the job that submitted it once that job
has received its outcome. Until then, it may be background work that the job does not depend on.
"""

import functools
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from traceback import walk_stack
from typing import Any

from mpqueue._pool import job
from mpqueue._pool.import_hooks import after_import


@dataclass(eq=False)
class Caller:
    """A job's own code, background code, or one executor call."""

    submitter: Caller | None = None
    thread: int = 0  # The thread that submitted the call.
    fields: job.JobTuple | None = None  # The job that was running when the call was submitted.
    is_awaited: bool = False

    @property
    def is_job(self) -> bool:
        """Whether the code is part of a job. For an executor call, this can become true later."""
        return self.is_awaited and (self.submitter is None or self.submitter.is_job)


_JOB = Caller(is_awaited=True)
BACKGROUND = Caller()
"""The caller of code that no job runs or submits, such as a thread that an initializer starts."""


def current() -> Caller:
    """Return the `Caller` of the calling code."""
    if job.is_caller():
        return _JOB
    for frame, _ in walk_stack(sys._getframe()):
        if frame.f_code.co_qualname == "_WorkItem.run":
            future = getattr(frame.f_locals.get("self"), "future", None)
            return getattr(future, "_mpqueue_caller", BACKGROUND)
    return BACKGROUND


def merge_calls(found: set[Caller]) -> None:
    """Replace each executor call in `found` with the job or `BACKGROUND`, when a job has ended."""
    for each in found - {_JOB, BACKGROUND}:
        found.add(_JOB if each.is_job else BACKGROUND)
        found.remove(each)


def watch_executors() -> None:
    """Record which jobs submit executor calls, and whether they receive the outcomes."""
    after_import("concurrent.futures.thread", _watch)


def _watch(module: Any) -> None:
    # Label the future instead of wrapping the submitted function, because the checks in
    # `mpqueue._checks` examine that function and its position in the stack.
    initialize = module._WorkItem.__init__

    def label(item: Any, future: Any, *args: Any, **kwargs: Any) -> None:
        initialize(item, future, *args, **kwargs)
        submitter = current()
        if submitter is _JOB or (job.running is not None and submitter.fields is job.running):
            future._mpqueue_caller = Caller(submitter, threading.get_ident(), job.running)

    module._WorkItem.__init__ = label
    # In Python 3.15, run_in_executor() reads the outcome with _get_snapshot().
    for name in {"result", "exception", "_get_snapshot"} & vars(Future).keys():
        setattr(Future, name, _recording_outcome(getattr(Future, name)))


def _recording_outcome(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def call(future: Any, /, *args: Any, **kwargs: Any) -> Any:
        try:
            return method(future, *args, **kwargs)
        finally:
            caller = getattr(future, "_mpqueue_caller", None)
            if caller and caller.thread == threading.get_ident() and caller.fields is job.running:
                caller.is_awaited = future.done()
            del future  # Avoid a reference cycle through the traceback of the call's exception.

    return call
