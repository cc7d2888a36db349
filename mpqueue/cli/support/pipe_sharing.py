"""Keep the items of several commands that write to one pipe from being mixed together.

The kernel can interleave writes of more than PIPE_BUF bytes, so a command holds a POSIX record lock
on the pipe while it writes an item.

A command can also be killed in the middle of an item, which releases the lock. To let the next
writer and the reader detect this, the pipe's sticky bit is set while an item is incomplete. The
kernel ignores that bit on pipes.

When every process has closed a named pipe, the kernel discards the data and resets the capacity to
the default, but keeps the sticky bit. To make such a stale bit recognizable, a writer enlarges a
named pipe before it sets the bit. The bit is ignored on a named pipe of the default capacity.

Only the owner of a pipe can set the bit, so there is a second check, which works if the reader is
`put` or `import`. Before such a reader removes part of an item from the pipe, it announces that the
item is incomplete (see `pipe_format`). A truncated item thus always leaves a trace: either unread
bytes or that announcement. If a writer finds either after taking the lock, it waits for the reader
to examine the bytes that other writers left. If the reader has examined them all and still lacks
the end of an item, that item is truncated, and the writer stops with an error.
"""

import contextlib
import fcntl
import mmap
import os
import select
import stat
import time
from collections.abc import Callable

from mpqueue._util import linux, readiness
from mpqueue.cli.support import pipe_format
from mpqueue.cli.support.exit_codes import UsageError

_DEFAULT_CAPACITY = 16 * mmap.PAGESIZE  # See pipe(7).
_MAX_PAUSE_S = 0.02
_REPORT_AFTER_S = 10.0
_TRUNCATED = "another command stopped while it was writing an item to the pipe on stdout"
_REFUSAL = (
    f"{_TRUNCATED}; the unread items stay queued. Stop every process that has the pipe open, and "
    "run the pipeline again"
)


def ends_inside_item(descriptor: int) -> bool:
    """Return whether the last item that a command wrote to the pipe may be incomplete."""
    return _is_flagged(descriptor) and not _may_be_reopened(descriptor)


def _is_flagged(descriptor: int) -> bool:
    mode = os.fstat(descriptor).st_mode
    return stat.S_ISFIFO(mode) and bool(mode & stat.S_ISVTX)


def _may_be_reopened(pipe: int) -> bool:
    """Return whether the pipe is named and has not been enlarged since it was opened.

    A writer enlarges a named pipe before it sets the sticky bit. On a pipe that was not enlarged,
    the bit is therefore left over from an earlier use.
    """
    return linux.pipe_size(pipe) <= _DEFAULT_CAPACITY and not _is_anonymous(pipe)


def _is_anonymous(descriptor: int) -> bool:
    with contextlib.suppress(OSError):  # /proc may not be mounted.
        return linux.descriptor_path(descriptor).startswith("pipe:")
    return False


class WriteLock:
    """The exclusive right to write an item to a pipe."""

    def __init__(self, descriptor: int, report: Callable[[str], None]) -> None:
        self._descriptor = descriptor
        self._report = report
        self._held = self._incomplete = False
        # Whether the pipe's reader may be `put` or `import`, which would store a truncated item.
        self._may_store = stat.S_ISFIFO(os.fstat(descriptor).st_mode)
        # The number of bytes that the reader must still remove from the pipe before acquire() can
        # succeed, or None if acquire() is not waiting for the reader.
        self._awaited: int | None = None
        self._unread = 0  # The number of bytes that were in the pipe at the last check.
        self._report_at = 0.0
        # Clear a sticky bit that is left over from an earlier use of a named pipe. Only the pipe's
        # default capacity shows that the bit is stale, and this process may enlarge the pipe.
        if _is_flagged(descriptor) and _may_be_reopened(descriptor):
            self._set_flag(False)

    def acquire(self, separator: bytes | None, *, wait: bool, own: int = 0) -> bool:
        """Take the lock and return True. Return False if that would block and `wait` is false.

        If an earlier writer left an incomplete item in the pipe, write `separator` to end that
        item. Raise UsageError instead if `separator` is None, or if the reader may be `put` or
        `import`, which would store the incomplete item.

        `own` is the number of bytes that this process has written and that may still be unread.
        """
        if not self._held:
            exclusive = fcntl.LOCK_EX
            if not (self._lock(exclusive | fcntl.LOCK_NB) or (wait and self._lock(exclusive))):
                return False
            self._held = True
            if ends_inside_item(self._descriptor):
                self._end_truncated_item(separator)
            elif self._may_store:
                self._unread = linux.unread_bytes(self._descriptor)
                self._awaited = self._unread if self._unread > own else 0
                self._report_at = time.monotonic() + _REPORT_AFTER_S
        pause = 100e-6
        while self._must_wait_for_reader():
            if time.monotonic() >= self._report_at:
                self._report_at = float("inf")
                self._report("waiting for stdout to be read, because it has other unread output")
            if not wait:
                return False
            time.sleep(pause := min(2 * pause, _MAX_PAUSE_S))
        self._awaited = None
        return True

    def _end_truncated_item(self, separator: bytes | None) -> None:
        # Do not add the separator if the reader is `put` or `import`, which would then store the
        # truncated item. If a named pipe has unread data, its reader may not have started and
        # announced itself yet, so assume that the reader is one of those commands.
        unknown = not _is_anonymous(self._descriptor) and linux.unread_bytes(self._descriptor)
        if separator is None or unknown or pipe_format.reader_format(self._descriptor):
            raise UsageError(_REFUSAL)
        self._report(f"warning: {_TRUNCATED}; the reader receives a truncated copy of that item")
        readiness.writable(self._descriptor)  # The pipe may be non-blocking.
        os.write(self._descriptor, separator)
        self._set_flag(False)

    def _must_wait_for_reader(self) -> bool:
        """Return whether to wait, because the pipe may end in another writer's partial item.

        The wait ends once the reader has removed the other writers' bytes and announces no
        incomplete item, or has exited, or turns out not to be `put` or `import`. Raise UsageError
        if the reader has examined all the bytes and still lacks the end of an item.
        """
        if self._awaited is None:
            return False
        # The reader announces an incomplete item first, and then removes its bytes. Query in the
        # opposite order, so that the bytes and the announcement cannot both be missed.
        unread = linux.unread_bytes(self._descriptor)
        kept = pipe_format.announced_incomplete(self._descriptor)
        if kept == unread:
            raise UsageError(_REFUSAL)
        # Count the bytes that leave the pipe instead of waiting for it to be empty. The pipe may
        # never become empty if another program also writes to it.
        removed, self._unread = max(0, self._unread - unread), unread
        self._awaited -= removed
        if kept is None and self._awaited <= 0:
            return False
        poll = select.poll()
        poll.register(self._descriptor, 0)
        if poll.poll(0):  # The reader has exited, which the next write reports.
            return False
        if removed and not pipe_format.reader_format(self._descriptor):
            self._may_store = False
        return self._may_store

    def set_incomplete(self, incomplete: bool) -> None:
        """Record whether the pipe would end inside an item if this process were killed."""
        if incomplete != self._incomplete:
            self._set_flag(incomplete)

    def _set_flag(self, incomplete: bool) -> None:
        self._incomplete = incomplete
        if not stat.S_ISFIFO(mode := os.fstat(self._descriptor).st_mode):
            return
        with contextlib.suppress(OSError):  # Only the owner of the pipe may change its mode.
            if incomplete and _may_be_reopened(self._descriptor):
                linux.resize_pipe(self._descriptor, 2 * _DEFAULT_CAPACITY)
            os.fchmod(self._descriptor, mode & 0o777 | (stat.S_ISVTX if incomplete else 0))

    def release(self) -> None:
        """Release the lock after an item has been written completely."""
        self.set_incomplete(False)
        self._lock(fcntl.LOCK_UN)
        self._held = False

    def _lock(self, operation: int) -> bool:
        try:
            fcntl.lockf(self._descriptor, operation, 1, pipe_format.WRITE_LOCK)
        except BlockingIOError:
            # If the conflicting lock starts at offset 0, a program other than mpqueue has locked
            # the whole pipe. Report success without the lock in that case. The program may be a
            # parent that is waiting for this process, so waiting for its lock could deadlock.
            return linux.find_lock(self._descriptor, pipe_format.WRITE_LOCK, 1) == 0
        except OSError:  # Some sandboxes do not support locks on pipes.
            pass
        return True
