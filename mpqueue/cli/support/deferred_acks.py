"""Keep the items of `exec` and `work` in flight until a `put` or `import` has stored their output.

Those commands remove input from a pipe only after they have stored it, and announce themselves
before they read. A reader that removes input without an announcement is an ordinary program, for
which acks are not deferred. Jobs continue to start while acks are deferred.
"""

from __future__ import annotations

import errno
import math
import os
import time
from collections import deque

from mpqueue._pool.deliveries import Items
from mpqueue._pool.monitor import AckGate
from mpqueue.cli.support import pipe_format, stdout_pipe
from mpqueue.cli.support.exit_codes import UsageError

# The time that a reader gets to announce itself, and to store the output after a signal.
PATIENCE_S = 5.0


class PipeGate(AckGate):
    """Defers acks while the output of their jobs is in the pipe on stdout."""

    def __init__(self, reader: stdout_pipe.Reader) -> None:
        super().__init__()
        self._reader = reader
        self._ends: deque[int] = deque()  # The value of `_removed` that each held job waits for.
        self._removed = 0  # A lower bound on the number of bytes that have left the pipe.
        self._unread = 0
        self._stores = False
        self._ordinary = False
        self._identify_by = math.inf
        self._stop_by = math.inf

    def _sample(self) -> None:
        before, self._unread = self._unread, self._reader.unread()
        self._removed += max(0, before - self._unread)
        self._stores = self._stores or pipe_format.reader_stores(self._reader.descriptor)
        if self._unread:
            self._identify_by = min(self._identify_by, time.monotonic() + PATIENCE_S)
        if self._stores:
            self._ordinary = False
        elif self._removed or time.monotonic() >= self._identify_by:
            self._ordinary = self._ordinary or not stdout_pipe.reader_gone()

    def hold(self, items: Items) -> bool:
        self._sample()
        if self._ordinary or not (self._stores or self._unread):
            return False
        self.held.append(items)
        self._ends.append(self._removed + self._unread)
        return True

    def take(self, idle: bool, signalled: bool) -> Items:
        self._sample()
        partial = pipe_format.reader_has_partial_item(self._reader.descriptor)
        # Check this last, because the reader's announcements disappear when it exits.
        gone = stdout_pipe.reader_gone()
        if signalled:
            self._stop_by = min(self._stop_by, time.monotonic() + PATIENCE_S)
        stored = -1 if partial or gone else self._removed
        jobs = []
        while self._ends and (self._ordinary or self._ends[0] <= stored):
            self._ends.popleft()
            jobs.append(self.held.popleft())
        if jobs:
            return [item for items in jobs for item in items]
        if gone or time.monotonic() >= self._stop_by:
            raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE), "stdout")
        if partial and idle and not self._unread:
            raise UsageError(
                "the output of a job does not end with a separator, so the `put` or `import` that "
                "reads it cannot store it yet; end the output with a newline (NUL for --null), and "
                "do not use `put --file`. The items stay in the queue"
            )
        return ()

    def abandon(self) -> Items:
        self._ends.clear()
        return super().abandon()
