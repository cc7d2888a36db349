"""Let `put` and `import` learn the format in which `mpqueue get` writes to their pipe.

`get` acks an item once it has been read, so a reader must refuse the wrong format before it reads.
The data cannot show the format: a newline may separate two items or belong to one. `get` therefore
announces the format with a POSIX record lock on the pipe. The lock does not affect other programs.
The lock's offset encodes the format and the process ID, so that several writers can share a pipe.

In the same way, `put` and `import` announce themselves to an `exec` or `work` that writes to them.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct

from mpqueue.cli.support.exit_codes import UsageError

AMBIGUOUS = "ambiguous"
"""The format of a single item whose body contains the separator that follows it."""

_OPTIONS = {"lines": "--lines", "null": "--null", "jsonl": "--jsonl", "u32": "--frame u32"}
_FORMATS = (*_OPTIONS, AMBIGUOUS)
# The first lock offset. It spells "mpq" in ASCII and is far from the offsets that other programs
# lock.
_FIRST = 0x6D7071 << 32
_PIDS = 1 << 22
_STORES = _FIRST - 2
_PARTIAL = _FIRST - 4
_FLOCK = struct.Struct("hhqqi4x")


def announce(descriptor: int, form: str) -> None:
    """Announce that this process writes the format `form` to a pipe, until it exits."""
    offset = _FIRST + _FORMATS.index(form) * _PIDS + os.getpid()
    with contextlib.suppress(OSError):  # Some sandboxes do not support locks on pipes.
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, offset)


def announce_reader(descriptor: int, partial: bool = False) -> None:
    """Announce that this process stores what it reads from a pipe.

    `partial` says that it holds the start of an item, which it cannot store yet.
    """
    with contextlib.suppress(OSError):
        fcntl.lockf(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, _STORES)
        operation = fcntl.LOCK_SH | fcntl.LOCK_NB if partial else fcntl.LOCK_UN
        fcntl.lockf(descriptor, operation, 1, _PARTIAL)


def reader_stores(descriptor: int) -> bool:
    """Return whether `put` or `import` reads the pipe."""
    return _locked(descriptor, _STORES, 1)


def reader_has_partial_item(descriptor: int) -> bool:
    """Return whether `put` or `import` has removed input from the pipe that it has not stored."""
    return _locked(descriptor, _PARTIAL, 1)


def check(descriptor: int, form: str) -> None:
    """Raise UsageError if `get` writes to the pipe in a format that cannot be read as `form`.

    The formats must be equal, except that "jsonl" can also be read as "lines".
    """
    if not _announced(descriptor, 0, len(_FORMATS)):
        return
    for index, written in enumerate(_FORMATS):
        readable = written == form or (written, form) == ("jsonl", "lines")
        if not readable and _announced(descriptor, index, 1):
            raise UsageError(f"{_problem(written, form)}. The unread items stay in their queue")


def _announced(descriptor: int, first: int, count: int) -> bool:
    """Return whether one of `count` formats, starting at index `first`, has been announced."""
    return _locked(descriptor, _FIRST + first * _PIDS, count * _PIDS)


def _locked(descriptor: int, offset: int, length: int) -> bool:
    query = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, offset, length, 0)
    try:
        kind, _, start, _, _ = _FLOCK.unpack(fcntl.fcntl(descriptor, fcntl.F_GETLK, query))
    except OSError:
        return False
    return bool(kind != fcntl.F_UNLCK and start >= _PARTIAL)


def _problem(written: str, form: str) -> str:
    if form == "file":
        return (
            "--file must read all of its input before it can store it, so `mpqueue get` would ack "
            "the item too early; pass --frame u32 to both commands instead"
        )
    if written == AMBIGUOUS:
        return (
            "the item from `mpqueue get` contains a separator and would be split; pass --frame u32 "
            "or --jsonl to both commands"
        )
    return (
        f"`mpqueue get` writes the format {_OPTIONS[written]}, but this command reads "
        f"{_OPTIONS.get(form, '--frame full')}; pass the same format to both commands"
    )
