"""Decide whether the work of a function that has returned is complete.

A function can return before its work is done: it can return a future or a lazy iterator, or leave
asyncio tasks or executor calls running. The job must not be acked in that case.
`mpqueue._pool.subprocesses` deals with the subprocesses that a function abandons.
"""

import copy
import gc
import inspect
import signal
import sys
import time
import weakref
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from multiprocessing.pool import AsyncResult
from multiprocessing.process import BaseProcess
from subprocess import CompletedProcess, Popen
from threading import Thread
from types import AsyncGeneratorType, FunctionType, GeneratorType, MethodType
from typing import TYPE_CHECKING, Any

from mpqueue._checks import uncommitted
from mpqueue._pool import job, stray_errors
from mpqueue._util import child_status
from mpqueue._util.dict_types import DICTS
from mpqueue._util.loaded import loaded_classes
from mpqueue.exceptions import Reject, Retry

if TYPE_CHECKING:
    import asyncio

# How long a job waits for the asyncio tasks and subprocesses that its handler left running. The
# wait needs a limit, because a task such as a keep-alive never ends.
TASK_WAIT_SECONDS = 10.0
# A job waits for its leftover asyncio tasks or subprocesses for at most this fraction of the time
# that remains until its timeout. Without this limit, a handler that creates a network client on
# first use would never succeed under a short timeout. The job would time out while waiting for the
# client's background task, the worker would be replaced, and the retry would create the client
# again.
_TIMEOUT_SHARE = 0.8
RETURNED_NOTE = (
    "the function returned this exception, which counts as a failure; to report an error without "
    "failing, return it in a dict or as a string"
)

# The modules whose iterators do their work only when they are consumed, such as `map`.
_LAZY_MODULES = ("builtins", "itertools", "threading", "multiprocessing.pool")
# Iterators over built-in containers. Unlike `map`, they run no code when they are consumed, so only
# their elements need to be checked for unfinished work.
_CONTAINER_ITERATORS = tuple(
    type(iter(each)) for each in ([0], (), {0}, {0: 0}, {0: 0}.values(), reversed([0]))
)
_DICT_VIEWS = (type({0: 0}.keys()), type({0: 0}.values()))
_OTHER_PROCESSES = (
    "asyncio.subprocess.Process",
    "gevent.subprocess.Popen",
    "gevent.subprocess.CompletedProcess",
)

# The set that collects the asyncio tasks of the current job. A task inherits this variable from its
# creator. If a background task that is older than the job starts another task, the new task is
# therefore not mistaken for part of the job.
_job_tasks: ContextVar[set[asyncio.Future[Any]] | None] = ContextVar("job_tasks", default=None)

# The asyncio tasks of failed jobs that were still running when _end_failed_job() stopped waiting,
# keyed by _name(). While one of them is running, later failed jobs do not wait for tasks with the
# same name. Otherwise, a handler that leaks an endless task whenever it fails would stall the
# worker after every failure.
_long_lived: weakref.WeakValueDictionary[str, asyncio.Future[Any]] = weakref.WeakValueDictionary()


class StillRunning(RuntimeError):
    """A job left an asyncio task or an executor call running."""


def finish(
    result: object,
    run: Callable[[Coroutine[Any, Any, Any]], object],
    *,
    shared_loop: bool = True,
) -> object:
    """Wait for the futures and awaitables in a handler's result, and raise the first error.

    Also wait for the asyncio tasks and executor calls that the awaitables start, and raise
    StillRunning if one outlasts wait_limit().

    Return `result`, or its final value if it is an awaitable or a future. Raise Reject if it
    contains work that cannot be waited for, such as a generator or a running thread.

    Args:
        result: The handler's return value.
        run: A function that runs a coroutine to completion, like asyncio.run().
        shared_loop: False if `run` cancels the remaining tasks when the coroutine ends.
    """
    if _find_work(result):
        result = run(_wait_with_tasks(result, shared_loop))
    # Reject the job if the result is a closure, a partial or a bound method, because the handler
    # presumably meant to call that object and its work has not been done.
    is_closure = type(result) is FunctionType and result.__closure__
    if is_closure or issubclass(type(result), (partial, MethodType)):
        name = getattr(getattr(result, "func", result), "__qualname__", "a callable")
        raise Reject(
            f"the function returned {name}, an object of type {type(result).__name__}, instead of "
            "calling it; check whether a call or a decorator lacks its parentheses, or return None"
        )
    return result


def finish_initializer(result: Any, run: Callable[[Coroutine[Any, Any, Any]], object]) -> None:
    """Await an initializer's `result` if it is an awaitable, such as a coroutine.

    Raise TypeError for a generator. Ignore any other result, and the value of the awaitable,
    because an initializer may return threads, processes or tasks that run until the worker exits.
    """

    async def wait() -> None:
        # Make the initializer the owner of the puts of the tasks that it creates. Those tasks keep
        # running while the worker runs jobs, and an unfinished put in one of them must not prevent
        # the ack of a job.
        uncommitted.begin_block()
        await result

    kind = type(result)
    if issubclass(kind, Awaitable) and _is_work(result, kind):
        run(wait())
    elif kind in (GeneratorType, AsyncGeneratorType) or _wraps_generator(result):
        raise TypeError("the initializer is a generator, so its body never ran; remove its `yield`")


def _wraps_generator(value: object) -> bool:
    """Return whether `value` is the result of calling a function decorated like @contextmanager."""
    return type(value).__module__ == "contextlib" and hasattr(value, "gen")


def _find_work(result: object) -> list[object]:
    """Return the objects in a handler's `result` that stand for unfinished or failed work.

    An exception inside a dict is not a failure unless it is a Retry or Reject, because the handler
    has presumably caught it and put it in a report. An exception in a list or tuple is a failure,
    because the handler may have returned the result of `gather(..., return_exceptions=True)`
    without checking it.

    A process that ended with a nonzero or unknown status is returned as a ChildProcessError, and a
    failed greenlet as its exception.
    """
    work: list[object] = []
    seen: set[int] = set()
    # Search the contents of dicts last. An exception inside a dict is normally ignored, whereas one
    # outside is a failure. Each object is examined only once, so an exception that occurs in both
    # places must be found outside the dict first.
    values, in_dicts = deque([result]), deque[object]()
    while values or (values := in_dicts):
        value: Any = values.popleft()
        kind = type(value)  # isinstance() would evaluate a lazy object to get its __class__.
        if kind in (str, int, float, bytes) or id(value) in seen:
            continue
        seen.add(id(value))
        if issubclass(kind, DICTS):
            in_dicts.extend([*value.keys(), *value.values()])
        elif kind in _DICT_VIEWS:
            in_dicts.extend(value)
        elif issubclass(kind, list | tuple | set | frozenset | deque):
            values.extend(value)
        elif kind in _CONTAINER_ITERATORS:
            values.extend(copy.copy(value))
        elif value is Retry or value is Reject:
            work.append(value())
        elif values is in_dicts and issubclass(kind, Exception):
            if issubclass(kind, Retry | Reject):
                work.append(value)
        elif _is_work(value, kind):
            if issubclass(kind, Exception) and not issubclass(kind, Retry | Reject):
                stray_errors.add_note_once(value, RETURNED_NOTE)
            work.append(value)
        elif issubclass(kind, loaded_classes("gevent.Greenlet", "gevent.event.AsyncResult")):
            if value.exception is not None:
                work.append(value.exception)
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
    if issubclass(kind, (Popen, CompletedProcess, *loaded_classes(*_OTHER_PROCESSES))):
        status = value.returncode
    elif issubclass(kind, BaseProcess) and not value._closed:
        status = value.exitcode
    return status


def _is_work(value: Any, kind: type) -> bool:
    if kind is GeneratorType:
        return value.gi_frame is not None
    if _wraps_generator(value):
        return _is_work(value.gen, type(value.gen))
    if issubclass(kind, Iterator | AsyncIterator) and kind.__module__ in _LAZY_MODULES:
        return True
    if issubclass(kind, Popen):
        # poll() raises if other code has already collected the child's exit status. It then also
        # sets a nonzero `returncode`, which makes _find_work() fail the job.
        with suppress(ChildProcessError):
            return child_status.poll(value) is None
        return False
    if issubclass(kind, loaded_classes(*_OTHER_PROCESSES)):
        return value.returncode is None
    if issubclass(kind, Thread | BaseProcess):
        closed = issubclass(kind, BaseProcess) and value._closed
        return not closed and bool(value.is_alive())
    if issubclass(kind, loaded_classes("greenlet.greenlet")):
        return not value.dead
    if issubclass(kind, loaded_classes("gevent.pool.Group")):
        return not all(each.dead for each in value)
    if issubclass(kind, loaded_classes("gevent.event.AsyncResult")):
        return not value.ready()
    if issubclass(kind, Warning):
        return False
    # Werkzeug's proxy class defines __await__() whatever object it stands for, so ask the instance
    # whether it is awaitable.
    if issubclass(kind, loaded_classes("werkzeug.local.LocalProxy")):
        with suppress(RuntimeError):  # The proxy currently stands for no object.
            return hasattr(value, "__await__")
        return False
    return issubclass(kind, BaseException | Awaitable | Future | AsyncResult)


async def _wait(result: object) -> object:
    """Wait for every future and awaitable in `result`, and then raise the first error, if any.

    Raising earlier would let a retry of the job start while part of this attempt is still running.
    """
    errors: list[BaseException] = []
    work = _find_work(result)
    # `work` grows during the loop, because a future's result can contain more futures.
    for value in work:
        if isinstance(value, BaseException):
            errors.append(value)
            continue
        try:
            outcome = await _result_of(value, errors)
            work += _find_work(outcome)
            if value is result:
                result = outcome
        except Exception as error:
            errors.append(error)
    if errors:
        raise errors[0]
    return result


async def _result_of(value: object, errors: list[BaseException]) -> object:
    import asyncio

    if inspect.isawaitable(value):
        return await value
    if isinstance(value, Future):
        return await asyncio.to_thread(_call_saving_error, value.result, errors)
    if isinstance(value, AsyncResult):
        return await asyncio.to_thread(_call_saving_error, value.get, errors)
    # Dead-letter the job instead of retrying it. A retry would repeat the job's side effects, and
    # the handler would again return an object that cannot be waited for.
    raise Reject(
        f"the function returned an object of type {type(value).__qualname__}, whose work was never "
        "run or has not finished; consume it or wait for it before returning"
    )


def _call_saving_error(get: Callable[[], object], errors: list[BaseException]) -> object:
    try:
        return get()
    except BaseException as error:
        # Save the exception instead of raising it, because an asyncio future rejects some
        # exception types, such as StopIteration.
        errors.append(error)
        return None


async def _wait_with_tasks(result: object, shared_loop: bool) -> object:
    """Wait for `result` and for the asyncio tasks and executor calls that it starts.

    Return the final value of `result`. Raise its error, or a task's unretrieved exception. Raise
    StillRunning if a task outlasts wait_limit(), and UnsettledItem if a put is unfinished. If
    `result` fails, also wait for the tasks before raising, unless `shared_loop` is false, which
    means that the caller cancels the tasks.
    """
    import asyncio

    loop = asyncio.get_running_loop()
    previous, run_in_executor = loop.get_task_factory(), loop.run_in_executor
    before = uncommitted.begin_block()
    tasks: set[asyncio.Future[Any]] = set()
    generators: weakref.WeakSet[Any] = weakref.WeakSet()
    hooks: Any = sys.get_asyncgen_hooks()

    def create_task(loop: Any, coroutine: Any, /, **options: Any) -> Any:
        if previous:
            task = previous(loop, coroutine, **options)
        else:
            task = asyncio.Task(coroutine, loop=loop, **options)
        stray_errors.allow_cancellation(task, coroutine)
        return track(task)

    def track(task: Any) -> Any:
        if _job_tasks.get() is tasks:
            tasks.add(task)
            # Keep stray_errors.on_loop_error() from failing a job because of this task.
            # _wait_with_tasks() checks the task's exception itself.
            task._mpqueue_tracked = True
            task.add_done_callback(forget)
        return task

    def forget(task: asyncio.Future[Any]) -> None:
        if not _has_unseen_error(task):
            tasks.discard(task)

    def start_generator(generator: Any) -> None:
        if _job_tasks.get() is tasks:
            generators.add(generator)
        hooks.firstiter(generator)

    job.enter_context()
    _job_tasks.set(tasks)
    sys.set_asyncgen_hooks(firstiter=start_generator)
    loop.set_task_factory(create_task)
    # asyncio has no hook for executor calls. To track them, override run_in_executor() on this loop
    # object while the job runs.
    shadowed = vars(loop).get("run_in_executor")
    vars(loop)["run_in_executor"] = lambda *args, **named: track(run_in_executor(*args, **named))
    try:
        result = await _wait(result)
        seconds = wait_limit()
        pending = await _wait_until_idle(tasks, generators, seconds)
    except (Exception, asyncio.CancelledError) as error:
        # Wait for the failed job's tasks, unless the job's own task was canceled, in which case it
        # must end at once. A CancelledError that only comes from awaiting a canceled future is an
        # ordinary failure.
        own: Any = asyncio.current_task()
        if shared_loop and (isinstance(error, Exception) or not own.cancelling()):
            await _end_failed_job(tasks)
        raise
    finally:
        sys.set_asyncgen_hooks(*hooks)
        del vars(loop)["run_in_executor"]
        if shadowed:
            vars(loop)["run_in_executor"] = shadowed
        if loop.get_task_factory() is create_task:
            loop.set_task_factory(previous)
    for task in filter(_has_unseen_error, tasks):
        stray_errors.note_unretrieved(task.exception())  # type: ignore[arg-type]
        task.result()
    if pending:
        # Fail the job, but do not cancel the unfinished tasks. One of them may be the background
        # task of a connection that the handler opens on first use and then keeps. If the task keeps
        # running, the next attempt can reuse the connection and succeed.
        raise StillRunning(
            f"{_name(pending[0])} was still running {seconds:.3g} seconds after the job's function "
            "returned; await or cancel it. If a client owns it, close the client or create it in "
            "an async initializer"
        )
    uncommitted.refuse_uncommitted(before)
    return result


async def _end_failed_job(tasks: set[asyncio.Future[Any]]) -> None:
    """Wait a limited time for the tasks of a failed job, so that they do not overlap its retry.

    The tasks are not canceled. They may belong to a client that later jobs need, and canceling a
    task also cancels any shared future that it awaits. Tasks that outlast the wait are added to
    `_long_lived`. While they run, later calls do not wait for tasks with the same names.
    """
    import asyncio

    deadline = time.monotonic() + wait_limit()
    skipped = {name for name, task in _long_lived.items() if not task.done()}
    while pending := [each for each in tasks if not each.done() and _name(each) not in skipped]:
        if (left := deadline - time.monotonic()) <= 0:
            _long_lived.update({_name(each): each for each in pending})
            return
        await asyncio.tasks.wait(pending, timeout=left)


def _name(task: Any) -> str:
    if not hasattr(task, "get_coro"):
        return "a run_in_executor() call"
    return f"the asyncio task {getattr(task.get_coro(), '__qualname__', task.get_name())}"


def wait_limit() -> float:
    """Return the seconds that a job may wait for its leftover tasks or subprocesses."""
    return max(0.0, min(TASK_WAIT_SECONDS, _TIMEOUT_SHARE * (job.deadline - time.monotonic())))


async def _wait_until_idle(
    tasks: set[asyncio.Future[Any]], generators: weakref.WeakSet[Any], seconds: float
) -> list[asyncio.Future[Any]]:
    """Wait up to `seconds` for a job's asyncio work, and return the tasks that are still running.

    That work consists of `tasks`, the job's callbacks that are ready to run, and the cleanup of the
    asynchronous `generators` that the job has abandoned.
    """
    import asyncio

    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    while True:
        # Let the callbacks that are ready run first, because they may start tasks.
        await asyncio.sleep(0)
        pending = [task for task in tasks if not task.done()]
        if loop.time() >= deadline:
            return pending
        callbacks = list(getattr(loop, "_ready", ()))
        if pending:
            # Call asyncio.tasks.wait(), because OpenTelemetry replaces asyncio.wait(). The
            # replacement retrieves the exceptions of the futures, which would hide them from
            # _has_unseen_error().
            await asyncio.tasks.wait(pending, timeout=deadline - loop.time())
        elif not any(each._context.get(_job_tasks) is tasks for each in callbacks):
            if not any(each.ag_frame for each in generators):
                return []
            # Collect garbage so that abandoned asynchronous generators run their cleanup now.
            # asyncio closes a generator only when it is freed, which a reference cycle can delay.
            generators.clear()
            gc.collect()


def _has_unseen_error(task: asyncio.Future[Any]) -> bool:
    """Return whether `task` raised an exception that no code has retrieved."""
    # asyncio has no public form of this flag, which causes "Task exception was never retrieved".
    return task._log_traceback


def unwrap_request(error: BaseException) -> BaseException:
    """Return the `Retry` or `Reject` that a task group has wrapped, or else `error` itself.

    A group is unwrapped only if its exceptions are all `Retry` or all `Reject`. Of several retries,
    the one with the longest delay is returned.
    """
    if isinstance(error, BaseExceptionGroup):
        members = [unwrap_request(each) for each in error.exceptions]
        retries = [each for each in members if isinstance(each, Retry)]
        if len(retries) == len(members):
            return max(retries, key=lambda retry: getattr(retry, "delay", None) or 0)
        if all(isinstance(each, Reject) for each in members):
            return members[0]
    return error
