"""Detect that a job has written to a deleted file, such as a log that gzip has replaced."""

from __future__ import annotations

import contextlib
import io
import logging
import os
import stat
import weakref

from mpqueue._util import linux


class DeletionCheck:
    """Detects writes to deleted files by comparing their offsets with those at the last check."""

    def __init__(self) -> None:
        self._offsets: dict[weakref.ref[io.FileIO], int] = {}

    def add(self, file: io.FileIO) -> None:
        """Watch `file` if it is a named, write-only regular file other than stdout and stderr.

        A file that is also open for reading is not watched, because the application can still read
        the data back after the file has been deleted.
        """
        status = os.fstat(file.fileno())
        named = stat.S_ISREG(status.st_mode) and status.st_nlink
        if named and file.fileno() > 2 and not file.readable():
            self._offsets[weakref.ref(file)] = file.tell()

    def find(self) -> str | None:
        """Return the path of a deleted file that was written to. Call this after a flush."""
        for reference, before in list(self._offsets.items()):
            try:
                descriptor = file.fileno() if (file := reference()) else -1
                offset = os.lseek(descriptor, 0, os.SEEK_CUR)
                deleted = offset != before and not os.fstat(descriptor).st_nlink
            except (OSError, ValueError):  # The file was collected or closed.
                del self._offsets[reference]
                continue
            if not deleted:
                self._offsets[reference] = offset
            elif not _is_log(descriptor):
                return linux.descriptor_path(descriptor).removesuffix(" (deleted)")
        return None


def _is_log(descriptor: int) -> bool:
    """Return whether a logging handler owns the file. A failure to log does not fail a job."""
    for reference in list(vars(logging)["_handlerList"]):
        with contextlib.suppress(Exception):  # The handler may have no open file.
            if reference().stream.fileno() == descriptor:
                return True
    return False
