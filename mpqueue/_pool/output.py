"""Keep the output of acked jobs from being lost in a worker's buffers.

After every successful job, stdout and the regular files from open() are flushed to the operating
system, including files that were opened before the job. The remaining output is written when the
worker exits. `multiprocessing` ends a forked process with `os._exit()`, so this module performs the
steps of a normal exit, but only for the worker's own objects. Finalizing the whole interpreter
would also close connections and delete files that belong to the supervisor.
"""

from __future__ import annotations

import atexit
import builtins
import contextlib
import functools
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

from mpqueue._util import linux

_BUFFERED = (io.BufferedWriter, io.BufferedRandom)
_FILE = io.IOBase.__base__  # isinstance() with this base class runs no Python code.
_COMPRESSORS = ("gzip", "bz2", "lzma", "compression")

Files = list["weakref.ref[Any]"]


def _find_files(wanted: Callable[[Any], bool]) -> list[Any]:
    """Search the heap for the open, writable file objects for which `wanted` returns true.

    Objects that gc.freeze() has frozen are not found.
    """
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


def _is_output(file: Any) -> bool:
    """Return whether `file` writes to a regular file or to stdout.

    Other pipes and sockets are excluded, because flushing them could block.
    """
    if not _is_plain(file):
        return False
    found = os.fstat(file.fileno())
    return stat.S_ISREG(found.st_mode) or os.path.samestat(found, os.fstat(1))


def output_files() -> Files:
    """Return this process's buffered file objects that write to a regular file or to stdout."""
    return [weakref.ref(file) for file in _find_files(_is_output) if type(file) is not io.FileIO]


def compressed_file() -> str:
    """Return the path of a compressed file that is open for writing, or "" if there is none.

    Such a file is incomplete until it is closed.
    """
    found = _find_files(lambda file: type(file).__module__.partition(".")[0] in _COMPRESSORS)
    for file in found:
        # A compressor that writes to memory has no descriptor.
        with contextlib.suppress(AttributeError, OSError):
            return linux.descriptor_path(file.fileno())
    return ""


class _RecordingOpen:
    """A replacement for open() that records the opened files, so that they can be flushed.

    It is a callable object because, like the built-in, it must not become a bound method when it is
    stored in a class.
    """

    def __init__(self, record: Callable[[Any], None]) -> None:
        self._open, self._record = builtins.open, record
        functools.update_wrapper(self, self._open)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        file = self._open(*args, **kwargs)
        if type(file) is not io.BufferedReader:
            self._record(file)
        return file

    def __reduce__(self) -> str:
        return "open"


class OpenFiles:
    """The regular files and the wrappers of stdout that a worker has open for writing.

    Searching the heap after every job would be too slow, so open() is wrapped to record new files.
    """

    def __init__(self, inherited: Files) -> None:
        self._files = inherited + output_files()
        self._new: Files = []
        self._lost: list[OSError] = []
        self.left_open = False
        """Whether the job before the last flush() opened a binary file and left it open."""
        for reference in self._files:
            self._watch(reference())
        builtins.open = io.open = _RecordingOpen(self._record)

    def _record(self, file: Any) -> None:
        self._new.append(weakref.ref(file))
        self._watch(file)

    def _watch(self, file: Any) -> None:
        """Detect a failure to write out `file` if it is discarded without being closed.

        Python closes such a file, but ignores any error. Just before that, it calls the raw file's
        `_dealloc_warn()` to issue a ResourceWarning. This method replaces `_dealloc_warn()` with a
        hook that arranges for the errors to be recorded. The hook holds no reference to the file,
        so it does not delay the file's garbage collection.
        """
        if (raw := _raw_of(file)) is not None:
            raw._dealloc_warn = self._before_implicit_close

    def _before_implicit_close(self, file: Any) -> None:
        raw = _raw_of(file)
        if raw is None:  # The file has been wrapped in a layer that open() does not create.
            return
        if _is_regular(raw):
            for name in ("write", "close"):
                setattr(raw, name, functools.partial(self._call, getattr(raw, name), raw.name))
        type(raw)._dealloc_warn(raw, file)

    def _call(self, method: Callable[..., Any], path: Any, *args: Any) -> Any:
        try:
            return method(*args)
        except OSError as error:
            message = f"{error.strerror} while writing a file that the handler did not close"
            self._lost.append(OSError(error.errno, message, path))
            raise

    def start_job(self) -> None:
        """Forget the write errors of earlier jobs, so that they do not make the new job fail."""
        self._lost.clear()

    def flush(self) -> None:
        """Flush stdout and the files. Raise OSError if any output of the job was not written."""
        self.left_open = False
        if self._new:
            self._files = [each for each in self._files if _needs_flush(each())]
            while self._new:
                if _needs_flush((reference := self._new.pop())()):
                    self._files.append(reference)
                    self.left_open |= type(reference()) in _BUFFERED
        opened: list[Any] = [sys.stdout, *[reference() for reference in self._files]]
        for file in opened:
            try:
                file.flush()
            except (AttributeError, ValueError):  # The file was collected, closed or detached.
                continue
        if self._lost:
            raise self._lost[0]


def _raw_of(file: Any) -> Any:
    """Return the FileIO object below a buffered, writable file, or None for any other object."""
    with contextlib.suppress(ValueError):  # The file was detached.
        binary = file.buffer if isinstance(file, io.TextIOWrapper) else file
        if isinstance(binary, _BUFFERED) and type(binary.raw) is io.FileIO:
            return binary.raw
    return None


def _needs_flush(file: Any) -> bool:
    try:
        return _is_output(file) and file.writable()
    except (OSError, ValueError):  # The file was closed or detached.
        return False


def before_fork() -> Files:
    """Flush the supervisor's buffered output files, so that a worker inherits empty buffers.

    Return the files that were flushed successfully. Errors are ignored.
    """
    flushed = []
    for reference in output_files():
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


def finalize(inherited: Files) -> list[str]:
    """Wait for threads, run the exit functions and write out all files, as a normal exit does.

    Return a description of each step that failed.
    """
    # Flush regular files first, because the worker is killed if a later step takes too long.
    failures = _call_each("flush", _find_files(_is_regular))
    threading._shutdown()  # type: ignore[attr-defined]
    failures += _run_exit_functions()
    # A compressed file is complete only after it has been closed. Close the outer layers first.
    layered = _find_files(lambda file: not _is_plain(file))
    layered.sort(key=lambda file: not isinstance(file, io.TextIOWrapper))
    failures += _call_each("flush", layered)
    failures += _call_each("close", layered)
    failures += _call_each("flush", filter(None, (reference() for reference in inherited)))
    failures += _call_each("flush", _find_files(_is_plain))
    return list(dict.fromkeys(failures))


def _run_exit_functions() -> list[str]:
    failures, previous = [], sys.unraisablehook

    def record(event: Any) -> None:
        if "atexit" in (event.err_msg or ""):
            failures.append(f"an atexit function raised {event.exc_type.__name__}")
        previous(event)

    sys.unraisablehook = record
    atexit._run_exitfuncs()
    return failures


def _call_each(method: str, files: Iterable[Any]) -> list[str]:
    failures = []
    for file in files:
        try:
            getattr(file, method)()
        except ValueError:  # The file has been closed.
            continue
        except Exception as error:
            failures.append(f"it could not {method} {getattr(file, 'name', file)!r}: {error}")
    return failures
