"""Refuse to ack jobs that write to a file which another process of the pool would overwrite.

Every worker loads the application, so each one opens the files that the application opens at
startup. That is harmless for a plain file in append mode, and for a name that differs between
processes. A name does not show whether it differs, so the supervisor compares the files of the
first two workers and its own. A shared file is an error only when a job writes to it, because lock
files and lookup tables are opened in the same way.
"""

from __future__ import annotations

import contextlib
import fcntl
import logging
import os
import stat
import sys
import weakref
from collections.abc import Iterator
from typing import Any

from mpqueue._pool import output
from mpqueue._util import linux

Paths = dict[str, bool]
"""The files that only one process can safely write, and whether opening each one truncates it."""


def _find() -> Iterator[tuple[str, bool, Any]]:
    """Yield the entries of `Paths` for this process, each with the object that writes the file."""
    exempt = []
    handlers = [each() for each in vars(logging)["_handlerList"]]
    streams: list[Any] = [sys.__stdout__, sys.__stderr__]
    for stream in streams + [getattr(each, "stream", None) for each in handlers]:
        with contextlib.suppress(Exception):  # The stream may be closed or have no descriptor.
            exempt.append(os.fstat(stream.fileno()))
    # A file object that was created from a descriptor has not truncated its file.
    plain = output.find_files(lambda file: "w" in file.mode and not isinstance(file.name, int))
    for writer in [*filter(output.is_plain, plain), *output.compressors()]:
        with contextlib.suppress(AttributeError, OSError, ValueError):  # It has no descriptor.
            descriptor = getattr(writer, "fp", writer).fileno()
            status = os.fstat(descriptor)
            named = stat.S_ISREG(status.st_mode) and status.st_nlink
            if named and not any(os.path.samestat(status, each) for each in exempt):
                flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
                appends = flags & os.O_APPEND or getattr(writer, "mode", "") == "a"
                if not (appends and output.is_plain(writer)):
                    yield linux.descriptor_path(descriptor), not appends, writer
    if shelve := sys.modules.get("shelve"):
        for shelf in output.find_instances(lambda kind: issubclass(kind, shelve.Shelf)):
            with contextlib.suppress(AttributeError):  # Only dbm.dumb is recognized.
                yield os.fsdecode(os.path.realpath(shelf.dict._datfile)), False, shelf


def _version(path: str, writer: Any) -> object:
    """Return a value that changes when `writer` is used to write, or None if it is closed."""
    with contextlib.suppress(AttributeError, OSError, ValueError):
        if output.is_plain(writer):
            return os.lseek(writer.fileno(), 0, os.SEEK_CUR)
        if hasattr(writer, "writeback"):  # A shelf writes its cache when it is closed.
            return os.stat(path).st_mtime_ns, os.stat(path).st_size, len(writer.cache)
        if writer is not None:  # A compressor or archive always writes when it is closed.
            return object()
    return None


class StartupFiles:
    """The files that a worker has open after it has loaded the application."""

    def __init__(self) -> None:
        found = list(_find())
        self.paths: Paths = {path: truncates for path, truncates, _ in found}
        self._unwritten = {
            path: (weakref.ref(each), _version(path, each)) for path, _, each in found
        }

    def newly_written(self) -> Iterator[str]:
        """Yield each file once, after its first write. The caller must flush the files first."""
        for path, (writer, initial) in list(self._unwritten.items()):
            if _version(path, writer()) not in (initial, None):
                del self._unwritten[path]
                yield path


class SharedFiles:
    """The supervisor's record of the files that several of the pool's processes open."""

    def __init__(self, processes: int) -> None:
        self._concurrent = processes > 1
        self._started = False
        self.paths: set[str] = set()
        self.undecided: set[str] = set()
        """The first worker's files that must be compared with those of a second worker."""

    def add_worker(self, paths: Paths) -> None:
        """Record the files of a worker that has loaded the application."""
        if self._started:
            self.paths |= self.undecided & paths.keys()
            self.undecided = set()
        elif paths:
            self.paths = paths.keys() & {path for path, _, _ in _find()}
            # A sole worker exits before its replacement starts, so only truncation can harm it.
            self.undecided = {path for path in paths if self._concurrent or paths[path]}
        self._started = True
