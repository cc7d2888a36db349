"""Classify missing NATS messages as consumed, possibly lost or unverified.

`Evidence` holds the signs of a loss that the sink has found in one check of the stream, and
`classify()` turns them into a verdict without any I/O. The verdict applies to all messages that
have disappeared since the previous check, because NATS reports only the total number of removals.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from mpqueue._model.forwarding.ledger import NO_EVIDENCE
from mpqueue._model.offset import Offset
from mpqueue.forward.nats.chain import Link
from mpqueue.forward.nats.consumers import Finding
from mpqueue.forward.nats.receipt import DISTRUSTED, Receipt, hash_offset
from mpqueue.forward.record import Source

# These phrases describe what `forward --check` reports as unknown.
UNVERIFIED = (
    "when the server syncs to disk, because clients cannot read sync_interval",
    "whether this user may publish and the server has space, because only a publish would show it",
    "whether delivered messages were acked or discarded, because NATS counts both as acked",
)
UNVERIFIED_IN_CLUSTER = (
    "whether every replica has sync_interval: always; without it, a power cut on even one replica "
    "can lose messages that then appear to have been purged or consumed"
)
UNLISTED = "whether removed messages were delivered, because the consumers could not be listed"
UNLISTED_REMOVALS = (
    "whether unreadable messages were removed or are corrupt, because the server's list of removed "
    "messages is too long or contradicts its counters"
)


class Verdict(Enum):
    """What happened to the missing messages."""

    CONSUMED = auto()  # The sink continues quietly.
    POSSIBLY_LOST = auto()  # The sink searches the subject, and stops or resends if it has a gap.
    UNVERIFIED = auto()  # The sink continues with a warning.


def for_source(receipt: int, source: Source, last_seq: int) -> int:
    """Return `receipt`, adjusted if it comes from a backup and the stream has grown since then.

    Even if the subject was empty at the backup, the original queue may have sent more messages.
    """
    saved = Receipt.unpack(receipt)
    is_outdated = source.from_backup and receipt > 0 and saved.count_after(last_seq)
    return saved._replace(undrained=True).pack() if is_outdated else receipt


def classify(seen: Evidence) -> tuple[Verdict, str]:
    """Decide whether the messages that have disappeared were consumed or may be lost.

    Return the verdict and its reason, which is phrased to follow the word "because".
    """
    if seen.receipt == NO_EVIDENCE:
        return Verdict.POSSIBLY_LOST, "this is not the stream that the forwarder last checked"
    if not seen.receipt:
        return Verdict.CONSUMED, ""
    main = [(0 if each.reset else each.missed, each.name) for each in seen.consumers if each.main]
    missed, name = min(main, default=(0, ""))
    purged = seen.removed and missed and seen.uninterrupted
    if seen.weak and not (seen.lost or seen.corrupt or seen.restored or purged):
        return Verdict.CONSUMED, ""
    if not seen.drained and (fault := _find_fault(seen)):
        return Verdict.POSSIBLY_LOST, fault
    unproven = [each for each in seen.consumers if not each.acked]
    if not seen.removed or (seen.consumers and not unproven):
        return Verdict.CONSUMED, ""
    if seen.drained:
        return Verdict.UNVERIFIED, "their subject is unknown (it was probably not this queue's)"
    if seen.elected and not (unproven and all(each.plausible for each in unproven)):
        return Verdict.POSSIBLY_LOST, (
            "the stream has a new leader, and messages have disappeared since the last check"
        )
    if missed:
        return Verdict.POSSIBLY_LOST, (
            "messages were removed before the stream's consumers received them "
            f"(the consumer {name} missed at least {missed}). A consumer that was reset or is no "
            "longer used can also cause this error, so delete any unused consumer"
        )
    if seen.may_be_rebuilt:
        return Verdict.POSSIBLY_LOST, (
            "the stream may have been restored: it has elected a leader, and the last confirmed "
            "message was removed before the forwarder saw that a consumer had acked it. To avoid "
            "false alarms, purge messages no sooner than one minute after consumers ack them"
        )
    return Verdict.UNVERIFIED, _describe_doubt(unproven, seen.elected)


@dataclass
class Evidence:
    """The signs of a message loss, such as a restart, that one check of a stream has found.

    The sink fills in the fields during the check, and `classify()` evaluates them.
    """

    # The packed `Receipt`. It is 0 if none was saved, NO_EVIDENCE if it was saved for another
    # stream, and otherwise negative if no message is confirmed or the last confirmed one is known
    # to be lost.
    receipt: int
    confirmed: Offset
    running: list[str]  # The ids of the stream's servers.
    # Describes the stream's size limits that were added or lowered since the previous check, such
    # as "max_msgs=100". It is "" if there are none.
    lowered: str
    # Whether to assume that readers removed missing messages, even after a restart or an election.
    weak: bool
    # Whether the stream's Raft group has changed. That happens if the stream is scaled down to one
    # replica and up again. The other servers then delete their copies without restarting, so their
    # unchanged ids do not rule out a loss.
    new_group: bool = False
    # Whether the stream has five replicas, and at least three of them may have restarted.
    few_survivors: bool = False
    has_sent: bool = False  # Whether any item was sent to the stream that the receipt describes.
    corrupt: bool = False  # Whether the server cannot read a message that it has not removed.
    # Whether the server has newly listed messages as lost, as after it finds a corrupt file.
    lost: bool = False
    # Whether messages have disappeared although the stream's settings forbid any removal.
    forbidden: bool = False
    # Whether messages have disappeared since the last check, other than through a size or age limit
    # that the operator accepted with --allow-weak.
    removed: bool = False
    # Whether the leader has changed and messages have also disappeared since the previous check.
    # The field is not set if a loss is already suspected for another reason, or if the stream has a
    # setting that discards messages, such as `max_age`.
    elected: bool = False
    # Whether the stream may have been restored or rebuilt while its servers kept running. A leader
    # election is the only reliable sign of such an event. The field is set after an election if the
    # stream also accepts other subjects and the last confirmed message is gone. The consumers'
    # counters cannot rule out a loss then, because messages with other subjects may have taken the
    # sequence numbers of the lost ones.
    may_be_rebuilt: bool = False
    consumers: Sequence[Finding] = ()
    # The range of stream sequence numbers in which consumers have newly skipped stored messages.
    skipped: range = range(0)
    # Whether messages that were sent but not confirmed may have been removed before a consumer
    # received them.
    unconfirmed_unread: bool = False
    # Whether a consumer has missed messages whose removal an earlier check could not classify.
    postponed: bool = False
    # Why an earlier run of the forwarder stopped and asked for --acked. It is "" if no such
    # question is pending.
    earlier_reason: str = ""
    # The number of undelivered messages that was reported along with `earlier_reason`.
    earlier_missed: int = 0
    # A phrase for error messages if the last confirmed message is no longer at its stream sequence
    # number, for example because the stream now ends before that number. Otherwise "".
    displaced: str = ""
    restored: bool = False  # Whether the time of the stream's last message has gone back.
    replicas_in_doubt: bool = False  # Whether a replica may still use an old, unsafe setting.
    # Whether the stream's leader has every message, although the other replicas may lack some.
    leader_is_intact: bool = False
    # The subject's newest messages, by stream sequence number. They are kept so that later searches
    # in the same check need not read them again.
    read: dict[int, Link] = field(default_factory=dict)

    @property
    def distrusted(self) -> bool:
        """Whether an earlier check refused the stream, and this check suspects a loss."""
        return self.suspect and Receipt.unpack(self.receipt).servers == DISTRUSTED

    @property
    def missed(self) -> int:
        """A lower bound on the messages that each main consumer has missed since the last check.

        A main consumer is one on which the application is assumed to rely (`Finding.main`).

        Redeliveries lower a consumer's count of missed messages, but this value never falls below
        the count that an earlier error reported (`earlier_missed`). The value must not fall,
        because --acked skip applies only while the count is the same as in that error.
        """
        counts = (0 if each.reset else each.missed for each in self.consumers if each.main)
        return max(self.earlier_missed, min(counts, default=0))

    @property
    def uninterrupted(self) -> bool:
        """Whether the consumers' counters are reliable, because no restart or election occurred."""
        return not (self.elected or self.new_group or self.restarted)

    @property
    def restarted(self) -> bool:
        """Whether enough servers may have restarted to lose a confirmed message."""
        return self.few_survivors or not Receipt.unpack(self.receipt).has_survivor(self.running)

    @property
    def drained(self) -> bool:
        """Whether an earlier check saw that readers had removed every confirmed message."""
        saved = Receipt.unpack(self.receipt)
        current = self.receipt > 0 and saved.offset == hash_offset(self.confirmed)
        return current and not saved.undrained and not self.postponed

    @property
    def suspect(self) -> bool:
        """Whether a missing message may have been lost instead of being removed by a reader."""
        return classify(self)[0] is Verdict.POSSIBLY_LOST

    @property
    def unconfirmed_suspect(self) -> bool:
        """Whether a message that was sent but never confirmed may have been lost.

        `suspect` ignores a restart if readers had already removed every confirmed message
        (`drained`). The restart can still have lost messages that were sent after those.
        """
        if self.unconfirmed_unread and (self.uninterrupted or not self.weak):
            return True
        undrained = Receipt.unpack(self.receipt)._replace(undrained=True).pack()
        return self.drained and replace(self, receipt=undrained).suspect

    @property
    def reason(self) -> str:
        """Why a gap in the subject may be a loss, phrased to follow "because" in an error."""
        if self.suspect:
            return classify(self)[1]
        return _find_fault(self) or "the stream's leader may have changed since the last check"

    def explain(
        self, stream: str, subject: str, gap: tuple[Offset, int] | None, items: str, later: str
    ) -> str:
        """Return the error message that asks the operator whether to resend missing items.

        `gap` identifies the last message before the missing ones, as ((epoch, seq) of its item,
        sequence number in the NATS stream). It is AT_START if no such message is known, and None
        if the subject has no messages. `items` describes the missing items, if they are known.
        `later` names any newer items that may be missing too, and that `items` omits.
        """
        repair = (
            "If a replica was down while the stream's settings changed, first restart it with an "
            "empty disk, because it may discard messages. "
        ) * self.replicas_in_doubt
        also = later and (
            f"The subject may lack {later}, which will be resent or counted as lost even with "
            "--acked skip. "
        )
        if self.leader_is_intact:
            extent = "no gap between its messages" if later else "every message"
            return (
                f"the leader of the stream {stream} has {extent} on the subject {subject}, but the "
                f"forwarder refused the stream earlier and cannot check the other replicas. {also}"
                f"{repair}Then pass --acked skip; resending would not repair a replica"
            )
        if self.displaced and len(self.running) > 1:
            # Recommend a change of leader first. A resend would not correct the leader's sequence
            # numbers, and would duplicate the messages on the replicas that still have them.
            repair += (
                "The other replicas may still have the messages, so first run nats stream cluster "
                f"step-down {stream}. If the new leader has the messages, wait three minutes and "
                "restart the former leader with an empty disk. Then recreate each durable consumer "
                "so that it reads the messages that it may have skipped, and pass --acked skip. "
            )
        missing = f"lacks all items up to item {self.confirmed[1]}"
        if self.corrupt:
            missing = "may lack messages"
        elif gap:
            missing = describe_gap(gap[0])
            missing += f" (stream sequence {gap[1]})" if gap[1] else ""
        total = also + (items and f"{'Apart from those' if later else 'In total'}, {items}. ")
        return (
            f"the stream {stream} {missing} on the subject {subject}. {total}Items that readers "
            f"have not processed may be missing, because {self.reason}. {repair}If readers have "
            "processed the missing items, pass --acked skip. Otherwise, pass --acked resend to "
            "send the acked items again and count those that the queue no longer stores as lost"
        )


def _find_fault(seen: Evidence) -> str:
    """Describe an event in which the broker itself may have lost messages, or return ""."""
    saved = Receipt.unpack(seen.receipt)
    if seen.corrupt or seen.lost:
        return f"the server {'reports lost' if seen.lost else 'cannot read some'} messages"
    if seen.displaced:
        return seen.displaced
    if seen.forbidden:
        return "messages have disappeared although deny_purge and deny_delete are set"
    if saved.servers == DISTRUSTED:
        refused = (
            "an earlier check found that the stream had an unsafe setting or was missing, or that "
            "it may have lost messages that were sent under another name"
        )
        return seen.earlier_reason or refused
    if seen.lowered:
        return f"the stream was limited to {seen.lowered} after the last check"
    if seen.new_group:
        return "the stream was scaled down to one replica, or was rebuilt, after the last check"
    if not seen.restarted:
        return ""
    if len(seen.running) > 1:
        return "the replicas have restarted since the last check"
    return "the server has restarted since the last check, or the stream may have been restored"


def _describe_doubt(unproven: Sequence[Finding], elected: bool) -> str:
    """Explain why it is unknown whether the removed messages were processed.

    `unproven` has a `Finding` for each NATS consumer that is not known to have acked those
    messages. `elected` is true if the stream has a new leader.

    The text omits names and counts, so that the sink can recognize and suppress repeated warnings.
    """
    if not unproven:
        return "no consumer of the queue's subject was found"
    if elected:
        return "the stream has a new leader, and redeliveries or new consumers can hide a loss"
    if any(each.reset for each in unproven):
        return "a consumer seems to have been reset"
    if any(each.missed or not each.plausible for each in unproven):
        return "a consumer has unacked, redelivered or skipped messages, possibly of other subjects"
    return "NATS reports every removed message as acked (this is normal if readers remove messages)"


def describe_gap(after: Offset) -> str:
    """Return a phrase for an error or warning that says which items a stream lacks.

    `after` is the offset of the last item before the gap, or (0, 0) if no such item is known.
    """
    return f"has a gap after item {after[1]}" if any(after) else "lacks the queue's oldest items"


def list_warnings(seen: Evidence, stream: str, has_gaps: bool) -> Iterator[str]:
    """Yield a warning for each sign of a loss that the forwarder cannot repair by resending."""
    if seen.displaced and len(seen.running) > 1:
        yield (
            f"the leader of the stream {stream} may have diverged from the other replicas, because "
            f"{seen.displaced}. If so, readers may have skipped messages. Unless you have restored "
            f"or recreated the stream, run nats stream cluster step-down {stream} and compare the "
            "new leader's messages. If they differ, restart the former leader with an empty disk"
        )
    verdict, reason = classify(seen)
    resends_all = has_gaps and (seen.drained or not any(seen.confirmed))
    if verdict is Verdict.UNVERIFIED and not resends_all:
        # A resend resumes after the subject's newest message. It starts over if readers have
        # removed all messages, because nothing else proves which items the stream has stored.
        is_resending = seen.receipt < 0 and any(seen.confirmed)
        outcome = "a resend may repeat them" if is_resending else "they will not be resent"
        yield (
            f"cannot verify that the messages removed from the stream {stream} were processed, "
            f"because {reason}; {outcome}"
        )
