"""Check a stream for corruption after a server has restarted or a consumer has skipped messages.

A NATS server discovers corrupt messages only when they are read, which can take minutes. The
messages are therefore read in steps. A step is *verified* if the same server was the stream's
leader before and after the step. Verified steps are remembered for each server until that server
restarts. After an election or a lost connection, the same server therefore has to repeat at most
one step.

The server does not report the subject of a corrupt message, so finding one requires reading every
subject. To keep a busy stream from delaying a quiet queue, a read-back can first read only the
queue's own subject. Unless that proves the subject intact, it starts over and reads every subject.

The numbers of the unreadable messages are kept in `Baseline.unreadable` until a check completes,
even if their step was not verified. Those messages count as corrupt unless the current leader lists
them as removed.
"""

from collections.abc import Callable
from contextlib import suppress
from time import monotonic

from mpqueue.forward.nats.messages import Messages
from mpqueue.forward.sink import SinkRefused

_STEP_MESSAGES = 2048
_REPORT_AFTER_S, _REPORT_INTERVAL_S = 5.0, 60.0
# Identifies a read-back by its subject, the leader's name, and whether it reads the messages that a
# consumer has skipped (True) or the recently stored ones (False).
_Key = tuple[str, str, bool]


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
        self.next_seq = start  # The stream sequence number at which the next step begins.
        self._report_at = monotonic() + _REPORT_AFTER_S
        self._reads_all = bool(start)  # Whether the other subjects must be read too.

    @property
    def finished(self) -> bool:
        """Whether all messages have been read, each in a step without a change of leader."""
        return self.next_seq > self.ends[-1]

    async def step(
        self, messages: Messages, first: int, note: Callable[[range], object], try_own: bool
    ) -> int:
        """Read the next group of messages, and return the sequence number at which to continue.

        `first` is the stream's first sequence number. Each missing range is passed to `note`.
        `try_own` is true if the step may try to read only the queue's own subject.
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

        seq, recent = max(first, self.next_seq), not self.start
        if not self._reads_all:
            with suppress(SinkRefused):  # Another publisher's message in the subject is no proof.
                if try_own and await messages.verify_recent(seq, end, stop_at):
                    return resume
            self._reads_all, self.next_seq = True, 0
            return await self.step(messages, first, note, try_own)
        await messages.find_unreadable(seq, end, stop_at, note, recent)
        return resume


class ReadBacks:
    """The sink's unfinished searches for corrupt messages, which are resumed after a reconnect.

    For each subject and stream leader, there can be one `ReadBack` of the recently stored messages
    and one of the messages that a NATS consumer has skipped.
    """

    def __init__(self, warn: Callable[[str], object]) -> None:
        self._warn = warn
        self._scans: dict[_Key, ReadBack] = {}
        # The highest stream sequence number that any read-back with each key has reached.
        self._furthest: dict[_Key, int] = {}

    @property
    def progress(self) -> int:
        """A number that grows when a read-back gets further than before, but not on a reread."""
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
        """Make `scan` continue at `seq`, the result of its last `step()`.

        Call this method only after verifying that the stream's leader did not change in that step.
        """
        scan.next_seq = seq
        for key, each in self._scans.items():
            if each is scan:
                self._furthest[key] = max(seq, self._furthest.get(key, 0))

    def forget(self, subject: str, leader: str) -> None:
        """Discard the read-backs for this subject and leader, once their check has completed."""
        for after_skip in False, True:
            self._scans.pop((subject, leader, after_skip), None)
