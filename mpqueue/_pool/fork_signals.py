"""Keep the signal handlers of a pool out of the processes that the application forks.

The handlers of the supervisor and the workers do not end the process, so a child that inherited
them would survive terminate(). Their signals are blocked during a fork until the child has replaced
the handlers. Otherwise, the child would disregard a terminate() that directly follows start().
"""

from __future__ import annotations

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
    """Set a handler that forked children replace with `in_child`. Return a function to undo it."""
    _handlers.append(entry := (number, handler, in_child or signal.SIG_DFL))
    previous = signal.signal(number, handler)

    def uninstall() -> None:
        signal.signal(number, previous)
        _handlers.remove(entry)

    return uninstall


@contextmanager
def inherited() -> Iterator[None]:
    """Let the child that this thread forks within the block keep the pool's handlers."""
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
    # Start with the newest handler, because a job can run a pool of its own.
    for number, handler, in_child in reversed(_handlers):
        if not _fork.inherits and signal.getsignal(number) is handler:
            signal.signal(number, in_child)
            signal.set_wakeup_fd(-1)  # The child's signals must not wake the parent.
    _fork.inherits = False
    _unblock()


os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_reset)
