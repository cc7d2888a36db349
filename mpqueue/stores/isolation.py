"""Retry an item alone before dead-lettering it for a consumer crash.

A suspect is an item whose last attempt ended in a failure that another item may have caused. The
typical case is a crash of the consumer with several items in flight.

The rules are the same as for `mpqueue.Queue` (see docs/explanation/flow.md). The caller holds the
queue's state lock.

I1  A suspect blocks other items for a limited time, which is LIMIT_S at first.
I2  The time limit doubles with each attempt, at most _DOUBLINGS_MAX times. An item that takes a
    long time to crash the consumer is thus eventually still alone in flight when it does.
I3  Items that were in flight during a crash wait _EXCLUSION_FACTOR times as long as other items
    before they are delivered alongside a suspect, because they are likely to cause another crash.
I4  Suspects and unread items take turns. Unread items therefore do not have to wait until every
    suspect has been retried.
I5  A suspect waits up to LIMIT_S for the items in flight, and delivery pauses meanwhile. An item
    that is still in flight after that is a "long job". No suspect can be alone until the long job
    ends, so later suspects do not pause delivery to wait for it.
I6  After a shared failure, isolation lasts at most _EXCLUSION_FACTOR times the time limit in total.
    Any remaining suspects are then delivered like other items. Without this rule, an application
    that collects items before it settles them would wait once for each suspect.
"""

from __future__ import annotations

import time
from collections.abc import Mapping

LIMIT_S = 10.0
POSTPONE_S = 0.25  # The delay of an item that must not be in flight together with a suspect.
# Suspects and unread items take turns. This is the length of the suspects' turn in seconds, after
# which no further suspect is delivered until the unread items have had their turn.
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
        self._extra = 0  # How many attempts beyond max_attempts that suspect had already used.
        # While `_suspect` is in flight, it blocks the other items that were in flight during the
        # crash. The block ends at this monotonic time at the latest.
        self._exclusion_end = 0.0
        self._wait_end = 0.0  # When suspects stop waiting for the items in flight, or 0.
        # The seq and delivery of an item that was still in flight when suspects stopped waiting.
        self._long_job: tuple[int, object] = (0, object())
        self._turn_began = 0.0  # When the suspects' current turn began (see I4), or 0.
        self._next_turn = 0.0  # Until this time, unread items go before suspects.
        self._waiting = False  # A suspect is waiting for the items in flight to be settled.
        self._reported = False  # take_suspect() has returned a suspect.
        self.period_began = 0.0  # When isolation began after the latest shared failure, or 0.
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

    def take_suspect(self) -> int:
        """Return the current suspect's seq for a warning. After one suspect, always return 0."""
        seq = 0 if self._reported else self._suspect
        self._reported |= seq != 0
        return seq

    def has_other_suspect(self, seq: int) -> bool:
        """Return whether the item `seq` must wait for another suspect that is in flight."""
        other = self._suspect != seq and self._suspect in self._in_flight
        return other and time.monotonic() < self._exclusion_end

    def admit(self, seq: int, extra: int, unread: bool) -> float | None:
        """Decide whether the suspect `seq`, which was just reserved, may be delivered now.

        A suspect that is alone in flight is delivered. Otherwise it waits up to LIMIT_S for the
        other items to be settled, and is then delivered anyway. If it fails again while they are
        still in flight, it is delayed. While a suspect waits or runs, other deliveries are paused
        until the time `until`.

        Args:
            seq: The suspect's sequence number.
            extra: The number of attempts that it has had beyond max_attempts.
            unread: Whether the queue has items that the consumer has not read yet.

        Returns:
            None to deliver the suspect, or else the delay in seconds with which to return it.
        """
        now = time.monotonic()
        self.period_began = self.period_began or now
        period_end = self.period_began + _EXCLUSION_FACTOR * _time_limit(extra)
        if now >= period_end:  # See I6.
            self._suspect, self._wait_end = 0, 0.0
            return None
        if self._turn_began and now - self._turn_began >= _TURN_S:
            # End the suspects' turn. Unread items now go first for as long as that turn lasted, or
            # for less if it lasted longer than LIMIT_S.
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
        # If other items are still in flight, the suspect cannot run alone, so pause deliveries only
        # briefly. The pause keeps reserve_many() from adding more items to the suspect's batch.
        self.until = now + (_time_limit(extra) if alone else POSTPONE_S)
        self._turn_began = self._turn_began or now
        self._exclusion_end = period_end
        return None
