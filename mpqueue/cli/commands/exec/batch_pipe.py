"""Pass a batch to a command through a pipe, and find out whether the command read all of it.

An empty pipe does not prove that every item was processed: `head -n 1` reads many lines into its
buffer and discards all but one. The last item is therefore written only after all other items have
been read, so a program that stops early leaves the last item unread.

A program such as mawk defeats this check. It keeps reading until its buffer is full before it
processes anything, so it can read the last item and still stop early.
"""

import contextlib
import errno
import os
import threading
import time

from mpqueue._util import linux

_PIPE_MAX = 1 << 20  # The largest pipe that an unprivileged user can request by default.
_MIN_PAUSE_S, _MAX_PAUSE_S = 50e-6, 0.02


class BatchPipe:
    """A pipe through which a background thread writes a batch to a command's stdin.

    `parts` has the bytes of each item. The attribute `reading` is the descriptor of the read end.
    """

    def __init__(self, parts: list[bytes | memoryview]) -> None:
        self.reading, writing = os.pipe()
        os.set_blocking(writing, False)
        with contextlib.suppress(OSError):  # The system may refuse a pipe of this size.
            linux.grow_pipe(writing, min(4 * max(map(len, parts)), _PIPE_MAX))
        self._written = False
        self._bytes_written = 0
        self.untouched = False  # Whether the command has read nothing at all. close() sets it.
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._write, args=(writing, parts), daemon=True)
        try:
            self._thread.start()
        except RuntimeError as error:
            os.close(self.reading)
            os.close(writing)
            text = "cannot start a thread to write the batch; lower -j or raise the process limit"
            raise OSError(errno.EAGAIN, text) from error

    def _write(self, writing: int, parts: list[bytes | memoryview]) -> None:
        with open(writing, "wb", buffering=0) as pipe:
            # Rely on only half of the pipe's capacity, because the kernel may leave the pages of
            # its buffer partly empty.
            max_unread = linux.pipe_size(writing) // 2
            for number, part in enumerate(parts, 1):
                # Wait until the whole item fits in the pipe. If this process were killed after
                # writing part of an item, the command would take that part for a complete item.
                # Before the last item, wait until the pipe is empty; see the module docstring.
                limit = 0 if number == len(parts) else max(0, max_unread - len(part))
                rest = memoryview(part)
                while rest:
                    if not self._wait(limit):
                        return
                    self._bytes_written += (size := pipe.write(rest) or 0)
                    rest, limit = rest[size:], 0
            self._written = True

    def _wait(self, limit: int) -> bool:
        """Wait until at most `limit` bytes are unread. Return False if close() is called first."""
        start = time.monotonic()
        # Poll, because the kernel does not notify a writer each time that data is read.
        while linux.unread_bytes(self.reading) > limit:
            if self._closing.wait(min(_MIN_PAUSE_S + (time.monotonic() - start) / 8, _MAX_PAUSE_S)):
                return False
        return True

    def close(self) -> bool:
        """Close the pipe, and return whether the whole batch was read."""
        self._closing.set()
        self._thread.join()
        unread = linux.unread_bytes(self.reading)
        os.close(self.reading)
        self.untouched = unread == self._bytes_written
        return self._written and not unread
