"""Keep the output of acked jobs from being lost in a worker's buffers.

Files that are open when a worker becomes ready are flushed after every job. The remaining output is
written when the worker exits. `multiprocessing` ends a forked process with `os._exit()`, so this
module performs the steps of a normal exit, but only for the worker's own objects. Finalizing the
whole interpreter would also close connections and delete files that belong to the supervisor.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import io
import logging
import multiprocessing.util
import os
import stat
import sys
import threading
import weakref
from collections.abc import Callable, Iterable
from typing import Any

from mpqueue._util import log

_BUFFERED = (io.BufferedWriter, io.BufferedRandom)
_FILE = io.IOBase.__base__  # The base of all file classes. Testing for it runs no Python code.

Files = list["weakref.ref[Any]"]


def _find_files(wanted: Callable[[Any], bool]) -> list[Any]:
    """Return the writable files that `wanted` accepts, except those that gc.freeze() hides."""
    assert _FILE is not None
    found = []
    for file in [each for each in gc.get_objects() if issubclass(type(each), _FILE)]:
        with contextlib.suppress(Exception):  # The object may be closed, detached or incomplete.
            if wanted(file) and not file.closed and file.writable():
                found.append(file)
    return found


def _is_plain(file: Any) -> bool:
    """Return whether `file` has only the layers that the built-in open() creates."""
    binary = file.buffer if type(file) is io.TextIOWrapper else file
    return type(binary.raw if type(binary) in _BUFFERED else binary) is io.FileIO


def _is_regular(file: Any) -> bool:
    return _is_plain(file) and stat.S_ISREG(os.fstat(file.fileno()).st_mode)


def regular_files() -> Files:
    """Return the regular files that this process has opened with open() for buffered writing."""
    return [weakref.ref(file) for file in _find_files(_is_regular) if type(file) is not io.FileIO]


def flush(files: Files) -> None:
    """Flush stdout and those of `files` that are still open."""
    opened: list[Any] = [sys.stdout, *[reference() for reference in files]]
    for file in opened:
        try:
            file.flush()
        except (AttributeError, ValueError):  # The file was collected, closed or detached.
            continue


def before_fork() -> Files:
    """Flush and return the supervisor's files, so that a worker inherits no buffered output."""
    flushed = []
    for reference in regular_files():
        with contextlib.suppress(AttributeError, OSError, ValueError):
            reference().flush()  # type: ignore[union-attr]
            flushed.append(reference)
    return flushed


def after_fork() -> None:
    """Exclude the supervisor's objects and exit functions from `finalize()`."""
    gc.freeze()
    atexit._clear()
    finalizer: Any = weakref.finalize
    for inherited in list(finalizer._registry):
        inherited.atexit = False
    finalizer._registered_with_atexit = False
    atexit.register(logging.shutdown)
    atexit.register(multiprocessing.util._exit_function)  # type: ignore[attr-defined]


def finalize(inherited: Files) -> None:
    """Wait for threads, run the exit functions and write out all files, as a normal exit does."""
    # Flush regular files first, because the worker is killed if a later step takes too long.
    _call_each("flush", _find_files(_is_regular))
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    # A compressed file is complete only after it has been closed. Close the outer layers first.
    layered = _find_files(lambda file: not _is_plain(file))
    layered.sort(key=lambda file: not isinstance(file, io.TextIOWrapper))
    _call_each("flush", layered)
    _call_each("close", layered)
    _call_each("flush", filter(None, (reference() for reference in inherited)))
    _call_each("flush", _find_files(_is_plain))


def _call_each(method: str, files: Iterable[Any]) -> None:
    for file in files:
        try:
            getattr(file, method)()
        except ValueError:  # The file has been closed.
            continue
        except Exception as error:
            log.warn("a worker could not %s %r at exit: %s", method, file, error)
