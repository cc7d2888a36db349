"""Decide whether the work of a function that has returned is complete.

A function can return before its work is done: it can return a future or a lazy iterator, or leave
asyncio tasks or executor calls running. The job must not be acked in that case.
"""

from __future__ import annotations

import copy
import gc
import inspect
import signal
import sys
import weakref
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import suppress
from contextvars import ContextVar, copy_context
from multiprocessing.pool import AsyncResult
from multiprocessing.process import BaseProcess
from subprocess import CompletedProcess, Popen
from threading import Thread
from types import FunctionType, GeneratorType
from typing import TYPE_CHECKING, Any

from mpqueue._util import child_status, uncommitted
from mpqueue.exceptions import Reject, Retry

if TYPE_CHECKING:
    import asyncio

# How long a job waits for the asyncio tasks that its handler neither awaited nor returned. The wait
# needs a limit, because a task such as a keep-alive never ends.
TASK_WAIT_SECONDS = 10.0
# How long a job waits for work that can no longer change its outcome. After that, it is cheaper to
# stop the work by replacing the worker.
ABANDONED_WAIT_SECONDS = 1.0
_POLL_SECONDS = 0.001

# The modules whose iterators do their work only when they are consumed, such as `map`.
_LAZY_MODULES = ("builtins", "itertools", "multiprocessing.pool")
# Iterators over built-in containers do no work, although their elements may.
_CONTAINER_ITERATORS = tuple(
    type(iter(each)) for each in ([0], (), {0}, {0: 0}, {0: 0}.values(), reversed([0]))
)

# A task or callback inherits this variable from its creator. If a background task that is older
# than the job starts another task, the new task is therefore not mistaken for part of the job.
_owner: ContextVar[JobWork | None] = ContextVar("job_work", default=None)


class StillRunning(RuntimeError):
    """A job left an asyncio task or an executor call running."""


def finish(
    result: object, run: Callable[[Coroutine[Any, Any, Any]], object], work: JobWork | None
) -> object:
    """Wait for the futures and awaitables in a function's result, and raise the first error.

    `run` is a function that runs a coroutine to completion, like asyncio.run().

    If `work` is given, also wait for the asyncio tasks and executor calls that the awaitables
    start. Return `result`, or its final value if it is an awaitable or a future.
    """
    # Reject a returned closure, which suggests that a misused decorator never ran the handler. Skip
    # this check for an initializer (`work` is None), which may end with
    # `return signal.signal(...)` and so return the previous signal handler.
    if work and type(result) is FunctionType and result.__closure__:
        raise Reject(
            f"the function returned {result.__qualname__}, an object of type function, instead of "
            "calling it; check whether a decorator lacks its parentheses, or return None"
        )
    if not _find_work(result):
        return result
    return run(work.complete(result) if work else _wait(result))


def _find_work(result: object) -> list[object]:
    """Return the objects in `result` that stand for unfinished or failed work."""
    work: list[object] = []
    seen: set[int] = set()
    values = deque([result])
    while values:
        value: Any = values.popleft()
        kind = type(value)  # isinstance() would evaluate a lazy object to get its __class__.
        if id(value) in seen:
            continue
        seen.add(id(value))
        if issubclass(kind, dict):
            values.extend(value.values())
        elif issubclass(kind, list | tuple | set | frozenset):
            values.extend(value)
        elif kind in _CONTAINER_ITERATORS:
            values.extend(copy.copy(value))
        elif value is Retry or value is Reject:
            work.append(value())
        elif _is_work(value, kind):
            work.append(value)
        elif status := _exit_status(value, kind):
            problem = f"the function returned a {kind.__name__} that ended with status {status}"
            work.append(ChildProcessError(f"{problem}; return None if that status is expected"))
        elif status == 0 and signal.getsignal(signal.SIGCHLD) is signal.SIG_IGN:
            problem = f"the function returned a {kind.__name__} whose exit status is unknown"
            work.append(ChildProcessError(f"{problem}; do not ignore SIGCHLD"))
    return work


def _exit_status(value: Any, kind: type) -> int | None:
    """Return the exit status if `value` is a process that has ended, and None otherwise."""
    status: int | None = None
    if issubclass(kind, Popen | CompletedProcess) or _is_asyncio_process(kind):
        status = value.returncode
    elif issubclass(kind, BaseProcess) and not value._closed:
        status = value.exitcode
    return status


def _is_asyncio_process(kind: type) -> bool:
    return kind.__module__ == "asyncio.subprocess" and kind.__name__ == "Process"


def _is_work(value: Any, kind: type) -> bool:
    if kind is GeneratorType:
        return value.gi_frame is not None
    if issubclass(kind, Iterator | AsyncIterator) and kind.__module__ in _LAZY_MODULES:
        return True
    if issubclass(kind, Popen):
        # If the exit status is lost, poll() stores a nonzero one, so the job fails.
        with suppress(ChildProcessError):
            return child_status.poll(value) is None
        return False
    if _is_asyncio_process(kind):
        return value.returncode is None
    if issubclass(kind, Thread | BaseProcess):
        closed = issubclass(kind, BaseProcess) and value._closed
        return not closed and bool(value.is_alive())
    if issubclass(kind, Warning):
        return False
    return issubclass(kind, BaseException | Awaitable | Future | AsyncResult)


async def _wait(result: object) -> object:
    """Wait for every future and awaitable in `result`, and then raise the first error, if any.

    Raising earlier would let a retry of the job start while part of this attempt is still running.
    """
    errors: list[BaseException] = []
    work = _find_work(result)
    for value in work:  # The list grows, because a result can contain more work.
        if isinstance(value, BaseException):
            errors.append(value)
            continue
        try:
            outcome = await _result_of(value)
            work += _find_work(outcome)
            if value is result:
                result = outcome
        except Exception as error:
            errors.append(error)
    if errors:
        raise errors[0]
    return result


async def _result_of(value: object) -> object:
    import asyncio

    if inspect.isawaitable(value):
        return await value
    if isinstance(value, Future):
        return await asyncio.to_thread(_result_or_error, value.result)
    if isinstance(value, AsyncResult):
        return await asyncio.to_thread(_result_or_error, value.get)
    # Dead-letter the job instead of retrying it. A retry would repeat the job's side effects, and
    # the handler would again return an object that cannot be waited for.
    raise Reject(
        f"the function returned an object of type {type(value).__qualname__}, whose work was never "
        "run or has not finished; consume it or wait for it before returning"
    )


def _result_or_error(get: Callable[[], object]) -> object:
    try:
        return get()
    except BaseException as error:
        # Return the exception instead of raising it, because an asyncio future rejects some
        # exception types, such as StopIteration.
        return error


class JobWork:
    """The tasks, executor calls, callbacks and async generators that one job starts.

    This class never cancels them. Any of them may belong to a client that the handler creates on
    first use, and later jobs would then use a broken client.
    """

    _loop: Any = None

    async def complete(self, result: object) -> object:
        """Wait for `result` and for the tasks that it starts, and raise the first error."""
        import asyncio

        before = uncommitted.begin_block()
        self._watch(asyncio.get_running_loop())
        # Track this task too, because sys.exit() in another task leaves it suspended.
        own = self._track(asyncio.current_task())
        try:
            result = await _wait(result)
        finally:
            self._tasks.discard(own)
            own.remove_done_callback(self._forget)
            del own  # The traceback refers to this frame, so the variable would form a cycle.
        await self._wait_until_idle(TASK_WAIT_SECONDS)
        for task in filter(_has_unseen_error, self._tasks):
            task.result()
        if pending := self._pending():
            # Fail the job, but let the tasks run on. If they belong to a client, the next attempt
            # can reuse that client and succeed.
            self.close()
            name = "a run_in_executor() call"
            if isinstance(task := pending[0], asyncio.Task):
                name = getattr(task.get_coro(), "__qualname__", task.get_name())
                name = f"the asyncio task {name}"
            raise StillRunning(
                f"{name} was still running {TASK_WAIT_SECONDS:g} seconds after the job's function "
                "returned; await or cancel it. If a client owns it, close the client or create it "
                "in an async initializer"
            )
        uncommitted.refuse_uncommitted(before)
        return result

    def wait_for_abandoned(self, failed: bool) -> bool:
        """Wait for the work that is left once the outcome is known. Return whether it has ended.

        A failed job can leave any work. A successful job can leave an executor call, which keeps
        running after its future is canceled.
        """
        if self._loop is None or not (failed or self._calls):
            return True
        try:
            self._loop.run_until_complete(self._wait_until_idle(ABANDONED_WAIT_SECONDS, True))
        except (SystemExit, KeyboardInterrupt, RuntimeError):  # The work has stopped the loop.
            return False
        return not (self._pending() or self._calls)

    def close(self) -> None:
        """Stop tracking the job's work."""
        if self._loop is not None:
            self._unwatch()
            del self._unwatch
            self._tasks.clear()
            self._loop = None

    async def _wait_until_idle(self, seconds: float, abandoned: bool = False) -> None:
        import asyncio

        _owner.set(self)
        loop = self._loop
        deadline = loop.time() + seconds
        while True:
            if not self._pending() and any(each.ag_frame for each in self._generators):
                # asyncio closes a generator when it is freed, which a reference cycle can delay.
                self._generators.clear()
                gc.collect()
            busy = self._pending()
            await asyncio.sleep(0)
            callbacks = list(getattr(loop, "_ready", ()))
            if abandoned:
                # Ignore later timers, because shared clients set them to expire idle connections.
                callbacks += [t for t in getattr(loop, "_scheduled", ()) if t.when() < deadline]
            due = any(each._context.get(_owner) is self for each in callbacks if each._callback)
            if loop.time() >= deadline:
                return
            if pending := self._pending():
                await asyncio.wait(pending, timeout=deadline - loop.time())
            elif busy or due or (abandoned and self._calls):
                await asyncio.sleep(_POLL_SECONDS if abandoned else 0)
            else:
                return

    def _pending(self) -> list[asyncio.Future[Any]]:
        return [task for task in self._tasks if not task.done()]

    def _track(self, task: Any) -> Any:
        if _owner.get() is self and self._loop is not None:
            self._tasks.add(task)
            task.add_done_callback(self._forget)
        return task

    def _forget(self, task: asyncio.Future[Any]) -> None:
        if not _has_unseen_error(task):
            self._tasks.discard(task)

    def _watch(self, loop: Any) -> None:
        """Install the hooks that record the job's work until close() is called."""
        import asyncio

        self._loop = loop
        self._tasks: set[asyncio.Future[Any]] = set()
        self._calls: set[Future[Any]] = set()
        self._generators: weakref.WeakSet[Any] = weakref.WeakSet()
        factory, submit = loop.get_task_factory(), loop.run_in_executor
        shadowed = vars(loop).get("run_in_executor")
        hooks: Any = sys.get_asyncgen_hooks()
        _owner.set(self)
        context = copy_context()

        def create_task(loop: Any, coroutine: Any, /, **options: Any) -> Any:
            if factory:
                return self._track(factory(loop, coroutine, **options))
            return self._track(asyncio.Task(coroutine, loop=loop, **options))

        def run_in_executor(*args: Any, **options: Any) -> Any:
            future = submit(*args, **options)
            if _owner.get() is self and (call := _executor_call(future)):
                self._calls.add(call)
                call.add_done_callback(self._calls.discard)
            return self._track(future)

        def start_generator(generator: Any) -> None:
            if _owner.get() is self:
                self._generators.add(generator)
            hooks.firstiter(generator)

        def close_generator(generator: Any) -> None:
            # The traceback of a failed job is freed outside the loop, but the cleanup of the
            # generators that it refers to still belongs to the job.
            (copy_context() if loop.is_running() else context.copy()).run(
                hooks.finalizer, generator
            )

        def unwatch() -> None:
            del vars(loop)["run_in_executor"]
            if shadowed:
                vars(loop)["run_in_executor"] = shadowed
            if loop.get_task_factory() is create_task:
                loop.set_task_factory(factory)

        self._unwatch = unwatch
        loop.set_task_factory(create_task)
        # asyncio has no hook for executor calls, so shadow the method while the job runs.
        vars(loop)["run_in_executor"] = run_in_executor
        sys.set_asyncgen_hooks(start_generator, close_generator)  # The loop resets these hooks.


def _executor_call(future: Any) -> Future[Any] | None:
    """Return the executor's own future, given the one that run_in_executor() has returned."""
    # asyncio keeps it only in the closure of the callback that passes on a cancellation.
    for callback, _ in future._callbacks or ():
        for cell in getattr(callback, "__closure__", None) or ():
            if isinstance(cell.cell_contents, Future):
                return cell.cell_contents
    return None


def _has_unseen_error(task: asyncio.Future[Any]) -> bool:
    """Return whether `task` raised an exception that no code has retrieved."""
    # asyncio has no public form of this flag, which causes "Task exception was never retrieved".
    return task._log_traceback


def unwrap_request(error: BaseException) -> BaseException:
    """Return the `Retry` or `Reject` that a task group has wrapped, or else `error` itself.

    A group is unwrapped only if all of its exceptions make the same request. Of several retries,
    the one with the longest delay is returned.
    """
    if isinstance(error, BaseExceptionGroup):
        members = [unwrap_request(each) for each in error.exceptions]
        retries = [each for each in members if isinstance(each, Retry)]
        if len(retries) == len(members):
            return max(retries, key=lambda retry: retry.delay or 0)
        if all(isinstance(each, Reject) for each in members):
            return members[0]
    return error
