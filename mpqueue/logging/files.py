"""Repair the file of a logging handler after a partial write, a failed rollover or a deletion."""

from __future__ import annotations

import io
import logging
import logging.handlers
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from mpqueue._native import file_status
from mpqueue._util import linux


def resuming_rollover(output: Any, handle: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Wrap a RotatingFileHandler's `handle` so that a failed rollover is resumed, not restarted.

    A rollover renumbers the backups and then renames the current file. If the rename fails, only
    the rename is retried, because each renumbering deletes the oldest backup. `output` is the
    listener's state for the handler.
    """
    handler, shifted = output.handler, False

    def write(record: Any) -> Any:
        nonlocal shifted
        path, errors = handler.baseFilename, output.errors
        backup = handler.rotation_filename(f"{path}.1")
        with handler.lock:
            if shifted and handler.stream is None and _inode_if_filled(path):
                Path(backup).unlink(missing_ok=True)
                handler.rotate(path, backup)
            shifted, before = False, _inode_if_filled(backup)
            emitted = handle(record)
            if errors and handler.stream is None and _inode_if_filled(path):
                shifted = _inode_if_filled(backup) != before
        return emitted

    return write


def _inode_if_filled(path: str) -> int:
    """Return the inode number of a file, or 0 if it is missing or empty."""
    try:
        return status.st_ino if (status := os.stat(path)).st_size else 0
    except OSError:
        return 0


def start_line(handler: Any) -> None:
    """End the incomplete line that a failed write may have left in a StreamHandler's file."""
    handler.acquire()
    try:
        if (stream := getattr(handler, "stream", None)) is not None:
            _terminate(stream, handler.terminator)
        elif (
            getattr(type(handler), "_open", None) is logging.FileHandler._open
            and "a" in handler.mode
            and _inode_if_filled(handler.baseFilename)
        ):
            with handler._open() as stream:
                _terminate(stream, handler.terminator)
    finally:
        handler.release()


def _terminate(stream: Any, terminator: str) -> None:
    """Write `terminator` to an uncompressed text file, unless it is empty or ends with one."""
    buffer = getattr(stream, "buffer", None)
    if not isinstance(getattr(buffer, "raw", buffer), io.FileIO) or stream.closed:
        return
    stream.flush()  # The buffer may hold the rest of the line.
    path = linux.descriptor_link(stream.fileno())  # The stream itself is not open for reading.
    if not (terminator and _inode_if_filled(path)):
        return
    end = terminator[-1].encode(stream.encoding).removeprefix("".encode(stream.encoding))
    try:
        with open(path, "rb") as file:
            file.seek(-len(end), os.SEEK_END)
            if file.read(len(end)) == end:
                return
    except OSError:  # The process may have permission only to write.
        return
    stream.write(terminator)
    stream.flush()


def is_deleted(handler: Any) -> bool:
    """Return whether a FileHandler would write its next record to a deleted file."""
    if isinstance(handler, logging.handlers.WatchedFileHandler):  # It reopens the file itself.
        return False
    try:
        _, _, links = file_status(fd := handler.stream.fileno())
        # A path such as /dev/stdout can still lead to a file that has no links.
        return not (links or os.path.samestat(os.fstat(fd), os.stat(handler.baseFilename)))
    except (AttributeError, ValueError, OSError) as error:  # The handler may have no open file.
        return isinstance(error, FileNotFoundError)


def reopen(handler: Any) -> None:
    """Reopen a FileHandler's path, without truncating a file that has replaced the old one."""
    handler.acquire()
    mode = handler.mode
    try:
        handler.mode = mode.replace("w", "a").replace("x", "a")
        deleted, handler.stream = handler.stream, handler._open()
        deleted.close()
    finally:
        handler.mode = mode
        handler.release()
