"""Requests to stop a supervisor, from signals or from other threads.

The signal handlers never raise, because an exception could interrupt the event loop while it is
settling items.
"""

import math
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from socket import socket, socketpair
from types import FrameType

from mpqueue._pool import fork_signals
from mpqueue._util.signals import DUPLICATE_WINDOW_S, TERMINATING, not_ignored


class Shutdown:
    """Records requests to stop a supervisor, and makes `fileno()` readable for each request.

    The signals in `wake_on` wake the event loop without requesting a stop.
    """

    def __init__(self, *wake_on: int) -> None:
        self._writer: socket | None = None
        self._wake_on = wake_on
        self._handled_at = -math.inf
        self.requested = False
        self.signal = 0
        """The most recent termination signal, or 0 if none has arrived."""
        self.immediate = False
        """Whether running jobs must be killed instead of being given time to finish."""

    @contextmanager
    def listening(self, on_signal: Callable[[], object]) -> Iterator[None]:
        """Open the socket behind `fileno()` for the block. In the main thread, also handle signals.

        A termination signal requests a shutdown and calls `on_signal`. A second signal makes the
        shutdown immediate, unless it arrives within DUPLICATE_WINDOW_S of the first.
        """
        self._on_signal = on_signal
        with ExitStack() as stack:
            self._reader, self._writer = map(stack.enter_context, socketpair())
            self._writer.setblocking(False)
            if threading.current_thread() is threading.main_thread():
                for number in (*self._wake_on, *not_ignored(*TERMINATING)):
                    in_child = signal.getsignal(number)
                    stack.callback(fork_signals.install(number, self._handle, in_child))
                # Set the wakeup descriptor last, so that the cleanup restores it first, before the
                # application's signal handlers are reinstalled. Those handlers may raise, which
                # could interrupt the cleanup and leave the wakeup descriptor set to a closed
                # socket.
                previous = signal.set_wakeup_fd(self._writer.fileno(), warn_on_full_buffer=False)
                stack.callback(signal.set_wakeup_fd, previous)
            yield

    def request(self, immediate: bool = False) -> None:
        """Request a shutdown. Any thread may call this, at any time."""
        self.requested = True
        self.immediate |= immediate
        if self._writer is not None:
            # The socket is full, so the loop will wake anyway, or it is already closed.
            with suppress(OSError):
                self._writer.send(b"\0")

    def caused(self, code: int) -> bool:
        """Return whether a process with the exit status `code` died from the shutdown signal.

        By default, systemd signals every process of a service, including the job's. Such a job is
        not at fault, so its attempt is not counted.

        Any other failure during a shutdown must count as an attempt. Otherwise, a job that triggers
        the shutdown and then fails would be retried forever and block the queue. So would a job
        that needs more than 60 seconds, if `timeout 60 mpqueue exec` were run repeatedly.
        """
        return self.signal != 0 and code in (-self.signal, 128 + self.signal)

    def fileno(self) -> int:
        """Return the descriptor that becomes readable on a signal or a request to stop."""
        return self._reader.fileno()

    def clear(self) -> None:
        """Read the bytes that woke the event loop. This blocks unless `fileno()` is readable."""
        self._reader.recv(4096)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if number in self._wake_on:
            return
        now = time.monotonic()
        repeated, self.signal = bool(self.signal), number
        # Return at once for a signal within DUPLICATE_WINDOW_S of the last one that was handled.
        # Signal handlers can interrupt each other, so under a flood of signals a slow handler would
        # exceed the recursion limit.
        if now - self._handled_at <= DUPLICATE_WINDOW_S:
            return
        self._handled_at = now
        self.request(immediate=repeated)
        self._on_signal()
