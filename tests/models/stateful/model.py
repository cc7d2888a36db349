"""A reference model of the queue, implemented as a dictionary.

Every claimed sequence number has an entry. The model is exact, except that SIGKILL can leave the
outcome of an operation unknown. The state machine then resolves it with mpqueue.reader.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Literal

READY, IN_FLIGHT, RESOLVED, GAP = "ready", "in flight", "resolved", "gap"
FRAME = 48
MAX_BATCH = 4096


def extent(size: int) -> int:
    """Return the frame size in bytes for a body of `size` bytes with no headers."""
    return (FRAME + size + 31) & ~31


@dataclass
class Entry:
    """One item or gap. `low` and `high` bound its attempt count, which a crash makes uncertain."""

    body: bytes
    state: Literal["ready", "in flight", "resolved", "gap"] = READY
    low: int = 0
    high: int = 0
    how: str = ""  # how the entry was resolved: "acked", "skipped" or "gaps"


@dataclass
class Model:
    """The expected items and counters. Methods raise AssertionError if the queue deviates."""

    segment_size: int
    capacity: int | None = None
    max_bytes: int | None = None
    sealed: bool = False
    entries: dict[int, Entry] = field(default_factory=dict)
    next_seq: int = 1
    volatile: set[int] = field(default_factory=set)  # resolved, but not yet durably
    count: dict[str, int] = field(
        default_factory=lambda: dict.fromkeys(
            ("delivered", "redelivered", "acked", "nacked", "skipped", "gaps", "bytes"), 0
        )
    )

    # ---- queries

    def seqs(self, *states: str) -> list[int]:
        """Return the sorted sequence numbers of the entries in any of the given states."""
        return [seq for seq, entry in sorted(self.entries.items()) if entry.state in states]

    def unresolved(self) -> list[int]:
        """Return the sequence numbers that count toward the queue depth."""
        return self.seqs(READY, IN_FLIGHT, GAP)

    def backlog(self) -> int:
        """Return the total size in bytes of the unresolved frames."""
        return sum(extent(len(self.entries[seq].body)) for seq in self.unresolved())

    def deliverable(self) -> list[int]:
        """Return the sequence numbers that reserve() must deliver, in order.

        Every ready item is deliverable, whatever the state of the other items.
        """
        return self.seqs(READY)

    # ---- putting

    def refusal(self, sizes: Sequence[int]) -> str | None:
        """Return why an atomic put would fail, or None. The segment limit is not modeled."""
        total = sum(extent(size) for size in sizes)
        if self.max_bytes is not None and total > self.max_bytes:
            return "TooLarge"
        if len(sizes) > 1 and (
            len(sizes) > MAX_BATCH
            or total > self.segment_size // 2
            or (self.capacity is not None and len(sizes) > self.capacity)
        ):
            return "TooLarge"
        if self.sealed:
            return "Sealed"
        if self.capacity is not None and len(self.unresolved()) + len(sizes) > self.capacity:
            return "capacity"
        if self.max_bytes is not None and self.backlog() + total > self.max_bytes:
            return "bytes"
        return None

    def accept(self, first: int, bodies: Sequence[bytes]) -> None:
        """Record a put that returned, or that was discovered after its producer died."""
        assert first == self.next_seq, f"put returned seq {first}, expected {self.next_seq}"
        for body in bodies:
            self.entries[self.next_seq] = Entry(body)
            self.count["bytes"] += extent(len(body))
            self.next_seq += 1

    # ---- consuming

    def deliver(self, seq: int, body: bytes, attempts: int) -> None:
        """Check and record a delivery."""
        due = self.deliverable()
        assert due, f"received seq {seq}, expected no item"
        assert seq == due[0], f"received seq {seq}, expected {due[0]}"
        entry = self.entries[seq]
        assert body == entry.body, f"seq {seq} has the wrong body"
        assert entry.low < attempts <= entry.high + 1, (
            f"seq {seq} has attempts={attempts}, {entry.low + 1}..{entry.high + 1} expected"
        )
        entry.state, entry.low, entry.high = IN_FLIGHT, attempts, attempts
        self.count["delivered"] += 1
        self.count["redelivered"] += attempts > 1

    def resolve(self, seq: int, how: Literal["acked", "skipped", "gaps"] = "acked") -> None:
        """Resolve an entry. A power cut can undo this until the cursor is written."""
        entry = self.entries[seq]
        assert entry.state != RESOLVED
        entry.state, entry.how = RESOLVED, how
        self.volatile.add(seq)
        self.count[how] += 1

    def make_ready(self, seqs: Iterable[int], nacked: bool = True) -> None:
        """Make in-flight items ready again after a nack, a rewind or the consumer's exit."""
        for seq in seqs:
            assert self.entries[seq].state == IN_FLIGHT
            self.entries[seq].state = READY
            self.count["nacked"] += nacked

    def gaps_resolved(self, number: int) -> None:
        """Resolve the oldest gaps until `number` are resolved in total.

        No unresolved gap may precede an in-flight item.
        """
        new = self.seqs(GAP)[: number - self.count["gaps"]]
        assert number == self.count["gaps"] + len(new), f"unexpected gap count: {number}"
        for seq in new:
            self.resolve(seq, "gaps")
        gaps, in_flight = self.seqs(GAP), self.seqs(IN_FLIGHT)
        assert not (gaps and in_flight and gaps[0] < in_flight[-1]), (
            "a delivery skipped an unresolved gap"
        )

    def power_cut(
        self, pending: set[int], gaps: int, gaps_counted: int, counts_uncertain: bool
    ) -> None:
        """Check and adopt the state that recovery found after rebuilding the control file.

        `pending` holds the recovered items. `gaps` and `gaps_counted` are the numbers of unresolved
        and resolved gaps. Attempt counts above 1 must survive unless a consumer was killed.
        """
        ready = set(self.seqs(READY))
        assert ready <= pending, f"{ready - pending} are lost"
        for seq in pending - ready:
            assert seq in self.volatile, f"the durable ack of {seq} was undone"
            self.unresolve(seq, READY)
        passed = [seq for seq in self.volatile if self.entries[seq].how == "gaps"]
        for seq in sorted(passed, reverse=True)[: self.count["gaps"] - gaps_counted]:
            self.unresolve(seq, GAP)
        for seq in self.seqs(GAP)[gaps:]:  # Recovery discards claims after the last item.
            self.count["bytes"] -= extent(len(self.entries.pop(seq).body))
        assert (len(self.seqs(GAP)), self.count["gaps"]) == (gaps, gaps_counted)
        for entry in self.entries.values():
            if entry.low <= 1 or counts_uncertain:
                entry.low = 0

    def unresolve(self, seq: int, state: Literal["ready", "gap"]) -> None:
        """Undo a `resolve()` that was lost in a power cut."""
        self.volatile.remove(seq)
        self.count[self.entries[seq].how] -= 1
        self.entries[seq].state = state

    def stats(self) -> dict[str, int]:
        """Return the expected value of each Stats field."""
        depth, in_flight = len(self.unresolved()), len(self.seqs(IN_FLIGHT))
        resolved = len(self.entries) - depth
        return {
            "items_enqueued": len(self.entries),
            "bytes_enqueued": self.count["bytes"],
            "items_delivered": self.count["delivered"],
            "items_redelivered": self.count["redelivered"],
            "items_acked": self.count["acked"],
            "items_nacked": self.count["nacked"],
            "items_skipped": self.count["skipped"],
            "items_resolved": resolved,
            "bytes_resolved": self.count["bytes"] - self.backlog(),
            "claim_gaps": self.count["gaps"],
            "depth": depth,
            "backlog_bytes": self.backlog(),
            "reserved_items": in_flight,
            "ready_items": depth - in_flight,
            "next_seq": self.next_seq,
            "sealed": self.sealed,
            "lost_items": 0,
            "lost_bytes": 0,
            "torn_items": 0,
            "loss_events": 0,
            "poisoned": False,
            "fault": False,
        }
