"""Detect that several workers open one file with mode "w", which erases the output of the others.

No worker can tell whether another one uses the same path. Each worker therefore reports such files
to the supervisor, which compares the paths.
"""

import contextlib
import functools
import io
import os
import stat
import weakref
from collections.abc import Iterator
from typing import Any, Literal

from mpqueue._pool.deleted_files import is_log
from mpqueue._util import linux

Event = Literal["truncated", "extended"]
# These limits bound the cost if every job leaves a file with a new name open.
_FILES_PER_WORKER, _PATHS = 64, 4096


def is_truncating(file: Any) -> bool:
    """Return whether `file` is a raw, regular file that was opened by name with mode "w"."""
    if type(file) is not io.FileIO or file.mode != "wb" or isinstance(file.name, int):
        return False
    return file.fileno() > 2 and stat.S_ISREG(os.fstat(file.fileno()).st_mode)


class TruncationWatch:
    """The files that one worker has opened with mode "w"."""

    def __init__(self) -> None:
        self._new: list[weakref.ref[io.FileIO]] = []
        self._offsets: dict[weakref.ref[io.FileIO], tuple[str, int]] = {}
        self._reported: set[str] = set()

    def add(self, file: Any) -> None:
        """Watch the raw file `file` if it was opened with mode "w"."""
        if len(self._reported) < _FILES_PER_WORKER and getattr(file, "mode", "") == "wb":
            self._new.append(weakref.ref(file))

    def events(self) -> Iterator[tuple[Event, str]]:
        """Yield the events since the last call, each with a path. Call this method after a flush.

        A file is "truncated" when a call first finds it open. It is "extended" when a later call
        first finds more data in it, unless it belongs to a logging handler or the application has
        called its seek() method. A heartbeat or lock file is rewritten in that way.
        """
        for reference, (path, offset) in self._offsets.copy().items():
            file = reference()
            if file is None or file.closed:
                self._offsets.pop(reference, None)
            elif _offset_of(file) > offset:
                self._offsets.pop(reference, None)
                if not is_log(file.fileno()):
                    yield "extended", path
        while self._new:
            with contextlib.suppress(OSError, ValueError):  # The file was closed.
                if (file := (reference := self._new.pop())()) and is_truncating(file):
                    path = linux.descriptor_path(file.fileno())
                    if path not in self._reported:
                        self._reported.add(path)
                        self._offsets[reference] = path, _offset_of(file)
                        vars(file)["seek"] = functools.partial(self._seek, reference)
                        yield "truncated", path

    def _seek(self, reference: weakref.ref[Any], *arguments: int) -> int:
        file: Any = reference()
        if arguments != (0, os.SEEK_CUR):  # That call only reads the offset.
            self._offsets.pop(reference, None)
        return io.FileIO.seek(file, *arguments)


def _offset_of(file: io.FileIO) -> int:
    with contextlib.suppress(OSError, ValueError):  # Other code has closed the descriptor.
        return file.tell()
    return 0


class Truncations:
    """The supervisor's record of the events that the workers have reported."""

    def __init__(self) -> None:
        self._openers: dict[str, int] = {}  # The number of workers that have truncated each path.
        self.outputs: set[str] = set()
        """The truncated paths that a job has written to."""

    def note(self, event: Event, path: str) -> int:
        """Record an event, and return the number of workers that have truncated `path`."""
        self._openers[path] = self._openers.pop(path, 0) + (event == "truncated")
        if event == "extended":
            self.outputs.add(path)
        if len(self._openers) > _PATHS:
            del self._openers[oldest := next(iter(self._openers))]
            self.outputs.discard(oldest)
        return self._openers[path]
