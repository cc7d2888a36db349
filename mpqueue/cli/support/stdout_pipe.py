"""Observe the process that reads stdout through a pipe or a socket."""

import contextlib
import os
import select
import stat
import sys
import time

from mpqueue._util import linux
from mpqueue.cli.support import output

_SPIN_S = 100e-6
_MAX_PAUSE_S = 0.02
_REPORT_AFTER_S = 10.0


def _events() -> int:
    poll = select.poll()
    poll.register(sys.stdout.fileno(), 0)
    return sum(events for _, events in poll.poll(0))


def reader_gone() -> bool:
    """Return whether the other end of stdout has been closed."""
    return bool(_events() & (select.POLLERR | select.POLLHUP))


class Reader:
    """The reader of stdout. `exists` is false if stdout is neither a pipe nor a socket."""

    def __init__(self) -> None:
        self.descriptor = sys.stdout.fileno()
        mode = os.fstat(self.descriptor).st_mode
        self._socket = stat.S_ISSOCK(mode)
        self._reported = False
        self.is_pipe = stat.S_ISFIFO(mode)
        self.exists = self._socket or self.is_pipe

    def make_room(self, size: int) -> None:
        """Try to enlarge the pipe so that a write of `size` bytes fits in it.

        A write that does not fit blocks, and a signal could then leave part of an item in the pipe.
        """
        if self.is_pipe and size > select.PIPE_BUF:
            with contextlib.suppress(OSError, OverflowError):  # The system limits the size.
                linux.grow_pipe(self.descriptor, size)

    def may_split(self, size: int) -> bool:
        """Return whether a signal could interrupt a write of `size` bytes to a pipe midway."""
        if not self.is_pipe or size <= select.PIPE_BUF:
            return False
        return self.unread() > 0 or size > linux.pipe_size(self.descriptor)

    def may_fill(self, size: int) -> bool:
        """Return whether several writes of `size` bytes in total could fill an empty pipe."""
        # The kernel stores the data in pages, and up to half of their space can remain unused.
        return self.is_pipe and 2 * (size + select.PIPE_BUF) > linux.pipe_size(self.descriptor)

    def unread(self) -> int:
        """Return the number of unread bytes in a pipe.

        For a socket, return 0 if all output has been read, and `sys.maxsize` otherwise.
        """
        if not self._socket:
            return linux.unread_bytes(self.descriptor)
        try:
            size = linux.unacknowledged_bytes(self.descriptor)
        except OSError:  # After a signal, the watchdog has replaced the stalled socket with a pipe.
            return sys.maxsize
        # When the reader closes a socket, its unread data is discarded and the size drops to 0. The
        # kernel first sets POLLERR on this end, so treat POLLERR as unread output.
        return sys.maxsize if size or _events() & select.POLLERR else 0

    def wait(self, reason: str = "unread items cannot be acked") -> None:
        """Wait until all flushed output is read.

        Raise BrokenPipeError if the reader closes its end before it has read all of that output. A
        long wait is reported on stderr, with `reason` as the explanation.
        """
        start = time.monotonic()
        remaining = buffered = self.unread()
        while remaining > 0:
            # Poll with increasing pauses, because the kernel has no event for an empty buffer.
            waited = time.monotonic() - start
            if waited > _SPIN_S:
                time.sleep(min(waited / 2, _MAX_PAUSE_S))
            if waited > _REPORT_AFTER_S and not self._reported:
                self._reported = True
                output.report(f"waiting for stdout to be read, because {reason}")
            gone = reader_gone()
            # Count the bytes that leave the buffer instead of waiting for it to be empty. A pipe
            # may never become empty if other processes also write to it.
            before, buffered = buffered, self.unread()
            remaining -= max(0, before - buffered)
            if gone and remaining > 0:
                raise BrokenPipeError
