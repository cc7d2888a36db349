"""The interface through which a supervisor reports what it is doing."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from typing import Any

from mpqueue._core.consumer import Item
from mpqueue._pool.summary import Summary
from mpqueue._util import log


class AckGate:
    """Decides when the items of successful jobs are acked. By default, they are acked at once."""

    def __init__(self) -> None:
        self.held: deque[Sequence[Item[Any]]] = deque()

    def hold(self, items: Sequence[Item[Any]]) -> bool:
        """Return whether the ack must be deferred, and if so, add the items to `held`."""
        return False

    def take(self, idle: bool, signalled: bool) -> Sequence[Item[Any]]:
        """Remove and return the held items that may be acked, or raise if they never can be.

        `idle` says that no job is running, and `signalled` that a shutdown was requested.
        """
        return ()

    def abandon(self) -> Sequence[Item[Any]]:
        """Remove and return all held items."""
        held, self.held = self.held, deque()
        return [item for items in held for item in items]


class Monitor:
    """Receives the events of a supervisor. This default implementation only logs messages."""

    def ack_gate(self) -> AckGate:
        """Return the gate for the acks of one run."""
        return AckGate()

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
