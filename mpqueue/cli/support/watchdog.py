"""Keep a full stdout or stderr pipe from delaying the exit after a termination signal.

A signal interrupts only the write that is in progress. Cleanup code writes again (a summary,
buffered output) and would block on the same full pipe. After the signal, a timer therefore checks
periodically whether each stream is writable. A stream that stays full is disconnected: stdout is
replaced with a broken pipe, and stderr with /dev/null. The timer's SIGALRM interrupts the blocked
write, and Python retries the write on the replacement descriptor.

A process has only one SIGALRM timer, so interrupt_at() uses the same timer for its deadline.
"""

import contextlib
import math
import os
import signal
import time
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

from mpqueue._util import readiness

STDOUT = 1
STDERR = 2
SAMPLE_S = 0.05
STALLED_SAMPLES = 20


class Expired(BaseException):
    """Raised at a deadline. It is not an Exception, so that retry loops do not catch it."""


def _expire() -> None:
    raise Expired


class OutputWatchdog:
    """Disconnects each standard output stream that stays full for one second."""

    def __init__(self) -> None:
        self._full_samples: dict[int, int] = {}
        self._previous: Any = None
        self._deadline = math.inf
        self._at_deadline: Callable[[], object] = _expire

    @property
    def stdout_stalled(self) -> bool:
        """Whether stdout has been disconnected."""
        return self._full_samples.get(STDOUT, 0) >= STALLED_SAMPLES

    def start(self) -> None:
        """Start checking the streams periodically. Idempotent, and safe in a signal handler."""
        if not self._full_samples:
            self._full_samples = {STDOUT: 0, STDERR: 0}
            self._previous = signal.signal(signal.SIGALRM, self._sample)
            signal.setitimer(signal.ITIMER_REAL, SAMPLE_S, SAMPLE_S)

    def stop(self) -> None:
        """Stop checking the streams and restore the previous SIGALRM handler."""
        if self._full_samples:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, self._previous)
            self._full_samples = {}

    def call_at(self, deadline: float, function: Callable[[], object]) -> None:
        """Call `function` from the SIGALRM handler once time.monotonic() reaches `deadline`.

        This also starts checking the streams. The deadline replaces any that was set before.
        """
        self.start()
        self._deadline, self._at_deadline = math.inf, function
        self._deadline = deadline

    @contextlib.contextmanager
    def interrupt_at(self, deadline: float) -> Iterator[None]:
        """Start the timer, and raise Expired in the block at the monotonic time `deadline`."""
        try:
            self.call_at(deadline, _expire)
            yield
        finally:
            self._deadline = math.inf

    def _sample(self, number: int, frame: FrameType | None) -> None:
        for descriptor, samples in self._full_samples.items():
            if samples < STALLED_SAMPLES:
                writable = readiness.writable(descriptor, timeout=0)
                self._full_samples[descriptor] = 0 if writable else samples + 1
                if self._full_samples[descriptor] == STALLED_SAMPLES:
                    # Writes to stdout must fail. With /dev/null, they would succeed and the
                    # discarded items would be acked.
                    (break_pipe if descriptor == STDOUT else discard)(descriptor)
        if time.monotonic() >= self._deadline:
            self._deadline = math.inf
            self._at_deadline()


def break_pipe(descriptor: int) -> None:
    """Replace `descriptor` with a broken pipe, so that writes to it fail."""
    reading, writing = os.pipe()
    os.close(reading)
    os.dup2(writing, descriptor)
    os.close(writing)


def discard(descriptor: int) -> None:
    """Replace `descriptor` with /dev/null, so that writes to it cannot fail or block."""
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, descriptor)
    os.close(null)


watchdog = OutputWatchdog()
