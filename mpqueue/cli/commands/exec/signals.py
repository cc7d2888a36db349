"""Record signals for the event loop, so that no exception interrupts it while it settles items."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from types import FrameType

from mpqueue.cli.support.signals import DUPLICATE_WINDOW_S
from mpqueue.cli.support.watchdog import watchdog

_TERMINATING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Signals:
    """Context manager in which SIGINT, SIGTERM, SIGHUP and SIGCHLD make `descriptor` readable.

    Ignored termination signals stay ignored, as nohup and background shell jobs require.
    """

    def __init__(self) -> None:
        self.number = 0
        """The most recent termination signal, or 0 if none has arrived."""
        self.repeated = False
        """Whether a second termination signal has requested an immediate exit."""
        self._first_at = 0.0

    def __enter__(self) -> Signals:
        self.descriptor, self._wakeup_fd = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        self._previous = {
            number: signal.getsignal(number)
            for number in _TERMINATING
            if signal.getsignal(number) is not signal.SIG_IGN
        }
        self._previous[signal.SIGCHLD] = signal.getsignal(signal.SIGCHLD)
        self._previous_wakeup_fd = signal.set_wakeup_fd(self._wakeup_fd, warn_on_full_buffer=False)
        for number in self._previous:
            signal.signal(number, self._record)
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._previous.items():
            signal.signal(number, handler)
        signal.set_wakeup_fd(self._previous_wakeup_fd)
        os.close(self.descriptor)
        os.close(self._wakeup_fd)

    def drain(self) -> None:
        """Read the pending wakeup bytes from `descriptor`."""
        with contextlib.suppress(BlockingIOError):
            os.read(self.descriptor, 4096)

    def _record(self, number: int, frame: FrameType | None) -> None:
        if number == signal.SIGCHLD:
            return
        now = time.monotonic()
        if self.number == 0:
            self._first_at = now
        elif now - self._first_at > DUPLICATE_WINDOW_S:
            self.repeated = True
        self.number = number
        watchdog.start()
