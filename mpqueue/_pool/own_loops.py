"""Keep `asyncio.run()` in a job from canceling the tasks that the application has started.

When its main coroutine returns, `asyncio.run()` silently cancels all other tasks, and the job would
be acked without their work. The worker therefore waits for them first, as for the tasks of an
`async def` handler.

Each call has a new event loop, so a client's background tasks cannot outlive the job. Waiting for
them would fail every job. Two kinds of tasks are therefore still canceled: those that a library has
started, and those whose coroutine returns only if it is canceled, such as a `while True` loop.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import sys
import time
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any

from mpqueue._checks.code_cache import code_cache
from mpqueue._checks.control_flow import ControlFlow
from mpqueue._pool import completion, job

_INSTALLED = re.compile(rf"{re.escape(os.path.dirname(os.__file__))}/|.*/(site|dist)-packages/")
_RETURNS = ("RETURN_VALUE", "RETURN_CONST")
# These modules run the event loop and its callbacks, so their callers did not create the task.
_LOOP_MODULES = ("asyncio.events", "asyncio.runners")


def install(handler: Callable[..., Any]) -> None:
    """Make each `with asyncio.Runner()` block in a job wait for the application's tasks."""
    import asyncio

    while isinstance(handler, functools.partial):
        handler = handler.func
    package, pid = _package(getattr(handler, "__module__", "")), os.getpid()
    runner_class: Any = asyncio.Runner
    enter, leave = runner_class.__enter__, runner_class.__exit__

    def track_and_enter(runner: Any) -> Any:
        enter(runner)
        if job.running and os.getpid() == pid:
            runner._mpqueue_tasks = _track_tasks(runner.get_loop(), package)
        return runner

    def wait_and_leave(runner: Any, kind: Any, *details: Any) -> None:
        try:
            if kind is None and (tasks := getattr(runner, "_mpqueue_tasks", None)):
                _wait(runner, tasks)
        finally:
            leave(runner, kind, *details)

    runner_class.__enter__, runner_class.__exit__ = track_and_enter, wait_and_leave


def _track_tasks(loop: Any, package: str) -> set[Any]:
    """Return a set that always holds the application's unfinished tasks in `loop`."""
    tasks: set[Any] = set()
    original = loop.create_task

    def create_task(*args: Any, **options: Any) -> Any:
        task = original(*args, **options)
        if _is_application(sys._getframe(1), package):
            tasks.add(task)
            task.add_done_callback(tasks.discard)
        return task

    # Override the method, because the application may install its own task factory.
    with contextlib.suppress(AttributeError):
        loop.create_task = create_task
    return tasks


def _wait(runner: Any, tasks: set[Any]) -> None:
    """Run the loop until the tasks have ended. Raise StillRunning if that takes too long."""
    import asyncio

    seconds = completion.wait_limit()
    deadline = time.monotonic() + seconds
    while pending := [task for task in tasks if not task.done() and _must_finish(task)]:
        if (left := deadline - time.monotonic()) <= 0:
            raise completion.StillRunning(
                f"{completion.task_name(pending[0])} was still running {seconds:.3g} seconds after "
                "the main coroutine of asyncio.run() returned; await or cancel it"
            )
        runner.run(asyncio.tasks.wait(pending, timeout=left))


def _must_finish(task: Any) -> bool:
    code = getattr(task.get_coro(), "cr_code", None)
    return not task.cancelling() and (code is None or _can_return(code))


@code_cache
def _can_return(code: CodeType) -> bool:
    """Return whether a coroutine can return without being canceled."""
    flow = ControlFlow(code)
    stops = flow.except_clauses({"CancelledError"})
    if "suppress" not in code.co_names:  # Other context managers rarely swallow an exception.
        stops |= flow.named("WITH_EXCEPT_START")
    reached = flow.reachable([0], stops, raising=True)
    return any(flow.instructions[offset].opname in _RETURNS for offset in reached)


def _is_application(frame: FrameType | None, package: str) -> bool:
    """Return whether the code that called asyncio is in `package` or is not installed."""
    while frame is not None:
        module, path = frame.f_globals.get("__name__"), frame.f_code.co_filename
        if module in _LOOP_MODULES:
            break
        if _package(module) != "asyncio":
            return _package(module) == package or not _INSTALLED.match(path)
        frame = frame.f_back
    return False


def _package(module: object) -> str:
    return str(module).partition(".")[0]
