"""Repair the file of a logging handler after a partial write, a failed rollover or a deletion."""

import contextlib
import errno
import io
import logging
import logging.handlers
import math
import os
import sys
import time
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from pathlib import Path
from traceback import walk_tb
from typing import Any

from mpqueue._native import file_status
from mpqueue._util import descriptors, linux
from mpqueue._util.paths import lexists

_SIZED = logging.handlers.RotatingFileHandler
_TIMED = logging.handlers.TimedRotatingFileHandler
# The name of an attribute that is set on a handler after a failed rollover. Its value is a pair
# (sizes, until). Rollovers are skipped while the file's size is in the range `sizes` and the time
# is before `until`.
_POSTPONED = "mpqueue_postponed"
# The name of an attribute that is set on a handler with a stream. Its value is a pair: the device
# and inode of the stream's file, and whether deleting that file would lose the records. The second
# part is the result of descriptors.needs_name() when the file was first seen.
_KNOWN_FILE = "mpqueue_known_file"


def roll_over(handler: Any, call: partial[Any]) -> Any:
    """Run `call`, which is a handler's doRollover(), so that it is safe to retry after a failure.

    Even a failed rollover can delete the oldest backup, so repeated retries could delete them all.
    After a failure, this function therefore tries to give the backups their previous names. If all
    of them are restored, the handler may retry the rollover at once. Otherwise, the handler appends
    to its file until the next rollover is due.

    The failure is always re-raised. Return None without running `call` while a rollover is
    postponed, or if a standard RotatingFileHandler would rotate an empty file.
    """
    path, due = handler.baseFilename, getattr(handler, "rolloverAt", None)
    if postponed := getattr(handler, _POSTPONED, None):
        sizes, until = postponed
        if _size(path) in sizes and time.time() < until:
            return None
        delattr(handler, _POSTPONED)
    before, names = _status(path), []
    standard = getattr(call.func, "__func__", None) in (_SIZED.doRollover, _TIMED.doRollover)
    if isinstance(handler, _SIZED):
        # Do not rotate an empty file. Older versions of Python would do so, and delete a backup, on
        # each retry of a record that is larger than maxBytes.
        if standard and not _size(path) and handler.stream and not handler.stream.tell():
            return None
        # List the file names of the backups. A subclass with its own naming scheme may raise an
        # exception for these names, or have a huge backupCount.
        with contextlib.suppress(Exception):
            count = handler.backupCount if standard else min(handler.backupCount, 1000)
            names = [handler.rotation_filename(f"{path}.{i + 1}") for i in range(count)]
    backups = [(old, new, status) for old, new in pairwise(names) if (status := _status(old))]
    try:
        return call()
    except BaseException:
        # A retry is safe only if the backups are known to be intact. That can be checked only if
        # `names` really lists the backups, because a customized handler may name them differently.
        # The list is right if the handler is standard, or if the loop below finds that the failed
        # rollover renamed one of the listed files.
        names_known = standard and not handler.rotator and type(handler).rotate is _SIZED.rotate
        if in_place := _is_intact(path, before):
            with contextlib.suppress(OSError):
                for old, new, status in backups:
                    if _is_intact(new, status) and not lexists(old):
                        os.rename(new, old)
                        names_known = True
        if not (in_place and names_known and all(_is_intact(old, x) for old, _, x in backups)):
            _postpone(handler, due, in_place)
        raise


def _postpone(handler: Any, due: float | None, in_place: bool) -> None:
    """After a failed rollover, skip further attempts until the next regular rollover is due.

    `due` is the handler's `rolloverAt` before the failure, or None if it has no schedule.
    `in_place` is whether the log file is still intact at its path. The handler's stream is also
    closed or reopened, because it may belong to a moved file.
    """
    size = _size(handler.baseFilename)
    # Retry when the file has grown by `growth` bytes or the time is `until`. For a handler with
    # neither a size limit nor a schedule, wait until the file has doubled.
    growth, until = size, math.inf
    if isinstance(handler, _TIMED):
        if handler.rolloverAt == due:
            handler.rolloverAt = handler.computeRollover(int(time.time()))
        growth, until = sys.maxsize, handler.rolloverAt
    growth = int(getattr(handler, "maxBytes", 0) or growth) if in_place else 0
    setattr(handler, _POSTPONED, (range(size, size + max(growth, 1)), until))
    # Close or reopen the handler's stream, because the rollover may have moved its file. Ignore
    # errors, because the stream may already be closed.
    with contextlib.suppress(Exception):
        if "a" not in handler.mode:  # In any other mode, reopening would truncate the file.
            reopen(handler)
        elif stream := handler.stream:
            handler.stream = None
            stream.close()


def is_rollover_error(error: BaseException) -> bool:
    """Return whether a handler's doRollover() raised `error`."""
    return any(frame.f_code is roll_over.__code__ for frame, _ in walk_tb(error.__traceback__))


def rotate(call: Callable[[str, str], Any], source: str, dest: str) -> Any:
    """Run `call`, a handler's rotate(). If it fails, delete any partial copy at `dest`.

    Nothing is deleted if `dest` existed before the call, or if `source` is no longer intact.
    """
    before, existed = _status(source), lexists(dest)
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


def _size(path: str) -> int:
    return status.st_size if (status := _status(path)) else 0


def start_line(handler: Any) -> None:
    """End the incomplete line that a failed write may have left in a StreamHandler's file."""
    handler.acquire()
    try:
        if (stream := getattr(handler, "stream", None)) is not None:
            _terminate(stream, handler.terminator)
        elif (
            getattr(type(handler), "_open", None) is logging.FileHandler._open
            and "a" in handler.mode
            and _size(handler.baseFilename)
        ):
            with handler._open() as stream:
                _terminate(stream, handler.terminator)
    finally:
        handler.release()


def _terminate(stream: Any, terminator: str) -> None:
    """Append `terminator` to the stream's file, unless the file is empty or already ends with it.

    Do nothing unless `stream` is an open, uncompressed text file.
    """
    buffer = getattr(stream, "buffer", None)
    if not isinstance(getattr(buffer, "raw", buffer), io.FileIO) or stream.closed:
        return
    stream.flush()  # The buffer may hold the rest of the line.
    # Get a path with which to read the file, because the stream is open only for writing.
    path = linux.descriptor_link(stream.fileno())
    # Do not read a locked file, because closing it would release this process's POSIX locks.
    if not (terminator and _size(path)) or linux.is_locked(stream.fileno(), 0, 0):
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
        # A file without links was deleted. Return False anyway if the handler's path still leads to
        # that file, as /dev/stdout can, because reopening the path would not help.
        return not (links or os.path.samestat(os.fstat(fd), os.stat(handler.baseFilename)))
    except (AttributeError, ValueError, OSError) as error:  # The handler may have no open file.
        return isinstance(error, FileNotFoundError)


def refuse_deleted_stream(handler: Any) -> None:
    """Raise OSError if the `stream` of a handler leads to a deleted file."""
    try:
        device, inode, links = file_status(stream := handler.stream)
        known = getattr(handler, _KNOWN_FILE, None)
        if known is None or known[0] != (device, inode):
            known = (device, inode), descriptors.needs_name(stream.fileno())
            setattr(handler, _KNOWN_FILE, known)
    except Exception:  # The stream can be any object, and need not have a descriptor.
        return
    if known[1] and not links:
        raise OSError(
            errno.ESTALE,
            f"the file of {handler!r} was deleted, so its log records would be lost; call "
            "setStream() or restart the program with a new file",
        )


def reopen(handler: Any) -> None:
    """Reopen a FileHandler's path, without truncating a file that has replaced the old one."""
    handler.acquire()
    mode = handler.mode
    try:
        handler.mode = mode.replace("w", "a").replace("x", "a")
        previous, handler.stream = handler.stream, handler._open()
        if previous is not None:
            previous.close()
    finally:
        handler.mode = mode
        handler.release()
