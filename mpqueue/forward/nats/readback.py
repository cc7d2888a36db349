"""Check a stream for corruption after a server has restarted or a consumer has skipped messages.

A NATS server discovers corrupt messages only when they are read, which can take minutes. The
messages are therefore read in steps. A step is *verified* if the same server was the stream's
leader before and after the step. Verified steps are remembered for each server until that server
restarts. After an election or a lost connection, the same server therefore has to repeat at most
one step.

The numbers of the unreadable messages are kept in `Baseline.unreadable` until a check completes,
even if their step was not verified. Those messages count as corrupt unless the current leader lists
them as removed.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic

from mpqueue.forward.nats.messages import Messages

_STEP_MESSAGES = 2048
_REPORT_AFTER_S, _REPORT_INTERVAL_S = 5.0, 60.0
_Key = tuple[str, str, bool]  # The subject, the leader, and whether skipped messages are read.


class ReadBack:
    """The progress of a check that reads messages back to find corrupt ones.

    `ends` is a sorted list of stream sequence numbers. `start` selects the messages to read:

    - If it is 0, the messages that were stored in the few minutes before each of `ends` are read.
    - Otherwise, every message from `start` to the last of `ends` is read.

    `owner` identifies the server process and the stream to which the progress applies.
    """

    def __init__(
        self, owner: object, start: int, ends: list[int], warn: Callable[[str], object]
    ) -> None:
        self.owner, self.start, self.ends, self._warn = owner, start, ends, warn
        self.next_seq = start  # The first message after the verified steps.
        self._report_at = monotonic() + _REPORT_AFTER_S

    @property
    def finished(self) -> bool:
        """Whether every step has been verified."""
        return self.next_seq > self.ends[-1]

    async def step(self, messages: Messages, first: int, note: Callable[[range], object]) -> int:
        """Read the next group of messages, and return the sequence number at which to continue.

        `first` is the stream's first sequence number. Each missing range is passed to `note`.
        """
        end = next(each for each in self.ends if each >= self.next_seq)
        resume, count = end + 1, 0

        def stop_at(seq: int) -> bool:
            nonlocal resume, count
            if monotonic() >= self._report_at:
                self._report_at = monotonic() + _REPORT_INTERVAL_S
                self._warn(
                    "sending is paused while the stream is checked for corruption; "
                    f"reading messages {seq} to {self.ends[-1]}"
                )
            if (count := count + 1) > _STEP_MESSAGES:
                resume = seq
            return resume == seq

        first, recent = max(first, self.next_seq), not self.start
        await messages.find_unreadable(first, end, stop_at, note, recent)
        return resume


class ReadBacks:
    """The unfinished read-backs of a sink, which outlive its connections.

    For each subject and leader, there can be one read-back of the recent messages and one of the
    messages that a consumer has skipped.
    """

    def __init__(self, warn: Callable[[str], object]) -> None:
        self._warn = warn
        self._scans: dict[_Key, ReadBack] = {}
        self._furthest: dict[_Key, int] = {}  # The highest sequence number reached under each key.

    @property
    def progress(self) -> int:
        """A number that grows whenever a read-back passes the furthest message read so far."""
        return sum(self._furthest.values())

    def resume(
        self, subject: str, leader: str, owner: object, start: int, ends: list[int]
    ) -> ReadBack:
        """Return the unfinished read-back with these arguments, or a new one."""
        key = subject, leader, bool(start)
        scan = self._scans.get(key)
        if not scan or (scan.owner, scan.start, scan.ends) != (owner, start, ends):
            scan = self._scans[key] = ReadBack(owner, start, ends, self._warn)
        return scan

    def advance(self, scan: ReadBack, seq: int) -> None:
        """Record that the step of `scan` that returned `seq` has been verified."""
        scan.next_seq = seq
        for key, each in self._scans.items():
            if each is scan:
                self._furthest[key] = max(seq, self._furthest.get(key, 0))

    def forget(self, subject: str, leader: str) -> None:
        """Discard the read-backs of a check that has completed."""
        for after_skip in False, True:
            self._scans.pop((subject, leader, after_skip), None)
