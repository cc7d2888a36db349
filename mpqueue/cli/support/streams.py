"""Versions of stdout and stderr that write all their data, even to a non-blocking descriptor.

Programs such as ssh and Node.js set O_NONBLOCK on their standard streams. All processes that share
a stream also share that flag, so it can be set at any time. mpqueue does not clear the flag,
because the program that set it could then block unexpectedly.
"""

import io
import os
import sys
from typing import Any

from mpqueue._util import readiness


class _Buffered(io.BufferedWriter):
    # This class has its own retry loops. An ordinary BufferedWriter around _Unbuffered would be
    # simpler, but could duplicate output. If a signal handler raised in _Unbuffered.write() after a
    # partial write, the buffer would not learn of that write, and would send the same data again.

    def write(self, data: Any, /) -> int:
        rest = whole = memoryview(data).cast("B")
        while True:
            try:
                super().write(rest)
                return len(whole)
            except BlockingIOError as error:
                rest = rest[error.characters_written :]
                readiness.writable(self)

    def flush(self) -> None:
        while True:
            try:
                return super().flush()
            except BlockingIOError:
                readiness.writable(self)


class _Unbuffered(io.FileIO):
    def write(self, data: Any, /) -> int:
        rest = whole = memoryview(data).cast("B")
        while rest := rest[super().write(rest) or 0 :]:
            readiness.writable(self)
        return len(whole)


def install() -> None:
    """Replace `sys.stdout` and `sys.stderr` in this process."""
    out, err = sys.stdout, sys.stderr
    errors = "backslashreplace"  # Paths and bodies can contain any byte.
    # stdout has a raw buffer if PYTHONUNBUFFERED is set. Use line buffering in that case too.
    by_line = bool(out.line_buffering) or isinstance(out.buffer, io.RawIOBase)
    buffered = _Buffered(io.FileIO(1, "w", closefd=False))
    sys.stdout = io.TextIOWrapper(buffered, out.encoding, errors, line_buffering=by_line)
    # Give stderr no binary buffer. A thread that blocks while writing holds the buffer's lock, and
    # a signal cannot interrupt another thread that waits for that lock.
    raw = _Unbuffered(2, "w", closefd=False)
    sys.stderr = io.TextIOWrapper(raw, err.encoding, errors, line_buffering=True)

    # Restore the original sys.stdout and sys.stderr in a forked child, because a pool's worker
    # monitors the original streams for write errors.
    if isinstance(out, io.TextIOWrapper):
        out.reconfigure(errors=errors)
    pid = os.getpid()

    def restore() -> None:
        if os.getppid() == pid:
            sys.stdout, sys.stderr = out, err

    os.register_at_fork(after_in_child=restore)
