"""Find the threads of this process, including those that libraries such as Qt have started."""

import gc
import itertools
import operator
import sys
import threading
from types import FrameType
from typing import Any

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


def current_frames() -> dict[int, FrameType]:
    """Return the innermost frame of each thread that is inside a Python function."""
    if sys.version_info >= (3, 12) or not gc.isenabled():
        return sys._current_frames()
    # Early releases of Python 3.11 can deadlock if garbage is collected during _current_frames().
    # Disable the collector for that call. map() makes all three calls in C, so that no other thread
    # can run or fork while the collector is disabled.
    calls: list[Any] = [gc.disable, sys._current_frames, gc.enable]
    frames: dict[int, FrameType] = list(map(operator.call, calls))[1]
    return frames


def running_ids() -> set[int]:
    """Return the identifiers of the threads that are inside a Python function."""
    return set(current_frames())


def live_ids() -> set[int | None]:
    """Return the identifiers of the threads that `threading` knows or that run Python code."""
    return {*running_ids(), *(thread.ident for thread in threading.enumerate())}


def is_only_thread() -> bool:
    """Return whether `threading` knows no other thread, and no other thread runs Python code."""
    return threading.active_count() == 1 and len(running_ids()) == 1
