"""Observe the process that reads stdout through a pipe."""

from __future__ import annotations

import fcntl
import os
import select
import stat
import struct
import sys
import termios
import time

_FIRST_PAUSE_S = 20e-6
_MAX_PAUSE_S = 0.02


def reader_gone() -> bool:
    """Return whether the other end of stdout has been closed."""
    poll = select.poll()
    poll.register(sys.stdout.fileno(), 0)
    return any(events & (select.POLLERR | select.POLLHUP) for _, events in poll.poll(0))


def unread_bytes() -> int:
    """Return the number of bytes in the pipe's buffer, or 0 if stdout is not a pipe."""
    descriptor = sys.stdout.fileno()
    if not stat.S_ISFIFO(os.fstat(descriptor).st_mode):
        return 0
    return int(struct.unpack("i", fcntl.ioctl(descriptor, termios.FIONREAD, bytes(4)))[0])


def wait_until_read() -> None:
    """Wait until all flushed output has been read, or raise BrokenPipeError if it never will be."""
    pause = _FIRST_PAUSE_S
    remaining = buffered = unread_bytes()
    while remaining > 0:
        time.sleep(pause)  # The kernel has no event for a pipe that is being emptied.
        pause = min(pause * 1.5, _MAX_PAUSE_S)
        gone = reader_gone()
        # The pipe may never become empty if other processes also write to it.
        before, buffered = buffered, unread_bytes()
        remaining -= max(0, before - buffered)
        if gone and remaining > 0:
            raise BrokenPipeError
