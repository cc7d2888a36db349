"""The interface through which a supervisor reports what it is doing."""

from __future__ import annotations

import math

from mpqueue._pool.summary import Summary
from mpqueue._util import log


class Monitor:
    """Receives the events of a supervisor. This default implementation only logs messages."""

    def output_stalled(self) -> bool:
        """Return whether stdout has stopped accepting data, so that jobs may never finish."""
        return False

    def report(self, text: str, details: str = "") -> None:
        """Report a failure or a change of state. `details` is a traceback, if there is one."""
        log.warn("%s", f"{text}\n{details}".rstrip())

    def started(self) -> None:
        """Note that the supervisor has taken the consumer role."""

    def signalled(self) -> None:
        """Note a termination signal. This is called from the signal handler."""

    def stopping(self) -> None:
        """Note that no further job will be started."""

    def update(self, summary: Summary) -> float:
        """Receive the current counts, and return the monotonic time of the next required call."""
        return math.inf
