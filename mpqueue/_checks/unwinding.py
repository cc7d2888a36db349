"""Detect that a call is made while an exception is propagating, as in a `finally` block."""

import functools
import inspect
import sys
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from itertools import takewhile
from signal import SIGINT, SIGTERM
from traceback import walk_stack
from types import CodeType, FrameType, MethodType
from typing import Any, NamedTuple, cast
from weakref import WeakKeyDictionary, ref

from mpqueue._checks.call_stack import Stack, calling_task, capture, is_application, running_loop
from mpqueue._checks.code_cache import code_cache
from mpqueue._checks.control_flow import ControlFlow
from mpqueue._checks.interrupts import was_signaled
from mpqueue._native import is_shutdown
from mpqueue._util import threads
from mpqueue._util.loaded import loaded_classes

_CLOSERS = {"ExitStack.close", "AsyncExitStack.aclose"}
_GENERATOR_EXITS = {"_GeneratorContextManager.__exit__", "_AsyncGeneratorContextManager.__aexit__"}
_CALLBACK_RUNNERS = {"Future._invoke_callbacks", "Future.add_done_callback"}


class Unwinding(NamedTuple):
    """An exception that aborts the processing of an item, and the thread that raised it."""

    kind: type[BaseException]
    thread: int  # The ID of the thread or greenlet, from `threads.current.key`.
    notes: dict[str, Any]  # The exception's __dict__, in which count() keeps its counter.
    # The class name of the cancellation or timeout that aborted the job, or "". The `forwarding`
    # decorator saves it from job_cancellation().
    canceled_by: str = ""

    @property
    def is_failure(self) -> bool:
        """Whether the work has failed, as opposed to being interrupted."""
        # Ctrl-C and a service manager's SIGTERM also kill subprocesses, so a CalledProcessError can
        # be an interruption too. A SIGTERM that reached only the subprocess is a failure.
        stops = (-SIGINT, -SIGTERM) if was_signaled() else (-SIGINT,)
        return issubclass(self.kind, Exception) and self.notes.get("returncode") not in stops

    @property
    def is_timeout(self) -> bool:
        """Whether the exception is `gevent.Timeout`, which never indicates a shutdown."""
        return issubclass(self.kind, loaded_classes("gevent.Timeout"))

    def count(self, step: int) -> bool:
        """Count a get() (`step` is 1) or task_done() (-1) made while this exception propagates.

        Return True if the call is a task_done() for an item whose processing this exception has
        aborted. That is the case in `finally: q.task_done()`, where the item was received before
        the exception was raised.

        A `finally` block may also drain the queue with pairs of get() and task_done(). The
        exception does not affect those items, so the result is False for a task_done() that follows
        a get() counted here. It is always False for a get().
        """
        balance: int = self.notes.get("_mpqueue_gets", 0) + step
        self.notes["_mpqueue_gets"] = max(balance, 0)
        return balance < 0


_forwarded: ContextVar[Unwinding | None] = ContextVar("mpqueue_unwinding", default=None)
# For each asyncio task, the last seen value of `task.cancelling()` and an `Unwinding` for the
# latest cancellation. The `Unwinding` is replaced by None if the task catches the cancellation and
# continues.
_cancellations: WeakKeyDictionary[Any, tuple[int, Unwinding | None]] = WeakKeyDictionary()
# A weak reference to the current task, set once that task has been canceled. asyncio.to_thread()
# copies context variables, so code in the thread can find the task here.
_canceled_task: ContextVar[ref[Any] | None] = ContextVar("mpqueue_canceled_task", default=None)


def current(stack: Stack | None = None) -> Unwinding | None:
    """Return the exception that has aborted the caller's processing of an item, or None.

    SystemExit, KeyboardInterrupt and cancellations are reported even if the application catches
    them. An ordinary exception is reported only if it will propagate, because an `except` block may
    still finish the work. For example, `except Empty:` may write out the items collected so far.

    The search starts with this thread's active exceptions. If `stack` is given, it continues with
    the coroutines that await the caller. Inside a method decorated with `forwarding`, it then tries
    the exception that was propagating when that method was looked up. Finally, it checks whether
    the current asyncio task was canceled.
    """
    # An ExitStack catches the exception of one callback before it calls the next, so
    # sys.exception() does not report it. Read it from the ExitStack's frame instead.
    if stack and (wrapper := _exit_stack_frame(stack)) and (error := wrapper.f_locals.get("exc")):
        return Unwinding(type(error), threads.current.key, vars(error))
    for error in (sys.exception(), stack.error if stack else None):
        if error is not None and (error := _unhandled(error, stack)) is not None:
            return Unwinding(type(error), threads.current.key, vars(error))
    return _forwarded.get() or _cancellation()


def hidden_by_close(on_entry: int) -> BaseException | None:
    """Return the propagating exception that `ExitStack.close()` hides from a `with` block, if any.

    In `finally: stack.close()`, the stack calls each `__exit__()` as if there were no exception, so
    an item would be acked although its work failed.

    `on_entry` is the id() of the exception that was already being handled when the block began.
    That exception cannot have interrupted the block, so it is ignored.
    """
    if (error := sys.exception()) is None or id(error) == on_entry:
        return None
    if not any(frame.f_code.co_qualname in _CLOSERS for frame, _ in walk_stack(sys._getframe())):
        return None
    error = _unhandled(error, None)
    return None if id(error) == on_entry else error


def _unhandled(innermost: BaseException, stack: Stack | None) -> BaseException | None:
    """Return the innermost active exception that is unhandled, or None if all are handled.

    An exception is "active" while an `except` or `finally` clause is running for it. It counts as
    handled only if it is an instance of `Exception` and its clause will not propagate it. A
    SystemExit or KeyboardInterrupt is therefore returned even if an `except` clause has caught it.

    Nested clauses can make several exceptions active at once. The search starts with `innermost`
    and follows `__context__` to the outer exceptions, skipping those whose clauses have ended.
    """
    error: BaseException | None = innermost
    seen: dict[int, FrameType | None] = {}  # The frame that last caught each exception, by id().
    while error is not None and id(error) not in seen:
        frame = error.__traceback__.tb_frame if error.__traceback__ else None
        propagates = None
        if frame and _is_caller(frame, error, stack):
            level = list(seen.values()).count(frame)
            # `level` is the number of `except` or `finally` clauses that are running inside this
            # exception's clause. The number can be too high, because `seen` may include exceptions
            # whose clauses have ended. _propagates() would then find no clause at that level, and
            # this exception would be ignored. Ignoring a SystemExit, KeyboardInterrupt or
            # GeneratorExit could ack interrupted work, so limit `level` to 1 for those types.
            if isinstance(error, SystemExit | KeyboardInterrupt | GeneratorExit):
                level = min(level, 1)
            propagates = _propagates(frame.f_code, frame.f_lasti, level)
            # The frame is a `@contextmanager` generator that has caught the exception and left its
            # `except` clause. sys.exception() reports the exception until the generator ends, but
            # the `with` statement will then suppress it, so treat it as handled.
            if propagates is None and error is innermost and _is_context_manager(frame):
                propagates = False
        elif error is sys.exception():
            # Another thread or task has raised the same exception object, which overwrote its
            # traceback and `__context__`. Those attributes no longer describe the caller, so
            # examine the call stack instead. The exception counts as handled only if exactly one
            # exception handler is running and that handler does not re-raise.
            callers = (each for each, _ in walk_stack(sys._getframe()))
            clauses = [_propagates(f.f_code, f.f_lasti, n) for f in callers for n in (0, 1)]
            propagates = any(clauses) or clauses.count(False) != 1
        active = error is innermost or propagates is not None
        if active and not (propagates is False and isinstance(error, Exception)):
            return error
        seen[id(error)], error = frame, error.__context__
    return None


def _is_context_manager(frame: FrameType) -> bool:
    return frame.f_back is not None and frame.f_back.f_code.co_qualname in _GENERATOR_EXITS


def _is_caller(frame: FrameType, error: BaseException, stack: Stack | None) -> bool:
    """Return whether `frame`, which is handling `error`, belongs to the caller.

    `frame` comes from the traceback of `error`. It may belong to another task or thread, because
    all tasks and threads that wait for a failed future receive the same exception object.
    """
    if stack is None:
        return any(frame is each for each, _ in walk_stack(sys._getframe()))
    # `stack.frames` omits a task that waits for the caller through shield() or wait_for(), so also
    # compare `error` with the exception that such a task is handling.
    inherited = getattr(stack.task or calling_task(), "_mpqueue_error", None)
    return frame in stack.frames or error is inherited


def _exit_stack_frame(stack: Stack) -> FrameType | None:
    """Return the frame from which an ExitStack or AsyncExitStack is running a callback, if any."""
    for frame in stack.frames:
        if frame.f_code.co_name == "_exit_wrapper":
            return frame
    return None


def done_callback(stack: Stack) -> tuple[bool, Unwinding | None]:
    """Return `(is_callback, failure)`, to detect a call from the done callback of a failed future.

    `is_callback` is True if the caller is a future's done callback. The callbacks of an ExitStack
    and of gevent's `link()` also count, as does any callback that an event loop runs outside a
    task.

    `failure` describes the future's exception, or is None if no failed future is found. After a
    cancellation, Ctrl-C or a broken executor, its `is_failure` is False.
    """
    # gevent runs a callback as the outermost function of a new greenlet.
    if greenlet := loaded_classes("gevent.Greenlet"):
        for source in _arguments(stack.frames[-1:]):
            if isinstance(source, greenlet) and source.ready():
                killed = isinstance(source.value, sys.modules["gevent"].GreenletExit)
                return True, interruption() if killed else _failure(source.exception)
    # A done callback receives the future as an argument, but may have assigned another value to
    # that parameter. Therefore also read the future from the frame of the `Future` method that
    # called the callback.
    for frame in stack.frames:
        if frame.f_code.co_qualname in _CALLBACK_RUNNERS:
            passed: Any = [frame.f_locals.get("self")]
            break
    else:  # An event loop runs callbacks outside any task.
        loop = running_loop()
        if loop is None or sys.modules["asyncio"].current_task(loop) is not None:
            return _exit_stack_frame(stack) is not None, None
        runners = (each for each in stack.frames if each.f_code.co_qualname == "Handle._run")
        passed = next((each.f_locals["self"]._args for each in runners), None) or []
    for future in (*passed, *_arguments(takewhile(is_application, stack.frames))):
        if hasattr(type(future), "add_done_callback") and future.done():
            if future.cancelled():
                return True, interruption()
            # Read the private attribute, because calling exception() would stop asyncio from
            # logging an exception that the application never retrieved.
            if found := _failure(getattr(future, "_exception", None)):
                return True, found
    return True, None


def _arguments(frames: Iterable[FrameType]) -> Iterator[Any]:
    for frame in frames:
        names, rest, _, values = inspect.getargvalues(frame)
        yield from map(values.get, names)
        yield from values.get(rest or "") or ()


def _failure(error: BaseException | None) -> Unwinding | None:
    """Convert a future's exception to an `Unwinding`. Return None if `error` is None.

    A BrokenExecutor, or an error that is not an Exception, counts as an interruption of the work.
    """
    from concurrent.futures import BrokenExecutor

    if error is None:
        return None
    if not isinstance(error, Exception) or isinstance(error, BrokenExecutor):
        return interruption()
    return Unwinding(
        type(error), threads.current.key, {"returncode": vars(error).get("returncode")}
    )


def job_cancellation() -> str:
    """Return the class name of the cancellation or timeout that has aborted the caller's job.

    Return "" if there is none, or if it is part of a shutdown.

    This also works in the thread of `finally: await asyncio.to_thread(q.task_done)`. In that
    thread, this function reports the exception that the `forwarding` decorator saved when the task
    evaluated `q.task_done`.
    """
    error = sys.exception()
    kinds = ["trio.Cancelled", "gevent.Timeout"]
    if running_loop():
        kinds.append("asyncio.CancelledError")
    if isinstance(error, loaded_classes(*kinds)):
        return "" if is_shutdown(error) else type(error).__name__
    return forwarded.canceled_by if (forwarded := _forwarded.get()) else ""


def interruption() -> Unwinding:
    """Return an `Unwinding` for a cancellation or Ctrl-C whose exception is unavailable."""
    return Unwinding(BaseException, threads.current.key, {})


def _cancellation() -> Unwinding | None:
    """Detect that asyncio has canceled the caller's work although no CancelledError is active.

    This happens in two cases. First, a task catches CancelledError to leave its loop and then calls
    task_done(). Second, the event loop runs the caller as a callback during an orderly shutdown. A
    callback is not part of a task, so CancelledError is never raised in it.

    Return an `Unwinding` for the cancellation, or None. A task's cancellation is recorded when it
    is first seen here, and is reported only until that task next suspends itself.
    """
    if (loop := running_loop()) is None:
        # No loop runs in this thread, so the caller may be in `await to_thread(...)`. Report the
        # cancellation of the task that made that call, if it is still in `_cancellations`. The
        # call_soon() callback below removes the cancellation when the `await` suspends the task.
        # If the thread finishes quickly, the task is not suspended, and the cancellation remains.
        task = (reference := _canceled_task.get()) and reference()
        return None if task is None else _cancellations[task][1]
    asyncio: Any = sys.modules["asyncio"]
    task = asyncio.current_task(loop)
    if task is None:
        return interruption() if is_shutdown(None) else None
    known, found = _cancellations.get(task, (0, None))
    if (requests := task.cancelling()) < known:  # asyncio.timeout() has called uncancel().
        found = found if requests else None
        _cancellations[task] = requests, found
    elif requests > known:
        found = interruption()
        _cancellations[task] = requests, found
        _canceled_task.set(ref(task))
        # Forget the cancellation as soon as the task suspends itself. If the task runs again after
        # that, it has recovered, and its later work is not interrupted.
        loop.call_soon(lambda: _cancellations.update({task: (_cancellations[task][0], None)}))
    return found


@code_cache
def _propagates(code: CodeType, offset: int, level: int) -> bool | None:
    """Return whether the exception handler running at `offset` will propagate its exception.

    `level` is 0 for the innermost handler, 1 for the handler that contains it, and so on. The
    result is None if there is no such handler.

    A `finally` block and the exit of a `with` block lead to RERAISE. An `except` block leads to
    POP_EXCEPT, unless it always raises or ends the program with an error, as in `sys.exit(1)`.
    `raise SystemExit` without an error status counts as handling the exception, like `sys.exit()`.
    """
    flow = ControlFlow(code)
    exits, starts = flow.named("POP_EXCEPT"), {flow.at(offset)}
    # Return None if no more than `level` `except` or `finally` clauses are running at `offset`. To
    # count them, follow the chain of handlers that an exception at `offset` would reach. The
    # compiler gives each clause a cleanup handler whose second instruction, two bytes in, is
    # POP_EXCEPT, so count those. The chain also includes the clauses that such an exception would
    # newly enter, which are not running yet. Each of those starts with PUSH_EXC_INFO, so subtract
    # their number.
    handlers = flow.handlers_of(offset)
    not_entered = len(flow.named("PUSH_EXC_INFO").intersection(handlers))
    if level >= sum(target + 2 in exits for target in handlers) - not_entered:
        return None
    for _ in range(level + 1):
        reached = flow.reachable(starts, exits | flow.failing_exits())
        starts = reached & (exits | flow.successful_exits())
    return bool(reached & flow.named("RERAISE")) or not starts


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
        found = current()
        if (loop := running_loop()) and sys.modules["asyncio"].current_task(loop) is None:
            found = done_callback(capture(1))[1] or found
        if found is None:
            return bound
        found = found._replace(canceled_by=job_cancellation())

        @functools.wraps(bound)
        def call(*args: Any, **kwargs: Any) -> Any:
            previous = _forwarded.set(found)
            try:
                return bound(*args, **kwargs)
            finally:
                _forwarded.reset(previous)

        return call


def forwarding[F: Callable[..., Any]](method: F) -> F:
    """Make a method remember the exception that was propagating when it was looked up.

    Inside the method, `current()` returns that exception, even in another thread. Consider
    `finally: await asyncio.to_thread(q.task_done)`. The call runs in a thread that cannot see the
    task's exception, but the expression `q.task_done` is evaluated in the task, which can.

    If the method is looked up in the done callback of a failed asyncio future, it remembers that
    future's exception in the same way.
    """
    return cast(F, _Forwarding(method))
