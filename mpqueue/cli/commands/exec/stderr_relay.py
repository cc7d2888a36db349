"""Copy the stderr of each command to the stderr of this process.

The last bytes from each command are also kept, to be included in the reason if the command fails.

The relay never blocks. If the reader of stderr stalls, the commands eventually block on their
pipes, but the supervisor continues to handle timeouts and signals.
"""

import os
from collections.abc import Callable, Iterator
from select import PIPE_BUF, POLLIN, POLLOUT, poll

from mpqueue._util.descriptors import peer_closed
from mpqueue.cli.support import output
from mpqueue.cli.support.file_relay import copy_in_background

STDERR = 2
CHUNK = 1 << 16  # The default capacity of a pipe.
BUFFER_MAX = 1 << 18
TAIL = 400


class StderrPipe:
    """The pipe that carries one command's stderr. Create it with `StderrRelay.open_pipe`."""

    def __init__(self, relay: StderrRelay) -> None:
        self._relay = relay
        self.tail = b""
        """The last `TAIL` bytes that were read."""
        self.reading, self.writing = os.pipe2(os.O_CLOEXEC)
        os.set_blocking(self.reading, False)

    def read(self) -> None:
        """Pass the available output to the relay, and close the pipe at end of file.

        End of file can come after the command has exited, because its children inherit the pipe.
        """
        if self.reading < 0:
            return
        try:
            chunk = os.read(self.reading, CHUNK)
        except BlockingIOError:
            return
        self.tail = (self.tail + chunk)[-TAIL:]
        if chunk:
            self._relay.write(chunk)
        else:
            self._relay.close_pipe(self)


class StderrRelay:
    """Writes the commands' stderr and the supervisor's own messages to stderr in arrival order."""

    def __init__(self) -> None:
        self._pipes: set[StderrPipe] = set()
        self._pending = bytearray()
        self._mid_line = False
        self._writable = poll()
        self._writable.register(STDERR, POLLOUT)

    @property
    def pending(self) -> bool:
        """Whether any output is still buffered."""
        return bool(self._pending)

    @property
    def full(self) -> bool:
        """Whether the buffer is over its limit, which pauses reading from the commands."""
        return len(self._pending) > BUFFER_MAX

    def poll_targets(self) -> Iterator[tuple[int, int, Callable[[], object]]]:
        """Yield the (descriptor, poll event, callback) triples that the event loop must watch."""
        if self._pending:
            yield STDERR, POLLOUT, self._flush_chunk
        if not self.full:
            yield from ((pipe.reading, POLLIN, pipe.read) for pipe in self._pipes)

    def report(self, text: str) -> None:
        """Buffer a diagnostic on a line of its own."""
        line = f"mpqueue: {output.printable(text)}\n".encode("utf-8", "backslashreplace")
        self.write(b"\n" + line if self._mid_line else line)

    def open_pipe(self) -> StderrPipe:
        """Create a pipe for one command's stderr."""
        pipe = StderrPipe(self)
        self._pipes.add(pipe)
        return pipe

    def close_pipe(self, pipe: StderrPipe) -> None:
        """Stop relaying a pipe and close its read end."""
        self._pipes.remove(pipe)
        os.close(pipe.reading)
        pipe.reading = -1

    def write(self, chunk: bytes) -> None:
        """Buffer output for stderr."""
        self._mid_line = not chunk.endswith(b"\n")
        self._pending += chunk

    def close(self) -> None:
        """Close all pipes. If a background process still has one open, keep copying its output."""
        for pipe in list(self._pipes):
            if not peer_closed(pipe.reading):
                copy_in_background(pipe.reading, STDERR, output.report)
            self.close_pipe(pipe)

    def _flush_chunk(self) -> None:
        # If stdout is the same pipe, a job's output may have filled it since the event loop's poll.
        if not self._writable.poll(0):
            return
        try:  # A writable pipe accepts PIPE_BUF bytes without blocking.
            del self._pending[: os.write(STDERR, self._pending[:PIPE_BUF])]
        except BlockingIOError:  # Another process has filled a non-blocking stderr.
            pass
        except OSError:
            # Discard the buffered output. Later output is still written, because the error may be
            # temporary, as on a full disk.
            self._pending.clear()
