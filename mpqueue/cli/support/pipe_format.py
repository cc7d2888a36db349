"""Let `put` and `import` learn the format in which `mpqueue get` writes to their pipe.

`get` acks an item as soon as it has been read from the pipe. A reader that expects a different
format must therefore fail before it reads anything. It cannot tell the format from the data,
because a newline may separate two items or be part of one. `get` therefore "announces" the format:
it takes a POSIX record lock on the pipe, at an offset that encodes the format and its process ID.
The reader looks for that lock. Other programs are not affected, and several writers can share a
pipe.

Locks at other offsets carry further announcements:

- `exec` and `work` announce that the pipe carries the output of jobs.
- `put` and `import` announce the format that they read, so that `exec` and `work` can end each
  job's output with the right separator.
- `get` announces its queue and codec, and whether its output omits an item's headers.
- A command that decrypts items announces that its output must not be stored as plaintext.
- `export` announces that the pipe carries an export and, with `--frame u32`, the queue's codec.
- `exec` and `work` announce that they cannot ack until the pipe is read; see announce_stall().
- `exec` and `work` announce which job's output is in the pipe; see announce_job().
- `put` and `import` announce their queue; see announce_destination().
- `put` and `import` announce that a job's output is invalid; see announce_rejection().
- `put` and `import` announce that they have only part of an item; see announce_incomplete().

If the two commands are connected by a socket, the reader refuses the input; see `socket_pipeline`.
"""

import contextlib
import fcntl
import os
import stat
import time
import zlib
from collections.abc import Iterable

from mpqueue._util import linux
from mpqueue.cli.support import socket_pipeline
from mpqueue.cli.support.exit_codes import UsageError

AMBIGUOUS = "ambiguous"
"""`get` announces this if a body contains the separator, such as a newline with --lines.

`put` then refuses the input instead of splitting that item in two.
"""

JOBS = "jobs"
"""The format that `exec` and `work` announce.

It names no separator, because they end each job's output with the one that the reader expects.
"""

WITHOUT_HEADERS = "without headers"
"""`get` announces this if its output omits an item's headers, so that `put` refuses the item."""

EXPORT = "export"
"""The format that `export` announces, whether it writes JSON Lines or frames."""

JOB_FORMATS = {"lines": "job lines", "jsonl": "job lines", "null": "job null"}
"""The format that `exec` announces for each text format that its command can print."""
BINARY = "binary"
"""The format that `exec` announces for output that is not in one of the text formats."""

OWN_ITEM = (
    "comes from this queue, so --key-from could drop it as a duplicate of itself "
    "(use `mpqueue import`)"
)

ENDINGS = {"lines": b"\n", "jsonl": b"\n", "null": b"\0"}

_OPTIONS = {"lines": "--lines", "null": "--null", "jsonl": "--jsonl", "u32": "--frame u32"}
_FORMATS = (*_OPTIONS, AMBIGUOUS, JOBS, WITHOUT_HEADERS, BINARY, EXPORT, "job lines", "job null")
_READ_FORMATS = (*_OPTIONS, "full", "file")
# The first lock offset for a writer's format. It spells "mpq" in ASCII and is far from the offsets
# that other programs lock.
_FIRST = 0x6D7071 << 32
_PIDS = 1 << 22
_READERS = _FIRST - 16
_INCOMPLETE = 1 << 55
WRITE_LOCK = 1 << 56  # The offset that a writer locks while it writes an item. See `pipe_sharing`.
_REJECTED = 1 << 57
_REJECTION_SEEN = _REJECTED + 1
_REJECTION_TIMEOUT_S = 5.0
_STALLS = 1 << 58
_DECRYPTED = 1 << 59
_NAMES = 1 << 60
_NAME_MAX = 256
_CODECS = 1 << 61
_CODEC_SLOTS = (1 << 32) + 2
_SOURCES = 1 << 62
_JOBS, _JOBS_LENGTH = _SOURCES + (1 << 60), 1 << 48
_SINGLE_JOBS = _JOBS + _JOBS_LENGTH
_DESTINATIONS = _SINGLE_JOBS + _JOBS_LENGTH


def announce(descriptor: int, form: str) -> None:
    """Announce that this process writes the format `form` to a pipe, until it exits."""
    socket_pipeline.announce_writer(descriptor)
    _lock(descriptor, _FIRST + _FORMATS.index(form) * _PIDS + os.getpid())


def announce_source(descriptor: int, uuid: str) -> None:
    """Announce that this process writes the items of the queue `uuid` to a pipe, until it exits."""
    _lock(descriptor, _SOURCES + int(uuid[:12], 16))


def comes_from(descriptor: int, uuid: str) -> bool:
    """Return whether `get` writes the items of the queue `uuid` to the pipe."""
    return _locked(descriptor, _SOURCES + int(uuid[:12], 16), 1)


def announce_job(descriptor: int, uuid: str, seqs: Iterable[int]) -> None:
    """Announce that the pipe holds the output of the job for the items `seqs` of the queue `uuid`.

    This replaces the previous announcement. In `exec A | put A --key-from ... --delay ...`, a job
    may try to retry its item by printing it again. The queue would silently discard the copy as a
    duplicate. The announcement lets `put` recognize such a copy and report an error instead.
    """
    with contextlib.suppress(OSError):
        fcntl.lockf(descriptor, fcntl.LOCK_UN, _JOBS_LENGTH, _JOBS)
    for seq in seqs:
        _lock(descriptor, _job_offset(uuid, seq))


def carries_job(descriptor: int, uuid: str, seq: int) -> bool:
    """Return whether the pipe's writer has passed item `seq` of queue `uuid` to announce_job()."""
    return _locked(descriptor, _job_offset(uuid, seq), 1)


def _job_offset(uuid: str, seq: int) -> int:
    return _JOBS + (int(uuid[:12], 16) + seq) % _JOBS_LENGTH


def announce_destination(descriptor: int, uuid: str) -> None:
    """Announce that this process puts the items from a pipe into the queue `uuid`."""
    _announce_as_reader(descriptor, _DESTINATIONS + int(uuid[:12], 16))


def leads_to(descriptor: int, uuid: str) -> bool:
    """Return whether the pipe's reader has called announce_destination() for the queue `uuid`."""
    return _locked(descriptor, _DESTINATIONS + int(uuid[:12], 16), 1)


def _announce_as_reader(descriptor: int, offset: int) -> None:
    # Never lock a regular file, because the lock could block the application that writes it.
    with contextlib.suppress(OSError):  # With --file, stdin may be closed.
        if stat.S_ISFIFO(os.fstat(descriptor).st_mode):
            _lock(descriptor, offset, fcntl.LOCK_SH)


def request_single_jobs(descriptor: int, uuid: str) -> None:
    """Ask the pipe's writer to keep the output of only one job in the pipe at a time.

    The pipe's reader calls this function so that carries_job() can identify the job whose output it
    is reading. The writer honors the request only if it is an `exec` or `work` process that
    consumes the queue `uuid`.
    """
    _announce_as_reader(descriptor, _SINGLE_JOBS + int(uuid[:12], 16))


def wants_single_jobs(descriptor: int, uuid: str) -> bool:
    """Return whether the pipe's reader has called request_single_jobs() for the queue `uuid`."""
    return _locked(descriptor, _SINGLE_JOBS + int(uuid[:12], 16), 1)


def announce_stall(descriptor: int, uuid: str, progress: int) -> None:
    """Announce that no item of the queue `uuid` can be acked until the pipe is read.

    This lets `put` detect the deadlock in `exec A | put A` when A is full. `progress` is a counter
    that increases whenever an item enters or leaves the queue. The announcement applies only until
    that counter changes.
    """
    with contextlib.suppress(OSError):
        fcntl.lockf(descriptor, fcntl.LOCK_UN, _STALLS, _STALLS)
    _lock(descriptor, _STALLS + int(uuid[:12], 16) + progress)


def is_stalled(descriptor: int, uuid: str, progress: int) -> bool:
    """Return whether the pipe's writer cannot ack until the pipe is read. See announce_stall()."""
    return _locked(descriptor, _STALLS + int(uuid[:12], 16) + progress, 1)


def announce_decrypted(descriptor: int) -> None:
    """Announce that this process writes items that must not be stored as plaintext."""
    socket_pipeline.announce_writer(descriptor)
    _lock(descriptor, _DECRYPTED + os.getpid())


def refuse_decrypted(descriptor: int) -> None:
    """Raise UsageError if the pipe carries items that must not be stored as plaintext."""
    if _locked(descriptor, _DECRYPTED, _PIDS):
        raise UsageError(
            "the input comes from an encrypted queue and would be stored as plaintext; use an "
            "encrypted queue and --key-file, or pass --allow-plaintext to the command that reads "
            "the source queue. The unread items stay in their queue"
        )


def announce_codec(descriptor: int, codec: str) -> None:
    """Announce that `codec` encoded the bodies that this process writes to a pipe."""
    # Take one lock for each byte of the name, at an offset that encodes the byte's position and
    # value. Then take a final lock, which says that a codec is announced. Readers look for the
    # final lock first, so they never see a partial name.
    for index, byte in enumerate(codec.encode()[:_NAME_MAX]):
        _lock(descriptor, _name_offset(os.getpid(), index) + byte)
    _lock(descriptor, _codec_offset(codec) + os.getpid())


def announced_codec(descriptor: int) -> str | None:
    """Return the codec that a writer of the pipe has announced, or None."""
    if not (found := _find_lock(descriptor, _CODECS, _CODEC_SLOTS * _PIDS)):
        return None
    name = bytearray()
    while lock := _find_lock(descriptor, _name_offset(found % _PIDS, len(name)), 256):
        name.append(lock % 256)
    return name.decode(errors="replace") or None


def _name_offset(pid: int, index: int) -> int:
    return _NAMES + (pid * (_NAME_MAX + 1) + index) * 256


def has_other_codec(descriptor: int, codec: str) -> bool:
    """Return whether a writer of the pipe has announced a codec other than `codec`."""
    own, end = _codec_offset(codec), _CODECS + _CODEC_SLOTS * _PIDS
    after = own + _PIDS
    return _locked(descriptor, _CODECS, own - _CODECS) or _locked(descriptor, after, end - after)


def _codec_offset(codec: str) -> int:
    # Each codec has its own range of lock offsets, called a slot. has_other_codec() searches the
    # offsets before a codec's slot and those after it. Leave the first and last slots unused so
    # that neither search has a length of 0, which fcntl() takes to mean "all remaining offsets".
    return _CODECS + (1 + zlib.crc32(codec.encode())) * _PIDS


def _lock(descriptor: int, offset: int, kind: int = fcntl.LOCK_EX) -> None:
    with contextlib.suppress(OSError):  # Some sandboxes do not support locks on pipes.
        fcntl.lockf(descriptor, kind | fcntl.LOCK_NB, 1, offset)


def announce_reader(descriptor: int, form: str) -> None:
    """Announce that this process reads the format `form` from a pipe, and stores the items."""
    _lock(descriptor, _READERS + _READ_FORMATS.index(form), fcntl.LOCK_SH)


def reader_format(descriptor: int) -> str | None:
    """Return the format in which `put` or `import` reads the pipe, or None if neither does."""
    for index, form in enumerate(_READ_FORMATS):
        if _locked(descriptor, _READERS + index, 1):
            return form
    return None


def announce_incomplete(descriptor: int, kept: int | None) -> None:
    """Announce that this process has received the start of an item from the pipe, but not its end.

    `kept` is the number of bytes of that item that this process has seen but leaves in the pipe.
    None withdraws the announcement. Call this before removing bytes from the pipe, so that a writer
    can always detect a truncated item (see `pipe_sharing`).
    """
    end = _INCOMPLETE + (1 << 32)
    unused = [(_INCOMPLETE, end)]
    if kept is not None:
        # Take the new lock before releasing the old one, so that a writer always finds one.
        _lock(descriptor, offset := _INCOMPLETE + kept, fcntl.LOCK_SH)
        unused = [(_INCOMPLETE - 1, offset), (offset + 1, end)]
    with contextlib.suppress(OSError):
        for start, stop in unused:
            fcntl.lockf(descriptor, fcntl.LOCK_UN, stop - start, start)


def announced_incomplete(descriptor: int) -> int | None:
    """Return the number that the pipe's reader last passed to announce_incomplete(), or None."""
    offset = _find_lock(descriptor, _INCOMPLETE, 1 << 32)
    return offset - _INCOMPLETE if offset else None


def carries_jobs(descriptor: int) -> bool:
    """Return whether `exec` or `work` writes to the pipe."""
    return _announced(descriptor, _FORMATS.index(JOBS), 1)


def carries_items(descriptor: int) -> bool:
    """Return whether `get` writes to the pipe."""
    return _announced(descriptor, 0, len(_OPTIONS))


def may_ack_on_read(descriptor: int) -> bool:
    """Return whether reading from the pipe may cause its writer to ack items.

    This is true if the writer is `get`, `exec` or `work`, or if the pipe's locks cannot be queried.
    """
    try:
        return linux.find_lock(descriptor, _FIRST, (_FORMATS.index(JOBS) + 1) * _PIDS) is not None
    except OSError:
        return True


def carries_decrypted_listing(descriptor: int) -> bool:
    """Return whether a command such as `peek` or `dead` writes decrypted items to the pipe.

    Such a command announces no format, and does not exit until all its output has been read.
    """
    return _locked(descriptor, _DECRYPTED, _PIDS) and not _announced(descriptor, 0, len(_FORMATS))


def announce_rejection(descriptor: int) -> None:
    """Tell the `exec` or `work` that writes to the pipe that a job's output is invalid.

    The announcement is a lock, which disappears when this process exits. Therefore wait until the
    writer confirms that it has seen the lock. The wait is limited, because the writer may be
    suspended.
    """
    deadline = time.monotonic() + _REJECTION_TIMEOUT_S
    while carries_jobs(descriptor) and time.monotonic() < deadline:
        _lock(descriptor, _REJECTED, fcntl.LOCK_SH)
        if _locked(descriptor, _REJECTION_SEEN, 1):
            return
        time.sleep(0.005)


def receive_rejection(descriptor: int) -> bool:
    """Return whether the pipe's reader has reported invalid input with announce_rejection().

    If so, confirm the report, because the reader waits for a confirmation before it exits.
    """
    if rejected := _locked(descriptor, _REJECTED, 1):
        _lock(descriptor, _REJECTION_SEEN)
    return rejected


def check(descriptor: int, form: str) -> None:
    """Raise UsageError if the writer of the pipe uses a format that cannot be read as `form`."""
    if not _announced(descriptor, 0, len(_FORMATS)):
        return
    for index, written in enumerate(_FORMATS):
        if not _is_readable(written, form) and _announced(descriptor, index, 1):
            raise UsageError(f"{_problem(written, form)}. The unread items stay in their queue")


def _is_readable(written: str, form: str) -> bool:
    """Return whether a reader of the format `form` accepts the announced format `written`."""
    if written in (BINARY, EXPORT, *JOB_FORMATS.values()):
        # Require a matching format only for a reader with --lines or --null, which would split any
        # input without noticing a mismatch. A reader of JSON or frames fails when it parses input
        # of the wrong format.
        return form not in ("lines", "null") or written == JOB_FORMATS[form]
    return written == form or (written == JOBS and form != "file")


def _announced(descriptor: int, first: int, count: int) -> bool:
    """Return whether any format in `_FORMATS[first : first + count]` has been announced."""
    return _locked(descriptor, _FIRST + first * _PIDS, count * _PIDS)


def _locked(descriptor: int, offset: int, length: int) -> bool:
    return bool(_find_lock(descriptor, offset, length))


def _find_lock(descriptor: int, offset: int, length: int) -> int:
    """Return the offset of a lock that another command holds in this range of the pipe.

    Return 0 if there is no such lock, or if the locks cannot be queried.
    """
    try:
        start = linux.find_lock(descriptor, offset, length)
    except OSError:
        return 0
    return start if start is not None and start >= _READERS else 0


def _problem(written: str, form: str) -> str:
    if form == "file":
        return (
            "--file must read all of its input before it puts the item, so the previous command "
            "in the pipeline would ack its items too early; pass --frame u32 to both commands "
            "instead"
        )
    if written == WITHOUT_HEADERS:
        return (
            "the item from `mpqueue get` has headers, which this format would lose; use `mpqueue "
            "get --jsonl | mpqueue import`, or `mpqueue exec PATH -- cat` to move only the bodies"
        )
    if written == EXPORT:
        return "the input is an export; read it with `mpqueue import`"
    if written in (BINARY, *JOB_FORMATS.values()):
        return (
            f"`mpqueue exec` does not use the format --{form}, so items could be split or joined; "
            "pass the same format to both commands (--frame u32 for binary items), or pass "
            f"--output {form} to `exec` if its command prints that format"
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
