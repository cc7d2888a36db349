"""Find the threads of this process, including those that libraries such as Qt have started."""

import itertools
import sys
import threading

from mpqueue._native import thread_key


class _Current(threading.local):
    """Provides a `key` that identifies the calling thread and, unlike its ID, is never reused.

    The key stays the same even in a thread that C code has started, for which Python discards the
    thread-local data after each callback. If gevent has patched `threading`, each greenlet has its
    own key.
    """

    _is_patched = threading.local.__module__ != "_thread"
    _greenlet_keys = itertools.count(1)

    def __init__(self) -> None:
        self.key = next(self._greenlet_keys) if self._is_patched else thread_key()


current = _Current()


def running_ids() -> set[int]:
    """Return the identifiers of the threads that are inside a Python function."""
    return set(sys._current_frames())


def live_ids() -> set[int | None]:
    """Return the identifiers of the threads that `threading` knows or that run Python code."""
    return {*running_ids(), *(thread.ident for thread in threading.enumerate())}


def is_only_thread() -> bool:
    """Return whether `threading` knows no other thread, and no other thread runs Python code."""
    return threading.active_count() == 1 and len(running_ids()) == 1
