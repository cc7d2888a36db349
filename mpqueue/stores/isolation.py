"""Retry an item alone before dead-lettering it for a consumer crash.

A suspect is an item that has reached `max_attempts` through a failure that another item may have
caused. The typical case is a crash of the consumer with several items in flight.

The rules are the same as for `mpqueue.Queue` (see docs/explanation/flow.md). The caller holds the
queue's state lock.

I1  A suspect blocks other items for a limited time, which is LIMIT_S at first.
I2  The time limit doubles with each attempt, at most _DOUBLINGS_MAX times. For example, suppose
    that an item crashes the consumer after 15 seconds. During its first retry, other deliveries
    resume after 10 seconds, so the cause of the crash is again unknown. Its second retry runs alone
    for up to 20 seconds, so that crash is attributed to the item.
I3  The time limit of I1 does not apply to the other items that were in flight during the crash.
    They wait until the suspect is settled or isolation ends (I6). If one of them ran alongside the
    suspect and the consumer crashed again, the cause would still be unknown.
I4  Suspects and other items take turns. Other items therefore do not have to wait until every
    suspect has been retried. A suspect stays ready while it waits for its turn. Other items get no
    turn if the `backoff` option is empty or ends with 0, which requires strict order.
I5  A suspect waits up to LIMIT_S for the items in flight, and delivery pauses meanwhile. An item
    that is still in flight after that is a "long job". No suspect can be alone until the long job
    ends, so later suspects do not pause delivery to wait for it.
I6  After several items fail together, all of their isolated retries may take at most
    _EXCLUSION_FACTOR times the time limit of I2. Any remaining suspects are then delivered like
    other items. This rule matters if an application reserves many items before it settles any.
    Without the rule, each suspect would pause delivery for its full time limit.
"""

import time
from collections.abc import Mapping

LIMIT_S = 10.0
# An item that may have caused a crash is normally retried alone. If other items are still in
# flight, that is impossible, and deliveries pause for only this many seconds.
_BRIEF_PAUSE_S = 0.25
# After this many seconds of retrying items one at a time to find the cause of a crash, new items
# get a turn, so that they are not blocked until all the retries are done.
_TURN_S = 2.0
_DOUBLINGS_MAX = 8
_EXCLUSION_FACTOR = 6


def _time_limit(extra: int) -> float:
    return LIMIT_S * (1 << min(extra, _DOUBLINGS_MAX))


class Isolation:
    """Schedules the retries of suspects, and pauses other deliveries so that each runs alone.

    A suspect is an item that has reached `max_attempts` through a failure that another item may
    have caused, such as a crash of the consumer.

    Args:
        in_flight: A live view of the deliveries in flight by sequence number, oldest first.
    """

    def __init__(self, in_flight: Mapping[int, object]) -> None:
        self._in_flight = in_flight
        # The sequence number of the item that was last retried to see whether it causes a crash.
        self._suspect = 0
        self._extra = 0  # How many attempts beyond max_attempts `_suspect` had already used.
        # While the item `_suspect` is in flight, the other items that were in flight during the
        # crash are not delivered. That restriction ends at this monotonic time at the latest.
        self._exclusion_end = 0.0
        # A suspect waits for the items in flight to finish, but only until this monotonic time. The
        # value is 0 if no deadline is set.
        self._wait_end = 0.0
        # The seq and `Delivery` object of a slow item that was still in flight when a suspect
        # stopped waiting for it (at `_wait_end`). Later suspects do not wait for that delivery.
        self._long_job: tuple[int, object] = (0, object())
        # The monotonic time since which items have been retried one at a time without giving the
        # other items a turn, or 0.
        self._turn_began = 0.0
        # Until this monotonic time, other ready items go before those that must be retried alone.
        self._next_turn = 0.0
        self._waiting = False  # A suspect is waiting for the other items in flight to finish.
        self._reported = False  # The warning about retrying items alone has been logged.
        # The monotonic time at which the one-at-a-time retries began, used to limit their total
        # duration (I6). It is reset to 0, which restarts that limit, when an item fails its last
        # attempt and another item may have caused the failure.
        self.period_began = 0.0
        # Whether the last call to resume() found deliveries paused for the retry of a suspect.
        self.refused = False
        # While an item is retried alone, or waits for the items in flight to finish first, other
        # deliveries are paused. The pause ends at this monotonic time at the latest.
        self.until = 0.0

    def blocks(self) -> bool:
        """Return whether deliveries are paused to retry an item that may have caused a crash."""
        active = self._waiting or self._suspect in self._in_flight
        return active and bool(self._in_flight) and time.monotonic() < self.until

    def resume(self) -> bool:
        """Return whether deliveries may proceed, which is the opposite of `blocks()`.

        Also set `refused` to whether deliveries are paused. A pause can mean that an item that may
        have caused a crash is waiting for the items in flight to finish, so that it can run alone.
        If deliveries may proceed, end that wait.
        """
        self.refused = self.blocks()
        if self.refused:
            return False
        self._waiting = False
        return True

    def take_suspect(self) -> int:
        """Return the seq of the latest item that was retried on suspicion of a crash, or 0.

        The caller logs a warning about that item. After one nonzero result, this method always
        returns 0, so that only one warning is logged.
        """
        seq = 0 if self._reported else self._suspect
        self._reported |= seq != 0
        return seq

    def has_other_suspect(self, seq: int = 0) -> bool:
        """Return whether an item other than `seq` is being retried to find a crash's cause.

        If so, the other items that were in flight during the crash must wait, so that a new crash
        has only one possible cause (I3). The result is false once the total time limit for such
        retries has passed (I6).
        """
        other = self._suspect != seq and self._suspect in self._in_flight
        return other and time.monotonic() < self._exclusion_end

    def is_turn_of_others(self) -> bool:
        """Return whether other items now go before those that may have caused a crash (I4)."""
        return self._next_turn != 0 and time.monotonic() < self._next_turn

    def others_go_first(self, was_deferred: bool) -> bool:
        """Return whether the next suspect should be moved behind the other ready items (I4).

        A suspect is an item that may have caused a crash. After suspects have been retried for
        _TURN_S seconds, the other items get a turn. That turn ends early if the next item is a
        suspect that was already moved to the back, because no other item can then be ready.

        Args:
            was_deferred: Whether the suspect was moved behind the other items before.
        """
        elapsed = time.monotonic() - self._turn_began
        if self._turn_began and elapsed >= _TURN_S:
            # The suspects have been retried for `elapsed` seconds. Give the other items the same
            # amount of time, but end their turn at most 2 * LIMIT_S after the suspects' turn began.
            self._next_turn = self._turn_began + 2 * min(elapsed, LIMIT_S)
            self._turn_began = 0.0
        elif was_deferred:
            self._next_turn = 0.0
        return self.is_turn_of_others()

    def admit(self, seq: int, extra: int) -> float | None:
        """Decide whether to deliver a suspect that the caller has already put in flight.

        A suspect is an item that reached max_attempts through a failure whose cause is unknown.

        - If it is alone in flight, or the total time limit (I6) has passed, it is delivered.
        - Otherwise it waits up to LIMIT_S for the other items in flight, and is then delivered.
        - If it fails again while those items are still in flight, it is delayed.

        While a suspect waits or runs, other deliveries are paused, at most until `self.until`.

        Args:
            seq: The suspect's sequence number.
            extra: The number of attempts that it has had beyond max_attempts.

        Returns:
            None if the caller should deliver the suspect now. Otherwise, the caller must return it
            to the queue, and the result is its delay in seconds.
        """
        now = time.monotonic()
        self.period_began = self.period_began or now
        period_end = self.period_began + _EXCLUSION_FACTOR * _time_limit(extra)
        if now >= period_end:  # Retrying items alone has taken too long, so deliver normally (I6).
            self._suspect, self._wait_end = 0, 0.0
            return None
        alone = len(self._in_flight) == 1
        if alone:
            self._wait_end = 0.0
        elif self._in_flight.get(self._long_job[0]) is not self._long_job[1]:
            # Wait for the other items in flight to finish. All suspects share one deadline for this
            # wait. Otherwise, one long job would pause all deliveries for LIMIT_S before each
            # retry.
            self._wait_end = self._wait_end or now + LIMIT_S
            self._waiting = now < self._wait_end
            if self._waiting:
                self.until = self._wait_end
                return 0.0
            self._long_job = next(iter(self._in_flight.items()))
        # This item has failed again, but it cannot be blamed, because a slow item was in flight at
        # the same time. Delay the retry, which would otherwise repeat in a tight loop until the
        # slow item is finished.
        if not alone and seq == self._suspect and extra > self._extra:
            self._suspect, self._wait_end = 0, 0.0
            return _time_limit(extra)
        self._suspect, self._extra = seq, extra
        # If other items are still in flight, this item cannot be retried alone, so pause deliveries
        # only briefly. The pause keeps reserve_many() from adding more items to its batch.
        self.until = now + (_time_limit(extra) if alone else _BRIEF_PAUSE_S)
        self._turn_began = self._turn_began or now
        self._exclusion_end = period_end
        return None
