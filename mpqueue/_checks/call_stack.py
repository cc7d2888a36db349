"""Find the code on whose behalf the current function is running.

The call stack of a thread that runs `await asyncio.to_thread(function)` ends in the executor. This
module extends it with the coroutines that are waiting for the function. asyncio has no public way
to find those coroutines, so this module reads its private attributes. If the attributes are
missing, the coroutines are left out of the stack.

asyncio.shield() runs a coroutine in a new task. If the calling task is handling an exception, this
module treats the new task as handling that exception too, as if the coroutine had been awaited
directly.
"""

import functools
import gc
import sys
import threading
import time
import weakref
from collections.abc import Iterable
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from traceback import walk_stack
from types import AsyncGeneratorType, CodeType, CoroutineType, FrameType
from typing import Any

from mpqueue._util.deadlines import monotonic

_OWN_PACKAGES = ("mpqueue._core", "mpqueue._checks")
# The packages whose frames do not count as application code. An event loop or executor runs many
# unrelated calls in one thread, so its frames do not show on whose behalf a call is running.
_RUNNERS = sys.stdlib_module_names | {"mpqueue", "anyio", "trio", "outcome", "uvloop"}
# How long an executor's thread waits for the task that submitted its call to reach the `await`.
_SUSPEND_SECONDS = 1.0
_LOOP_RUNNERS = "BaseEventLoop.run_forever", "Runner.run"
# The cache of calling_task(): weak references to the future of this thread's latest executor call,
# and to the task that awaits that call.
_last_call = threading.local()
_other_task = threading.local()  # The cache of is_only_task().

Sites = list[tuple[CodeType, int]]
"""The code and current bytecode offset of some functions on a call stack, outermost first."""


@dataclass(slots=True)
class Stack:
    """The frames of a function's callers, and the task on whose behalf they are running."""

    frames: list[FrameType]  # Innermost first, including the frames of awaiting coroutines.
    task: Any  # The asyncio or Trio task that is waiting for this thread, or None.
    # The exception that the coroutines awaiting this thread or task are handling, or None.
    error: BaseException | None

    @property
    def caller(self) -> CodeType | None:
        """The code of the innermost caller, or None in a thread that C code has started."""
        return self.frames[0].f_code if self.frames else None

    def sites(self, limit: int | None = None) -> Sites:
        """Return the code and bytecode offset of the innermost `limit` callers, outermost first."""
        return [(frame.f_code, frame.f_lasti) for frame in reversed(self.frames[:limit])]


def capture(depth: int) -> Stack:
    """Return the current call stack, extended with any coroutines that await this thread.

    The stack omits this function and its nearest `depth` callers. It also omits the next frames, up
    to the first one that is outside mpqueue's packages `_core` and `_checks`.

    In an executor's thread, the call may wait briefly for the submitting task to reach its `await`.

    The result's `error` is the exception that the awaiting coroutines are handling, or None. That
    exception is determined only once for each asyncio task or executor call, and later calls reuse
    that value.
    """
    frame = sys._getframe(depth).f_back
    while frame is not None and frame.f_globals.get("__package__") in _OWN_PACKAGES:
        frame = frame.f_back
    frames = []
    while frame is not None:
        frames.append(frame)
        frame = frame.f_back
    if loop := running_loop():
        task = sys.modules["asyncio"].current_task(loop)
        if task and (error := _inherited_error(task)) is not None:
            return Stack(frames, None, error)
    if (work := _work_item(reversed(frames))) is not None:
        future = work.future
    elif (task := _trio_task(frames)) is not None:
        awaiting, error = _suspended_stack(task.coro)
        return Stack(frames + awaiting, task, error)
    elif (future := _anyio_future(frames)) is None:
        return Stack(frames, None, None)
    task = _awaiting_task(future, work)
    awaiting, error = _suspended_stack(task.get_coro()) if task else ([], None)
    inherited = task and _inherited_error(task)
    # One executor call can run capture() several times. Save the awaiting task's exception the
    # first time, and report the same one afterward. A later failure of that task, such as a
    # timeout, then does not count as a failure of the work in this thread.
    future._mpqueue_error = error = getattr(future, "_mpqueue_error", error or inherited)
    return Stack(frames + awaiting, task, error)


def _work_item(frames: Iterable[FrameType]) -> Any:
    """Return the `_WorkItem` of the ThreadPoolExecutor call that runs in this thread, or None."""
    for frame in frames:
        if frame.f_code.co_qualname == "_WorkItem.run" and _package(frame) == "concurrent":
            return frame.f_locals["self"]
    return None


def _in_asyncio_executor() -> bool:
    """Return whether this thread belongs to asyncio's default executor.

    The test uses the thread's name, so it does not recognize the default executor of uvloop.
    """
    return threading.current_thread().name.startswith("asyncio_")


def _resembles_to_thread(work: Any) -> bool:
    """Return whether an executor's call is a `partial(context.run, ...)`, as in to_thread()."""
    call = work.task[0]
    context = type(call) is functools.partial and getattr(call.func, "__self__", None)
    return type(context) is Context


def _to_thread_is_submitting() -> bool:
    """Return whether any thread is executing asyncio.to_thread() and has not reached its await."""
    if not sys._is_gil_enabled():  # Reading the frames of a running thread could crash Python.
        return False
    return any(
        frame.f_code.co_name == "to_thread" and _package(frame) == "asyncio"
        for innermost in sys._current_frames().values()
        for frame, _ in walk_stack(innermost)
    )


def runs_canceled_call(depth: int) -> bool:
    """Return whether this thread is running an executor call whose asyncio future was canceled.

    For example, after `wait_for(to_thread(q.get), 1)` times out, get() keeps running, but nothing
    receives its result.

    `depth` is the number of stack frames between this function and the executor.
    """
    frame = sys._getframe(depth).f_back
    if frame and frame.f_code.co_qualname == "WorkerContext.run":
        frame = frame.f_back
    if frame is None or frame.f_code.co_qualname != "_WorkItem.run":
        return False
    wrapper = _wrapper(frame.f_locals["self"].future)
    return wrapper is not None and bool(wrapper.cancelled())


def _suspended_stack(coroutine: Any) -> tuple[list[FrameType], BaseException | None]:
    """Return a suspended coroutine's frames, innermost first, and the exception that it handles."""
    link, error = coroutine, None
    frames: list[FrameType] = []
    while link is not None:
        if not isinstance(link, CoroutineType | AsyncGeneratorType):
            # `link` may be the awaitable that an asynchronous generator's __anext__() returned. No
            # attribute leads from that awaitable to the generator, so search its references.
            link = next((x for x in gc.get_referents(link) if type(x) is AsyncGeneratorType), None)
            continue
        # Find the exception that the suspended coroutine is handling, if any. gc.get_referents()
        # lists it last.
        if isinstance(last := gc.get_referents(link)[-1], BaseException):
            error = last
        if isinstance(link, CoroutineType):
            frame, link = link.cr_frame, link.cr_await
        else:
            frame, link = link.ag_frame, link.ag_await
        if frame is not None:
            frames.insert(0, frame)
    return frames, error


def _inherited_error(task: Any) -> BaseException | None:
    """Return the exception being handled by the task that awaits `task`, or None.

    For example, if another task runs `finally: await shield(cleanup())` after an error, that error
    is the result for the task that runs cleanup(). Only a wait through shield() or wait_for() is
    considered.

    The first result for each task is saved and reused. Suppose that `task` has already called
    get(), and only then does another task fail and await `task`. That failure is unrelated to the
    work of `task`, so the result stays None.
    """
    if not hasattr(task, "_mpqueue_error"):
        waiter = _task_awaiting(_guarding_future(task))
        task._mpqueue_error = waiter and (
            _suspended_stack(waiter.get_coro())[1] or _inherited_error(waiter)
        )
    error: BaseException | None = task._mpqueue_error
    return error


def _guarding_future(future: Any) -> Any:
    """Return the future that shield() or wait_for() has created to wait for `future`, or None."""
    for callback, _ in getattr(future, "_callbacks", None) or ():
        if getattr(getattr(callback, "func", None), "__name__", "") == "_release_waiter":
            return callback.args[0]
        if getattr(callback, "__qualname__", "") == "shield.<locals>._inner_done_callback":
            return _closure_value(callback, "outer")
    return None


def _task_awaiting(future: Any) -> Any:
    """Return a task that awaits `future`, directly or through shield() or wait_for(), or None."""
    for callback, _ in getattr(future, "_callbacks", None) or ():
        if isinstance(task := getattr(callback, "__self__", None), sys.modules["asyncio"].Task):
            return task
    return (outer := _guarding_future(future)) and _task_awaiting(outer)


def _task_in_wait(future: Any) -> Any:
    """Return a task that is suspended in `asyncio.wait([future])`, or None.

    Ignore a task that waits for several futures. Each of those futures is an independent job, so
    the task's exception says nothing about the outcome of `future`.
    """
    for callback, _ in getattr(future, "_callbacks", None) or ():
        if getattr(callback, "__qualname__", "") == "_wait.<locals>._on_completion":
            task = _task_awaiting(_closure_value(callback, "waiter"))
            frames = _suspended_stack(task.get_coro())[0] if task else []
            if frames and frames[0].f_locals.get("fs") == {future}:
                return task
    return None


def _closure_value(function: Any, name: str) -> Any:
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    return cells[name].cell_contents if name in cells else None


def is_application(frame: FrameType) -> bool:
    """Return whether the frame is outside the standard library, mpqueue, AnyIO, Trio and uvloop."""
    return _package(frame) not in _RUNNERS


def is_application_module(name: str) -> bool:
    """Return whether a module is outside the standard library, mpqueue, AnyIO, Trio and uvloop."""
    return name.partition(".")[0] not in _RUNNERS


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def frame_of(code: CodeType) -> FrameType | None:
    """Return the frame of the innermost running call of `code`, or None."""
    frame: FrameType | None = sys._getframe(1)
    while frame and frame.f_code is not code:
        frame = frame.f_back
    return frame


def running_loop() -> Any:
    """Return the event loop that is running in this thread, or None, without importing asyncio."""
    asyncio: Any = sys.modules.get("asyncio")
    return asyncio._get_running_loop() if asyncio and hasattr(asyncio, "current_task") else None


def calling_task() -> Any:
    """Return the asyncio task that runs in this thread or awaits it in to_thread(), or None."""
    if loop := running_loop():
        return sys.modules["asyncio"].current_task(loop)
    is_default = _in_asyncio_executor()
    target = getattr(threading.current_thread(), "_target", None)
    if not is_default and getattr(target, "__module__", None) != "concurrent.futures.thread":
        return None
    # capture() is slow, so reuse the task that it found until this executor call has ended.
    last = getattr(_last_call, "references", None)
    if last and (future := last[0]()) and not future.done():
        return last[1] and last[1]()
    if (work := _work_item(frame for frame, _ in walk_stack(sys._getframe()))) is None:
        return None
    task = capture(0).task if is_default or _resembles_to_thread(work) else None
    # In the default executor, do not cache the absence of a task. A task may call
    # run_in_executor(None, ...) and await the result only later.
    if task or not is_default:
        _last_call.references = weakref.ref(work.future), task and weakref.ref(task)
    return task


def is_only_task() -> bool:
    """Return whether the caller is the only unfinished task of a running asyncio event loop."""
    if not (loop := running_loop()):
        return False
    asyncio = sys.modules["asyncio"]
    current = asyncio.current_task(loop)
    # all_tasks() is slow in a busy loop, so first try the other task that the last call found.
    other = getattr(_other_task, "reference", lambda: None)()
    if other is None or other is current or other.done() or other.get_loop() is not loop:
        if (other := next(iter(asyncio.all_tasks(loop) - {current}), None)) is None:
            return current is not None
        _other_task.reference = weakref.ref(other)
    return False


def has_other_loop() -> bool:
    """Return whether another thread appears to be running an asyncio event loop."""
    frames: dict[int, Any] = sys._current_frames()
    del frames[threading.get_ident()]  # A reference to this function's frame would form a cycle.
    for frame in frames.values():
        while frame:
            if (
                frame.f_code.co_qualname in _LOOP_RUNNERS
                and frame.f_globals.get("__package__") == "asyncio"
            ):
                return True
            frame = frame.f_back
    return False


def task_cancellations() -> int:
    """Return the current asyncio task's number of pending cancellations, or 0 outside a task."""
    task = (loop := running_loop()) and sys.modules["asyncio"].current_task(loop)
    return task.cancelling() if task else 0


def _worker_variables(frames: list[FrameType], library: str) -> list[Any]:
    """Return the values of the local variables in a library's worker thread loop.

    The result is empty in the main thread, or if none of `frames` belongs to `library`. Callers
    search the values by type, because a library's private names change between releases.
    """
    values: list[Any] = []
    if library in sys.modules and frames and _package(frames[-1]) == "threading":
        # The outermost frames may belong to a tool such as Sentry, which wraps Thread.run(), so
        # search inward for the library's frames.
        for frame in reversed(frames):
            package = _package(frame)
            if package == library:
                values += frame.f_locals.values()
            # Skip the frames of the `outcome` package, through which Trio calls functions.
            elif values and package != "outcome":
                break
    return values


def _anyio_future(frames: list[FrameType]) -> Any:
    """Return the asyncio future of the call that an AnyIO worker thread is running, or None."""
    for value in _worker_variables(frames, "anyio"):
        if hasattr(type(value), "get_loop") and hasattr(type(value), "add_done_callback"):
            return None if value.get_loop() is running_loop() else value
    return None


def _trio_task(frames: list[FrameType]) -> Any:
    """Return the Trio task that awaits this thread, or None.

    If that task is still running, first wait up to _SUSPEND_SECONDS for it to be suspended.
    """
    if not (values := _worker_variables(frames, "trio")):
        return None
    lowlevel = sys.modules["trio"].lowlevel
    with suppress(RuntimeError):
        lowlevel.current_trio_token()  # This succeeds only in the thread of the event loop.
        return None
    for value in values:
        # Trio keeps the waiting task in a list, and replaces that element with None if the task
        # stops waiting for this thread.
        if type(value) is list and value and isinstance(task := value[0], lowlevel.Task):
            deadline = monotonic() + _SUSPEND_SECONDS
            while getattr(task.coro, "cr_running", False) and _pause(deadline):
                pass
            return task
    return None


def _awaiting_task(future: Any, work: Any) -> Any:
    """Return the asyncio task that awaits an executor's future, or None.

    An executor's thread can start a call before the submitting task has reached its `await`. If the
    call appears to come from asyncio, this function therefore waits up to _SUSPEND_SECONDS for the
    task. It waits only the first time that capture() examines each future.

    `work` is the ThreadPoolExecutor's `_WorkItem` for the call, or None in an AnyIO thread.
    """
    deadline = 0 if hasattr(future, "_mpqueue_error") else monotonic() + _SUSPEND_SECONDS
    while _wrapper(future) is None:
        wait = _in_asyncio_executor() or (_resembles_to_thread(work) and _to_thread_is_submitting())
        if not (wait and _pause(deadline)):
            break
    if (wrapper := _wrapper(future)) is None:
        return None
    asyncio: Any = sys.modules["asyncio"]
    loop = wrapper.get_loop()
    running = asyncio.current_task(loop)
    while True:
        suspended = running is None or asyncio.current_task(loop) is not running
        if task := _task_awaiting(wrapper) or _task_in_wait(wrapper):
            return task
        if suspended or wrapper.done() or not _pause(deadline):
            return None


def _wrapper(future: Any) -> Any:
    """Return the future that asyncio.wrap_future() has created for `future`, or None."""
    if hasattr(future, "get_loop"):  # The future of an AnyIO call is already an asyncio future.
        return future
    for callback in getattr(future, "_done_callbacks", ()):
        if getattr(callback, "__module__", None) == "asyncio.futures":
            return _closure_value(callback, "destination")
    return None


def _pause(deadline: float) -> bool:
    if monotonic() >= deadline:
        return False
    time.sleep(1e-5)
    return True
