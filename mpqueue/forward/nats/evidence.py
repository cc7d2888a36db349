"""Decide whether missing NATS messages may have been lost, and explain why to the operator.

The sink gathers the evidence, and this module does no I/O. `nats.receipt` describes the rules.
"""

from __future__ import annotations

from dataclasses import dataclass

from mpqueue._model.ledger import NO_EVIDENCE
from mpqueue._model.offset import Offset
from mpqueue.forward.nats.receipt import DISTRUSTED, Receipt, hash_offset


@dataclass
class Evidence:
    """The observations of one check of a stream."""

    receipt: int  # A result of `for_stream()`.
    confirmed: Offset
    running: list[str]  # The ids of the stream's servers.
    trusted: list[str]  # The result of `Limits.to_trust()` for those ids.
    limits: str  # The result of `Limits.describe()`.
    weak: bool  # Whether the operator accepts that every missing message counts as consumed.
    corrupt: bool = False  # Whether the server cannot read a message that it has not removed.
    lost: bool = False  # Whether the server reports a new loss.
    forbidden: bool = False  # Whether messages disappeared although no reader can remove any.
    diverged: bool = False  # Whether a new leader lacks messages that may not have been consumed.
    missed: tuple[int, str] | None = None  # The result of `find_missed()`.
    deferred: bool = False  # Whether consumers may have missed messages removed before `receipt`.
    displaced: str = ""  # How the stream contradicts the receipt's sequence number, if it does.
    replicas_in_doubt: bool = False  # Whether a replica may still apply an unsafe setting.
    leader_is_intact: bool = False  # Whether only the other replicas may lack messages.

    @property
    def distrusted(self) -> bool:
        """Whether the sink has refused the stream while it may have had unread messages."""
        return self.strict and Receipt.unpack(self.receipt).servers == DISTRUSTED

    @property
    def drained(self) -> bool:
        """Whether the receipt proves that readers had removed every confirmed message."""
        saved = Receipt.unpack(self.receipt)
        current = self.receipt > 0 and saved.offset == hash_offset(self.confirmed)
        return current and not saved.undrained and not self.deferred

    @property
    def strict(self) -> bool:
        """Whether a missing message may have been lost, and not removed by a reader."""
        if self.receipt == NO_EVIDENCE:
            return True
        if not self.receipt or self.weak or self.drained:
            return False
        survived = Receipt.unpack(self.receipt).has_survivor(self.trusted)
        suspect = self.lost or self.forbidden or self.diverged or self.missed
        return bool(suspect or self.displaced or not survived)

    def explain(
        self, stream: str, subject: str, gap: tuple[Offset, int] | None, asked: bool
    ) -> str:
        """Return the message that asks for --acked.

        `gap` has the offset and sequence number of the message before the gap, or is None if the
        subject is empty. `asked` is true if an earlier run has already asked.
        """
        repair = (
            "If a replica was down while the stream's settings changed, first restart it with an "
            "empty disk, because it may discard messages. "
        ) * self.replicas_in_doubt
        if self.leader_is_intact:
            return (
                f"the leader of the stream {stream} has every message on the subject {subject}, "
                "but the forwarder refused the stream earlier and cannot check the other replicas. "
                f"{repair}Then pass --acked skip; resending would not repair a replica"
            )
        missing = f"lacks all items up to item {self.confirmed[1]}"
        if self.corrupt:
            missing = "may lack messages"
        elif gap:
            missing = f"has a gap {describe_gap(gap[0])}"
            missing += f" (stream sequence {gap[1]})" if gap[1] else ""
        return (
            f"the stream {stream} {missing} on the subject {subject}. Unread items may be "
            f"missing, because {self._reason(asked)}. {repair}If readers have processed the "
            "missing items, pass --acked skip. Otherwise, pass --acked resend to send the acked "
            "items again and count those that the queue no longer stores as lost"
        )

    def _reason(self, asked: bool) -> str:
        saved = Receipt.unpack(self.receipt)
        if self.corrupt or self.lost:
            return f"the server {'reports lost' if self.lost else 'cannot read some'} messages"
        if self.displaced:
            return self.displaced
        if self.forbidden:
            return "messages have disappeared although deny_purge and deny_delete are set"
        if self.diverged:
            return "the stream has a new leader, and messages have disappeared since the last check"
        if self.missed:
            return (
                "messages were removed before the stream's consumers received them "
                f"(the consumer {self.missed[1]} missed at least {self.missed[0]}). A consumer "
                "that was reset or is no longer used can also cause this error, so delete any "
                "unused consumer"
            )
        if self.receipt == NO_EVIDENCE:
            return "this is not the stream that the forwarder last checked"
        if saved.servers == DISTRUSTED:
            if asked:
                return "an earlier run could not rule out a loss"
            return "an earlier check found that the stream had an unsafe setting or was missing"
        if saved.has_survivor(self.trusted):
            return "the stream's leader may have changed since the last check"
        if saved.has_survivor(self.running):
            return f"the stream was limited to {self.limits} after the last check"
        # The receipt has one hash for a server's id and the limits, so either may have changed.
        who = "replicas have" if len(self.running) > 1 else "server has"
        return (
            f"the {who} restarted since the last check, or the stream's limits "
            f"(now {self.limits or 'none'}) have changed"
        )


def describe_gap(after: Offset) -> str:
    """Describe where a gap begins, given the offset of the item before it or (0, 0)."""
    return f"after item {after[1]}" if any(after) else "at the first item"


def find_displacement(saved: Receipt, confirmed: Offset, found: Offset | None, end: int) -> str:
    """Describe how the message at `saved.seq` differs from the confirmed one, or return "".

    `found` is the offset of that message, (0, 0) if it has another subject, or None if it does not
    exist. `end` is the stream's last sequence number. The receipt can describe an earlier item than
    `confirmed` after a power cut, and a later one if the queue was restored from a backup.
    """
    if found is None:
        text = f"the stream ends at message {end}, but had confirmed message {saved.seq}"
        return text if end < saved.seq else ""
    if not any(found):
        return f"the confirmed message {saved.seq} now belongs to another subject"
    current = saved.offset == hash_offset(confirmed)
    if saved.reordered:  # The message filled a gap, so only an upper bound is known.
        same = found <= confirmed or not current
    else:
        same = found == confirmed if current else saved.offset in (0, hash_offset(found))
    was = f"item {confirmed[1]}" if current and not saved.reordered else "another item"
    return "" if same else f"message {saved.seq} was confirmed as {was}, but is now item {found[1]}"
