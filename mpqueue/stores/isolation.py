"""Retry an item alone before dead-lettering it for a consumer crash.

A suspect is an item whose last attempt ended in a failure that another item may have caused. The
typical case is a crash of the consumer with several items in flight.

The rules are the same as for `mpqueue.Queue` (see docs/explanation/flow.md). The caller holds the
queue's state lock.

I1  A suspect blocks other items for a limited time, which is LIMIT_S at first.
I2  The time limit doubles with each attempt, at most _DOUBLINGS_MAX times, so a slow item that
    crashes the consumer eventually does so alone.
I3  Items that were in flight during a crash wait _EXCLUSION_FACTOR times as long as other items
    before they are delivered alongside a suspect, because they are likely to cause another crash.
I4  Suspects and unread items take turns, so that the pause does not grow with the number of
    suspects.
I5  A long job, which is an item that stays in flight for longer than a suspect waits, pauses
    delivery only once. While it is in flight, no suspect can be alone, so none blocks others.
"""

from __future__ import annotations

import time
from collections.abc import Mapping

LIMIT_S = 10.0
POSTPONE_S = 0.25  # The delay of an item that must not be in flight together with a suspect.
# A turn is a period in which suspects are delivered before unread items. Once it has lasted this
# long, no further suspect is delivered in it.
_TURN_S = 2.0
_DOUBLINGS_MAX = 8
_EXCLUSION_FACTOR = 6


def _time_limit(extra: int) -> float:
    return LIMIT_S * (1 << min(extra, _DOUBLINGS_MAX))


class Isolation:
    """Decides when an item suspected of a crash, and the items after it, may be delivered.

    Args:
        in_flight: A live view of the deliveries in flight by sequence number, oldest first.
    """

    def __init__(self, in_flight: Mapping[int, object]) -> None:
        self._in_flight = in_flight
        self._suspect = 0  # The suspect that was delivered most recently.
        self._extra = 0  # That suspect's earlier attempts beyond max_attempts.
        # The monotonic time until which the other items that were in flight during the crash must
        # wait for that suspect.
        self._exclusion_end = 0.0
        self._wait_end = 0.0  # When suspects stop waiting for the items in flight, or 0.
        # The seq and delivery of an item that was still in flight when suspects stopped waiting.
        self._long_job: tuple[int, object] = (0, object())
        self._turn_began = 0.0  # When the first suspect of the current turn was delivered, or 0.
        self._next_turn = 0.0  # Until this time, unread items go before suspects.
        self._waiting = False  # A suspect is waiting for the items in flight to be settled.
        self.refused = False  # The last call to resume() returned False.
        self.until = 0.0  # The monotonic time at which other items stop waiting for a suspect.

    def blocks(self) -> bool:
        """Return whether deliveries are paused so that a suspected item can run alone."""
        active = self._waiting or self._suspect in self._in_flight
        return active and bool(self._in_flight) and time.monotonic() < self.until

    def resume(self) -> bool:
        """Return whether the next item may be reserved, and store the opposite in `refused`.

        A true result also clears the flag that says that a suspect is waiting to run alone.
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
        """Return whether the item `seq` must wait for another suspect that is in flight."""
        other = self._suspect != seq and self._suspect in self._in_flight
        return other and time.monotonic() < self._exclusion_end

    def admit(self, seq: int, extra: int, unread: bool) -> float | None:
        """Decide whether the suspect `seq`, which was just reserved, may be delivered now.

        It may if it is alone in flight. Otherwise it may after waiting up to LIMIT_S for the other
        items, unless it has just failed again, in which case it is delayed. While it waits or runs,
        other deliveries are paused until the time `until`.

        Args:
            seq: The suspect's sequence number.
            extra: The number of attempts that it has had beyond max_attempts.
            unread: Whether the queue has items that the consumer has not read yet.

        Returns:
            None to deliver the suspect, or else the delay in seconds with which to return it.
        """
        now = time.monotonic()
        if self._turn_began and now - self._turn_began >= _TURN_S:
            # The other items get as much time as the turn took, up to LIMIT_S.
            self._next_turn = self._turn_began + 2 * min(now - self._turn_began, LIMIT_S)
            self._turn_began = 0.0
        if unread and now < self._next_turn:
            return self._next_turn - now
        alone = len(self._in_flight) == 1
        if alone:
            self._wait_end = 0.0
        elif self._in_flight.get(self._long_job[0]) is not self._long_job[1]:
            # All suspects use the same deadline to wait for the items in flight. Otherwise, one
            # long job would pause all deliveries for LIMIT_S once for each suspect.
            self._wait_end = self._wait_end or now + LIMIT_S
            self._waiting = now < self._wait_end
            if self._waiting:
                self.until = self._wait_end
                return 0.0
            self._long_job = next(iter(self._in_flight.items()))
        # Delay a suspect that has failed again while a long job is still in flight. It would
        # otherwise be retried in a tight loop until that job is finished.
        if not alone and seq == self._suspect and extra > self._extra:
            self._suspect, self._wait_end = 0, 0.0
            return _time_limit(extra)
        self._suspect, self._extra = seq, extra
        # If other items are still in flight, pause deliveries only briefly. That is enough to keep
        # further items out of the suspect's batch.
        self.until = now + (_time_limit(extra) if alone else POSTPONE_S)
        self._turn_began = self._turn_began or now
        self._exclusion_end = now + _EXCLUSION_FACTOR * _time_limit(extra)
        return None
