"""Wrap Python signal handlers, so that their calls can be counted and deferred.

A `with item:` block that catches KeyboardInterrupt or SystemExit ends normally although its work is
unfinished. mpqueue cannot see an exception that the application has caught. This module therefore
counts the signals that interrupt the program, so that the checks can compare the count before and
after the work.

SIGINT or SIGTERM counts as an interruption in two cases:

- Its handler raises an exception.
- Its handler returns normally, and is later replaced by another handler. This is the pattern of
  asyncio.run() and trio.run(): their temporary handler only cancels the work, and run() then
  restores the previous handler and raises KeyboardInterrupt.

SIGHUP and SIGQUIT count only if their handler raises, because applications also use them for
purposes other than a shutdown.

The functions behind signal.signal() and signal.getsignal() are replaced, so that later handlers are
wrapped too and the application never sees a wrapper. The number of interruptions is stored in
native/python/checks/interrupts.c.
"""

import _signal
import threading
from collections.abc import Callable
from functools import wraps
from types import FrameType
from typing import Any, cast

from mpqueue._checks import executors, system_commands, unawaited
from mpqueue._native import interrupts, note_signal, signals_handled

_set_handler, _get_handler = _signal.signal, _signal.getsignal
_COUNTED = (_signal.SIGINT, _signal.SIGTERM)
_COUNTED_IF_RAISED = (_signal.SIGHUP, _signal.SIGQUIT)


class _Deferral(threading.local):
    def __init__(self) -> None:
        self.depth = 0  # The number of active calls that defer signal handlers.
        self.pending: dict[int, tuple[_Wrapper, FrameType | None]] = {}


_deferral = _Deferral()
# Whether the application's handler for SIGINT, SIGTERM, SIGHUP or SIGQUIT has raised an exception.
_has_raised = False


def was_signaled() -> bool:
    """Return whether a signal has asked the process to stop. Any thread can call this function."""
    return _has_raised or signals_handled() != 0


class _Wrapper:
    def __init__(self, handler: Callable[..., object]) -> None:
        self.handler = handler
        self.returned = False

    def __call__(self, number: int, frame: FrameType | None) -> None:
        global _has_raised
        if _deferral.depth > 0:
            _deferral.pending[number] = self, frame
            return
        try:
            self.handler(number, frame)
        except BaseException as error:
            if number in _COUNTED or number in _COUNTED_IF_RAISED:
                _has_raised = True
                note_signal(True)
            if isinstance(error, Exception):
                # Flag the exception, so that error_ignore() in the C extension raises it again
                # later instead of discarding it.
                vars(error)["_mpqueue_from_signal"] = True
            # Omit this frame, so that the traceback of Ctrl-C ends in the interrupted code.
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
            raise
        if number in _COUNTED:
            self.returned = True
            note_signal(False)


def _run_pending() -> None:
    if _deferral.pending and _deferral.depth <= 0:
        number, (handler, frame) = _deferral.pending.popitem()
        try:
            # popitem() took the newest signal, so handle the earlier ones first.
            _run_pending()
        finally:
            handler(number, frame)


def defer_signals[F: Callable[..., Any]](
    on_raise: Callable[[Any, Any], None] | None = None,
) -> Callable[[F], F]:
    """Return a decorator that postpones Python signal handlers until the function has ended.

    If decorated functions call each other, the handlers run when the outermost one ends.

    If a postponed signal handler raises, its exception replaces the function's result, which the
    caller never receives. `on_raise(result, exception)` is then called, for example to undo the
    function's effects. It is not called if the function raised or returned None.
    """

    def decorate(function: F) -> F:
        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            # Call interrupts() only for its side effect. Its first call wraps the installed signal
            # handlers, so that they can be postponed.
            interrupts()
            result = None
            _deferral.depth += 1
            try:
                return (result := function(*args, **kwargs))
            finally:
                _deferral.depth -= 1
                try:
                    if _deferral.pending:
                        _run_pending()
                except BaseException as error:
                    if on_raise and result is not None:
                        on_raise(result, error)
                    raise

        return cast(F, call)

    return decorate


class Condition:
    """A condition variable that lets signal handlers run during a wait.

    They run even if the waiting function has postponed them with `defer_signals`.
    """

    def __init__(self, lock: threading.RLock) -> None:
        self._lock = lock
        self._waiters: list[threading.Lock] = []

    def wait(self, timeout: float) -> bool:
        """Release the lock until notified or until `timeout`. Return whether it was notified."""
        (waiter := threading.Lock()).acquire()
        self._waiters.append(waiter)
        self._lock.release()
        depth = _deferral.depth
        _deferral.depth -= depth
        try:
            _run_pending()
            return waiter.acquire(True, timeout)
        finally:
            # Defer signals again before calling anything. Python can run a signal handler at any
            # call, and an exception from the handler would keep this method from taking the lock
            # again.
            _deferral.depth += depth
            self._lock.acquire()
            if waiter in self._waiters:
                self._waiters.remove(waiter)

    def notify_all(self) -> None:
        """Wake all waiting threads. The caller holds the lock."""
        while self._waiters:
            self._waiters.pop(0).release()


def _unwrap(handler: Any) -> Any:
    return handler.handler if type(handler) is _Wrapper else handler


@wraps(_set_handler)
def _set_wrapped(number: int, handler: Any, /) -> Any:
    previous = _set_handler(number, _Wrapper(handler) if callable(handler) else handler)
    if type(previous) is _Wrapper and previous.returned and previous.handler != handler:
        note_signal(True)
    return _unwrap(previous)


@wraps(_get_handler)
def _get_unwrapped(number: int, /) -> Any:
    return _unwrap(_get_handler(number))


def watch(number: int) -> bool:
    """Wrap the signal's current and future handlers. Return whether this call wrapped a handler.

    Only the main thread can wrap the current handler. Other threads get ValueError.

    This function also installs the hooks of `executors`, `system_commands` and `unawaited`.
    """
    # After a signal, the main thread may end or shut its executors down. The executors then reject
    # the work of the other threads, so start to record such rejections too.
    executors.watch(was_signaled)
    system_commands.watch()
    # The check for a missing `await` is unrelated to signals. It is installed here because every
    # kind of consumer calls this function before its first ack.
    unawaited.watch()
    _signal.getsignal, _signal.signal = _get_unwrapped, _set_wrapped
    if not callable(handler := _get_handler(number)) or type(handler) is _Wrapper:
        return False
    _set_wrapped(number, handler)
    return True
