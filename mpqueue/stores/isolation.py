"""Retry an item alone before dead-lettering it for a consumer crash.

A suspect is an item that used its last attempt when the consumer crashed with several items in
flight, so that it may not have caused the crash.

The rules are the same as for `mpqueue.Queue` (see docs/explanation/flow.md). The caller holds the
queue's state lock.

I1  A suspect holds back other items for at most LIMIT_S.
I2  No item that was in flight during a crash is delivered while a suspect is in flight, however
    long the suspect takes.
"""

from __future__ import annotations

import time
from collections.abc import Collection

LIMIT_S = 10.0
POSTPONE_S = 0.25  # The delay of an item that must not be in flight together with a suspect.
EXTRA_ATTEMPTS = 3  # The most attempts beyond max_attempts that a suspect gets.


class Isolation:
    """Decides when an item suspected of a crash, and the items after it, may be delivered.

    Args:
        in_flight: A live view of the sequence numbers that are in flight.
    """

    def __init__(self, in_flight: Collection[int]) -> None:
        self._in_flight = in_flight
        self._suspect = 0  # The suspect that was delivered most recently.
        self._waiting = False  # A suspect is waiting for the items in flight to be settled.
        self.refused = False  # The last call to resume() returned False.
        self.until = 0.0  # The monotonic time at which other items stop waiting for a suspect.

    def blocks(self) -> bool:
        """Return whether deliveries are paused so that a suspected item can run alone."""
        active = self._waiting or self._suspect in self._in_flight
        return active and bool(self._in_flight) and time.monotonic() < self.until

    def resume(self) -> bool:
        """Return whether the next item may be reserved, and store the opposite in `refused`.

        If it may, no suspect is waiting for the items in flight any longer.
        """
        self.refused = self.blocks()
        if self.refused:
            return False
        self._waiting = False
        return True

    def is_suspect(self, seq: int) -> bool:
        """Return whether `seq` is the suspect that was delivered most recently."""
        return self._suspect == seq

    def has_other_suspect(self, seq: int) -> bool:
        """Return whether a suspect other than `seq` is in flight."""
        return self._suspect != seq and self._suspect in self._in_flight

    def admit(self, seq: int) -> bool:
        """Return whether the suspect `seq`, which was just reserved, may be delivered now.

        It may if it is alone in flight or has waited for LIMIT_S. While it waits or runs, other
        deliveries are paused until the time `until`.
        """
        alone, now = len(self._in_flight) == 1, time.monotonic()
        # Do not restart the time limit while other items stay in flight. One long job would
        # otherwise stop all deliveries once for each suspect.
        if alone or not self.until:
            self.until = now + LIMIT_S
        self._waiting = not alone and now < self.until
        if not self._waiting:
            self._suspect = seq
        return not self._waiting
