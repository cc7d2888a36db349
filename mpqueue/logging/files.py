"""Repair the file of a logging handler after a partial write, a failed rollover or a deletion."""

from __future__ import annotations

import contextlib
import io
import logging
import logging.handlers
import os
import time
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

from mpqueue._native import file_status
from mpqueue._util import linux

_TIMED = logging.handlers.TimedRotatingFileHandler


def roll_over(handler: Any, call: Callable[[], Any]) -> Any:
    """Run `call`, which is a handler's doRollover(), so that it is safe to retry after a failure.

    Each standard rollover deletes a backup: the oldest numbered one, or the one with the same date.
    A failed rollover is therefore undone if the log file is still in place, and otherwise counts as
    complete. The retry needs no saved state, so another listener can make it.
    """
    path, due = handler.baseFilename, getattr(handler, "rolloverAt", None)
    before, names = _status(path), []
    if isinstance(handler, logging.handlers.RotatingFileHandler):
        # Older versions of Python rotate an empty file on each retry of a record above maxBytes.
        standard = type(handler).doRollover is logging.handlers.RotatingFileHandler.doRollover
        if standard and not _has_data(path) and handler.stream and not handler.stream.tell():
            return None
        # A subclass with its own naming scheme may reject these names or have a huge backupCount.
        with contextlib.suppress(Exception):
            count = handler.backupCount if standard else min(handler.backupCount, 1000)
            names = [handler.rotation_filename(f"{path}.{i + 1}") for i in range(count)]
    backups = [(old, new, status) for old, new in pairwise(names) if (status := _status(old))]
    try:
        return call()
    except BaseException:
        if _is_intact(path, before):
            for old, new, status in backups:
                if _is_intact(new, status) and not os.path.lexists(old):
                    os.rename(new, old)
        elif isinstance(handler, _TIMED) and handler.rolloverAt == due:
            handler.rolloverAt = handler.computeRollover(int(time.time()))
        raise


def rotate(call: Callable[[str, str], Any], source: str, dest: str) -> Any:
    """Run `call`, which is a handler's rotate(), and delete its incomplete copy if it fails."""
    before, existed = _status(source), os.path.lexists(dest)
    try:
        return call(source, dest)
    except BaseException:
        if not existed and _is_intact(source, before):
            Path(dest).unlink(missing_ok=True)
        raise


def _status(path: str) -> os.stat_result | None:
    try:
        return os.stat(path)
    except OSError:
        return None


def _is_intact(path: str, before: os.stat_result | None) -> bool:
    """Return whether `path` is the file that had the status `before`, and has not shrunk."""
    now = _status(path)
    return bool(before and now and os.path.samestat(before, now) and now.st_size >= before.st_size)


def _has_data(path: str) -> bool:
    return bool((status := _status(path)) and status.st_size)


def start_line(handler: Any) -> None:
    """End the incomplete line that a failed write may have left in a StreamHandler's file."""
    handler.acquire()
    try:
        if (stream := getattr(handler, "stream", None)) is not None:
            _terminate(stream, handler.terminator)
        elif (
            getattr(type(handler), "_open", None) is logging.FileHandler._open
            and "a" in handler.mode
            and _has_data(handler.baseFilename)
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
    if not (terminator and _has_data(path)):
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
