"""Refuse to ack an item whose work an executor rejected because the program is stopping.

A `concurrent.futures` executor rejects new work once the main thread has ended or has left the
executor's `with` block, but the other threads keep running. An application thread that logs its
errors and continues would then ack the whole backlog without processing it. A thread that needs no
executor must still be able to drain the queue, so only an actual rejection prevents the ack.

An executor rejects work by raising RuntimeError from `submit()`. If the application catches that
error, mpqueue cannot see it later, so this module wraps the `submit()` methods to record it.
"""

import functools
import importlib
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from types import FunctionType
from typing import Any

from mpqueue._native import count_put
from mpqueue._util import log

OWN_THREAD_PREFIX = "mpqueue-aio"
"""The thread name prefix of AsyncQueue's executor, whose rejections do not prevent an ack.

If that executor rejects a call, AsyncQueue runs the call on the event loop, so no work is lost.
"""

_PAUSE_S = 1.0
_this_thread = threading.local()


def watch(was_signaled: Callable[[], bool]) -> None:
    """Arrange to record the work that executors reject while the program is stopping.

    `was_signaled` returns whether a signal has asked the process to stop.
    """
    _watch_exit(was_signaled)
    _wrap_executors(was_signaled)

    # `concurrent.futures` imports each executor class on first use, which may be after this call.
    # Look for the classes again before an executor's `with` block shuts it down.
    def wrap_first(leave: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any) -> Any:
            _wrap_executors(was_signaled)
            return leave(*args)

        return call

    _wrap("concurrent.futures", "Executor", "__exit__", wrap_first)


def _wrap(module: str, name: str, method: str, decorator: Callable[[Any], Any]) -> None:
    """Decorate a method, unless its class is not imported, or it is a mock or already decorated."""
    owner = getattr(sys.modules.get(module), name, None)
    function = getattr(owner, method, None)
    if isinstance(function, FunctionType) and not hasattr(function, "_mpqueue_wrapped"):
        wrapper = functools.update_wrapper(decorator(function), function)
        vars(wrapper)["_mpqueue_wrapped"] = True
        setattr(owner, method, wrapper)


@functools.cache
def _watch_exit(was_signaled: Callable[[], bool]) -> None:
    # Wrap threading._shutdown() instead of using threading._register_atexit(). Exit functions run
    # in reverse order, so an executor module that is imported later would start to reject work
    # before its submit() was wrapped.
    shutdown = vars(threading)["_shutdown"]

    @functools.wraps(shutdown)
    def wrap_and_shut_down() -> None:
        try:
            if threading.active_count() > 1:
                # Import the thread executor now, because the import fails once Python is shutting
                # down. If a job caught that error, the rejection of its work would not be recorded.
                with suppress(ImportError, RuntimeError):
                    importlib.import_module("concurrent.futures.thread")
                _wrap_executors(was_signaled)
        finally:
            shutdown()

    vars(threading)["_shutdown"] = wrap_and_shut_down


def _wrap_executors(was_signaled: Callable[[], bool]) -> None:
    recording = functools.partial(_recording, was_signaled=was_signaled)
    _wrap("concurrent.futures.thread", "ThreadPoolExecutor", "submit", recording)
    _wrap("concurrent.futures.process", "ProcessPoolExecutor", "submit", recording)


def _recording(submit: Callable[..., Any], was_signaled: Callable[[], bool]) -> Callable[..., Any]:
    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        try:
            return submit(self, *args, **kwargs)
        except RuntimeError as error:
            is_own = getattr(self, "_thread_name_prefix", None) == OWN_THREAD_PREFIX
            if not is_own and _is_stopping(error, was_signaled):
                # Increase the count of started puts, although nothing was put. A `with item:` block
                # looks for rejected work before its ack only if that count changed during the
                # block.
                _this_thread.rejected_at = count_put()
            raise

    return call


def _is_stopping(error: RuntimeError, was_signaled: Callable[[], bool]) -> bool:
    """Return whether submit() seems to have raised `error` because the program is stopping.

    At any other time, a rejection is an ordinary error, which the application may handle.
    """
    if getattr(threading, "_SHUTTING_DOWN", False):
        return True
    if (main := threading.main_thread()) is threading.current_thread():
        return False
    if was_signaled():
        return True
    # A subclass, such as BrokenExecutor, does not indicate a shutdown.
    if type(error) is not RuntimeError:
        return False
    return sys._current_exceptions().get(main.ident or 0) is not None


def has_rejected() -> bool:
    """Return whether an executor has rejected this thread's work while the program was stopping."""
    return hasattr(_this_thread, "rejected_at")


def refuse_rejected(before: int) -> None:
    """Raise SystemExit if an executor has rejected this thread's work on the current item.

    SystemExit is used because `except Exception` does not catch it. With an ordinary exception, an
    application thread that catches its errors would keep running. That thread would fail every item
    until the item became a dead letter, and could keep the process alive forever.

    `before` is the value of `uncommitted.puts_started()` when the item was received. That counter
    also increases with each rejection.

    A warning is logged before the exception is raised. If the thread catches the SystemExit and
    continues, later calls sleep before they raise. The caller must therefore hold no lock.
    """
    if getattr(_this_thread, "rejected_at", 0) <= before:
        return
    if getattr(_this_thread, "stopped", False):
        time.sleep(_PAUSE_S)  # Keep a loop that also catches SystemExit from spinning.
    # Set `stopped`, so that this thread's next call sleeps. Do not set `stopped` in a thread of a
    # ThreadPoolExecutor. Such a thread survives SystemExit and runs the next submitted call, but
    # only a finite number of calls are left, so sleeping would only delay the exit.
    pooled = getattr(sys.modules.get("concurrent.futures.thread"), "_threads_queues", ())
    _this_thread.stopped = threading.current_thread() not in pooled
    log.warn_rarely(
        "an executor rejected work from the thread %s because the program is stopping, so the "
        "current item may be unprocessed. It was not acked, and the thread will exit. Join the "
        "worker threads before the main thread shuts the executor down or ends",
        threading.current_thread().name,
    )
    error = SystemExit()
    vars(error)["_mpqueue_reported"] = True  # Keep blame.report_exit() from warning again.
    raise error
