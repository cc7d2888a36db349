"""Let `put` and `import` learn the format in which `mpqueue get` writes to their pipe.

`get` acks an item once it has been read, so a reader must refuse the wrong format before it reads.
The data cannot show the format: a newline may separate two items or belong to one. `get` therefore
announces the format with a POSIX record lock on the pipe. The lock does not affect other programs.
The lock's offset encodes the format and the process ID, so that several writers can share a pipe.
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
_FLOCK = struct.Struct("hhqqi4x")


def announce(descriptor: int, form: str) -> None:
    """Announce that this process writes the format `form` to a pipe, until it exits."""
    offset = _FIRST + _FORMATS.index(form) * _PIDS + os.getpid()
    with contextlib.suppress(OSError):  # Some sandboxes do not support locks on pipes.
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, offset)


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
    query = _FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, _FIRST + first * _PIDS, count * _PIDS, 0)
    try:
        kind, _, start, _, _ = _FLOCK.unpack(fcntl.fcntl(descriptor, fcntl.F_GETLK, query))
    except OSError:
        return False
    return bool(kind != fcntl.F_UNLCK and start >= _FIRST)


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
