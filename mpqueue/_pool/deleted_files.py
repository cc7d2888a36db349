"""Detect that a job has written to a deleted file, such as a log that gzip has replaced."""

import contextlib
import io
import logging
import os
import sys
import tempfile
import weakref
from pathlib import Path
from typing import Any

from mpqueue._util import descriptors, linux


class DeletionCheck:
    """Detects a write to a deleted file: the file has no links left, and its offset has changed."""

    def __init__(self) -> None:
        self._offsets: dict[weakref.ref[io.FileIO], int] = {}
        self._new: set[weakref.ref[io.FileIO]] = set()  # The current job has opened these files.

    def add(self, file: io.FileIO) -> None:
        """Watch `file` if it is a write-only regular file that is not temporary and is not stderr.

        A file that is also open for reading is not watched, because the application can still read
        the data back after the file has been deleted. Stdout is not watched if it shares its
        file with stderr, because log messages would then look like output.
        """
        descriptor = file.fileno()
        is_stderr = descriptor <= 2 and os.path.sameopenfile(descriptor, 2)
        if not (is_stderr or file.readable()) and descriptors.needs_name(descriptor):
            self._offsets[weakref.ref(file)] = file.tell()
            self._new.add(weakref.ref(file))

    def find(self) -> str | None:
        """Return the path of a deleted file that was written to, or None. Call this after a flush.

        The offsets of the files that still exist are saved for the next call, and closed files are
        forgotten. The files of logging handlers are never returned. Neither is a scratch file,
        which the current job has opened in a temporary directory that has been deleted.
        """
        for reference, before in list(self._offsets.items()):
            try:
                descriptor = file.fileno() if (file := reference()) else -1
                offset = os.lseek(descriptor, 0, os.SEEK_CUR)
                deleted = offset != before and not os.fstat(descriptor).st_nlink
            except OSError, ValueError:  # The file was collected or closed.
                del self._offsets[reference]
                continue
            if not deleted or (reference in self._new and _is_scratch(descriptor)):
                self._offsets[reference] = offset
            elif not is_log(descriptor):
                return linux.descriptor_path(descriptor).removesuffix(" (deleted)")
        self._new.clear()
        return None


def _is_scratch(descriptor: int) -> bool:
    directory = Path(linux.descriptor_path(descriptor)).parent
    return (
        directory.is_relative_to(Path(tempfile.gettempdir()).resolve()) and not directory.exists()
    )


def is_log(descriptor: int) -> bool:
    """Return whether a logging handler owns the file. A failure to log does not fail a job."""
    for handler in _logging_handlers():
        with contextlib.suppress(Exception):  # The logging handler may have no open file.
            sink = getattr(handler, "_sink", handler)  # A Loguru handler delegates to its sink.
            file = getattr(sink, "stream", None) or getattr(sink, "_stream", None) or sink._file
            if file.fileno() == descriptor:
                return True
    return False


def _logging_handlers() -> list[Any]:
    """Return the handlers of `logging` and of Loguru. Neither package has a public list of them."""
    handlers = [reference() for reference in list(vars(logging)["_handlerList"])]
    with contextlib.suppress(KeyError, AttributeError):
        handlers += sys.modules["loguru"].logger._core.handlers.values()
    return handlers
