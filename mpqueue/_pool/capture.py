"""Collect the stdout of a child process, and divide it into the output of each job.

The child writes to a pipe. If stdout were a regular file, a job that opened /dev/stdout would
truncate the file and erase the earlier output. A worker process runs many jobs, so it writes a
random delimiter after each of them.
"""

import os
import select
import tempfile
import weakref
from collections import deque
from collections.abc import Callable, Iterator

from mpqueue._util import linux

_MEMORY_MAX = 1 << 20
_CHUNK = 1 << 16


class JobOutput:
    """The output of one job. A large output is kept in a temporary file.

    If `secret` is true, that file is in memory, so that decrypted data is not written to a disk.
    """

    def __init__(self, secret: bool) -> None:
        self._secret = secret
        self.size = 0
        self._memory = bytearray()
        # The descriptor of the temporary file, or -1. Forked workers inherit the file, so it is
        # accessed with pread() and pwrite(), which use no buffer and no shared file offset.
        self._file = -1
        self._error: OSError | None = None

    def append(self, data: bytes) -> None:
        """Add `data` to the output. If saving it fails, a later read() raises the OSError."""
        self.size += len(data)
        if self._error is not None:
            return
        self._memory += data
        if self.size <= _MEMORY_MAX:
            return
        try:
            if self._file < 0:
                if self._secret:
                    self._file = linux.anonymous_file("mpqueue-output")
                else:
                    with tempfile.TemporaryFile(prefix="mpqueue-output") as file:
                        self._file = os.dup(file.fileno())
                weakref.finalize(self, os.close, self._file)
            while self._memory:
                offset = self.size - len(self._memory)
                del self._memory[: os.pwrite(self._file, self._memory, offset)]
        except OSError as error:
            text = f"cannot buffer a job's output: {error.strerror}; free space or set TMPDIR"
            self._error = OSError(error.errno, text)

    def read(self, offset: int, size: int) -> bytes:
        """Return up to `size` bytes from `offset`."""
        if self._error is not None:
            raise self._error
        if self._file < 0:
            return bytes(self._memory[offset : offset + size])
        return os.pread(self._file, size, offset)


class Capture:
    """A pipe that serves as a child's stdout. The caller must close the write end, `writing`."""

    def __init__(self, secret: bool, delimiter: bytes = b"") -> None:
        self._secret = secret
        self._reading, self.writing = os.pipe()
        os.set_blocking(self._reading, False)
        self._delimiter = delimiter
        self._ended: deque[JobOutput | None] = deque()
        self._current: JobOutput | None = None
        # The last bytes read. They may be the start of the delimiter that ends a job's output.
        self._tail = b""
        self.used = False
        """Whether the child has written anything other than the delimiter that ends each job."""

    @property
    def closed(self) -> bool:
        """Whether the pipe has been read to its end, or close() was called."""
        return self._reading < 0

    def poll_targets(self) -> Iterator[tuple[int, int, Callable[[], object]]]:
        """Yield the descriptor that the event loop must watch, with its event and callback."""
        if not self.closed:
            yield self._reading, select.POLLIN, self.read

    def read(self) -> None:
        """Read the available output without blocking, and close the pipe at end of file.

        One call reads about as many bytes as the pipe can hold. take() and finish() return the
        output.
        """
        if self.closed:
            return
        # Stop after reading about as many bytes as the pipe can hold. Otherwise a child that never
        # stops writing would block the event loop.
        remaining = linux.pipe_size(self._reading)
        while remaining >= 0:
            try:
                chunk = os.read(self._reading, _CHUNK)
            except BlockingIOError:
                return
            if not chunk:
                self.close()
                return
            remaining -= len(chunk)
            self._split(chunk)

    def _split(self, chunk: bytes) -> None:
        if self._delimiter:
            *parts, chunk = (self._tail + chunk).split(self._delimiter)
            for part in parts:
                if part:
                    self._append(part)
                self._ended.append(self._current)
                self._current = None
            keep = len(self._delimiter) - 1
            chunk, self._tail = chunk[:-keep], chunk[-keep:]
        if chunk:
            self._append(chunk)

    def _append(self, data: bytes) -> None:
        self.used = True
        self._current = self._current or JobOutput(self._secret)
        self._current.append(data)

    def take(self, jobs: int) -> list[JobOutput]:
        """Remove and return the output of the next `jobs` jobs, omitting jobs that printed nothing.

        The child must already have written the delimiter that ends each of those jobs.
        """
        if len(self._ended) < jobs:
            self.read()
        taken = [self._ended.popleft() for _ in range(min(jobs, len(self._ended)))]
        return list(filter(None, taken))

    def finish(self) -> list[JobOutput]:
        """Remove and return all remaining output. The caller must then call close()."""
        self.read()
        if self._tail:
            self._append(self._tail)
        rest = list(filter(None, [*self._ended, self._current]))
        self._ended, self._current, self._tail = deque(), None, b""
        return rest

    def close(self, adopt: Callable[[int], None] | None = None) -> None:
        """Close the read end of the pipe. This is idempotent.

        If the pipe has not been read to its end, its descriptor is first passed to `adopt`.
        """
        if not self.closed:
            if adopt is not None:
                adopt(self._reading)
            os.close(self._reading)
            self._reading = -1
