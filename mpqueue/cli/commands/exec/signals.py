"""Record signals for the event loop of `mpqueue exec`.

The handlers never raise, because an exception could interrupt the loop while it settles items.
"""

from __future__ import annotations

import signal
import time
from types import FrameType

from mpqueue.cli.support.signals import DUPLICATE_WINDOW_S, SignalPipe, not_ignored
from mpqueue.cli.support.watchdog import watchdog


class Signals(SignalPipe):
    """Wakes the event loop when a command exits or a termination signal arrives."""

    def __init__(self) -> None:
        super().__init__(signal.SIGCHLD, *not_ignored(signal.SIGINT, signal.SIGTERM, signal.SIGHUP))
        self.number = 0
        """The most recent termination signal, or 0 if none has arrived."""
        self.repeated = False
        """Whether a second termination signal has requested an immediate exit."""
        self._first_at = 0.0

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if number == signal.SIGCHLD:
            return
        now = time.monotonic()
        if self.number == 0:
            self._first_at = now
        elif now - self._first_at > DUPLICATE_WINDOW_S:
            self.repeated = True
        self.number = number
        watchdog.start()
