"""Remove a pool's signal handlers from the processes that the application forks.

The pool handles SIGTERM without exiting, so `Process.terminate()` could not stop a child that
inherited the handler. The child therefore replaces the pool's handlers right after the fork. The
signals are blocked until then, so that a terminate() directly after start() works too.
"""

import os
import signal
import threading
from collections.abc import Callable, Iterator, Set
from contextlib import contextmanager
from typing import Any

# Each entry has a signal number, the pool's handler, and the handler that a child gets instead.
_handlers: list[tuple[int, Any, Any]] = []


class _Fork(threading.local):
    inherits = False
    blocked: Set[int] = frozenset()


_fork = _Fork()


def install(number: int, handler: Any, in_child: Any) -> Callable[[], None]:
    """Install a signal handler, and return a function that uninstalls it.

    A forked child gets the handler `in_child` instead.
    """
    _handlers.append(entry := (number, handler, in_child or signal.SIG_DFL))
    previous = signal.signal(number, handler)

    def uninstall() -> None:
        signal.signal(number, previous)
        _handlers.remove(entry)

    return uninstall


@contextmanager
def inherited() -> Iterator[None]:
    """Keep the pool's signal handlers in a child that this thread forks inside the block."""
    _fork.inherits = True
    try:
        yield
    finally:
        _fork.inherits = False


def _block() -> None:
    if numbers := {number for number, _, _ in _handlers.copy()}:
        _fork.blocked = numbers - signal.pthread_sigmask(signal.SIG_BLOCK, numbers)


def _unblock() -> None:
    blocked, _fork.blocked = _fork.blocked, frozenset()
    if blocked:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, blocked)


def _reset() -> None:
    # A signal has several entries if a job runs a pool of its own. Undo them in reverse order.
    for number, handler, in_child in reversed(_handlers):
        if not _fork.inherits and signal.getsignal(number) is handler:
            signal.signal(number, in_child)
            # Clear the inherited wakeup descriptor, or the child's signals would wake the parent's
            # event loop.
            signal.set_wakeup_fd(-1)
    _fork.inherits = False
    _unblock()


os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_reset)
