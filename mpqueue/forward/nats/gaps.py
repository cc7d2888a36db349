"""Search a subject for gaps that its newest messages do not reveal.

Following the whole chain of messages (see `nats.chain`) is slow, and it also finds the gaps that
readers leave when they remove messages. A subject is therefore searched only if the sink has seen
a sign of possible loss, such as a rollback (see `nats.evidence`). Where possible, the search reads
only part of the chain.
"""

from bisect import bisect
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from mpqueue._model.forwarding.ledger import NO_EVIDENCE, Span, count_possible, offset_of
from mpqueue._model.forwarding.messages import Doubt
from mpqueue._model.offset import Offset
from mpqueue._util.plural import count
from mpqueue.forward.nats.chain import GAP_SEARCH_LIMIT, Link, find_break, last_between
from mpqueue.forward.nats.evidence import Evidence
from mpqueue.forward.nats.messages import NO_OFFSET, UNKNOWN_TIME, Messages
from mpqueue.forward.nats.receipt import Receipt
from mpqueue.forward.record import Source

Gap = tuple[Offset, int]
"""The last message before a gap: its item's (epoch, seq), and its NATS stream sequence number."""

AT_START: Gap = (NO_OFFSET, 0)
"""The `Gap` value for a gap at the start of the subject, or at an unknown place."""

_SHOWN = 10  # An error lists this many of the oldest gaps, and as many of the newest.


class Missing(NamedTuple):
    """The items that a subject lacks, as phrases for the operator."""

    items: str = ""
    # A description of the gaps between stored messages, or "" if acks remove messages. The
    # operator's --acked skip applies only while this text is unchanged. The text omits the missing
    # items before the oldest stored message, because each purge of the stream adds to those items
    # and would otherwise invalidate the operator's choice.
    extent: str = ""
    # The range of items after those that were searched, such as "items 5 to 9", or "". They are
    # resent whichever value of --acked the operator chooses.
    later: str = ""

    def with_missed(self, missed: int) -> Missing:
        """Return a copy that also says that the NATS consumers missed `missed` messages.

        The phrases are unchanged if `missed` is 0.
        """
        phrase = f"the consumers have missed at least {count(missed, 'message')}" if missed else ""
        items, extent = (", and ".join(filter(None, (each, phrase))) for each in self[:2])
        return Missing(items, extent, self.later)

    def explain(self, seen: Evidence, stream: str, subject: str, gap: Gap | None) -> str:
        """Return the error message that asks the operator whether to resend these items."""
        return seen.explain(stream, subject, gap, self.items, self.later)


def ask(source: Source, seen: Evidence, missing: Missing) -> str | None:
    """Report a possible loss to the forwarder, and return the operator's --acked choice for it.

    The result is "skip", "resend", or None if the operator has made no choice that applies.
    """
    # An earlier --acked skip applies only while the description of the loss is unchanged. New
    # corruption may leave the list of gaps unchanged, so add it to the description. The operator
    # then has to decide again.
    corruption = "the server cannot read or has lost some messages" * (seen.corrupt or seen.lost)
    choice = source.acked(Doubt.UNREAD, ", and ".join(filter(None, (missing.extent, corruption))))
    # If the stream's leader has every message but other replicas may not, accept only "skip". A
    # resend would not repair the replicas, because the leader could drop the messages as
    # duplicates. Report this as a separate kind of loss (`Doubt.REPLICAS`), so that a "skip" for
    # the replicas cannot also dismiss a gap that appears on the leader.
    if choice != "skip" and seen.leader_is_intact:
        return "skip" if source.acked(Doubt.REPLICAS) == "skip" else None
    return choice


def _describe(gaps: Sequence[Sequence[Span]]) -> str:
    """Describe the missing items for an error message, or return "" if there are none.

    Each element of `gaps` has the ledger's entries for the items in one gap.
    """
    bounds = ((offset_of(spans[0].first)[1], offset_of(spans[-1].last)[1]) for spans in gaps)
    parts = [f"{first} to {last}" if first < last else f"{first}" for first, last in bounds]
    if (hidden := len(parts) - 2 * _SHOWN) > 1:
        parts[_SHOWN:-_SHOWN] = [f"({hidden} more gaps)"]
    items = count(sum(map(count_possible, gaps)), "item")
    return f"the subject lacks up to {items}: {', '.join(parts)}" if gaps else ""


class Anchor(NamedTuple):
    """The newest message that a subject had at a check.

    If a later check finds a message with the same stream sequence number and timestamp, the stream
    has not been rolled back to a state before that message.
    """

    seq: int
    time: str
    # The queue's sequence number of the newest item that the check covered. A later search that
    # starts at this anchor ignores the gaps up to that item.
    item: int


async def read_anchor(
    messages: Messages, last: Any, found: Offset | None, saved: Sequence[Any], verified: bool
) -> Anchor:
    """Return an `Anchor` for the subject's newest message, so a later check can detect a rollback.

    Args:
        messages: The subject's messages.
        last: The subject's newest message, or None.
        found: The sink offset that this check has found, or None.
        saved: The fields of the previous anchor, or an empty sequence.
        verified: Whether an earlier check on this connection has read that anchor's message.
    """
    seq = last.seq if last else 0
    item = max(found or NO_OFFSET, messages.own_offset(last) or NO_OFFSET)[1]
    previous = Anchor(*saved) if saved else Anchor(0, "", 0)
    if verified and previous.seq == seq:  # The timestamp is known, so do not read it again.
        return previous._replace(item=item)
    # An anchor needs a timestamp, because nothing else distinguishes a message from a republished
    # copy. If the timestamp is unknown, keep the previous anchor. That is safe, because a later
    # search then starts at an older message.
    time = await messages.time_of(seq)
    return previous if time == UNKNOWN_TIME else Anchor(seq, time, item)


class _Run(NamedTuple):
    """A series of a subject's messages in which each names the previous one as its predecessor."""

    first: Link
    end: Gap  # The queue offset and stream sequence number of the series' last message.
    # Whether the ledger lists an item as sent between `first` and the predecessor that the header
    # of `first` names. Such an item is missing although the headers show no gap.
    passed_over: bool


@dataclass(frozen=True)
class GapSearch:
    """Searches a NATS subject for missing messages during one check of the stream.

    `seen` holds the evidence of a loss. This class reads that evidence but never modifies it.
    """

    messages: Messages
    source: Source
    last: Any  # The subject's newest message.
    saved: Receipt  # The receipt at the start of the check.
    receipt: int  # The current receipt. It is negative after a known loss.
    seen: Evidence

    @property
    def repair_was_undone(self) -> bool:
        """Whether a rollback may have removed resent messages that had filled a gap."""
        reaches_end = self.receipt > 0 and self.messages.offset(self.last) >= self.seen.confirmed
        return bool(self.saved.repaired or reaches_end) and self.last.seq < self.saved.seq

    @property
    def _ends_before_reboot(self) -> bool:
        """Whether the subject's newest item has an earlier epoch than the last confirmed item.

        If so, the queue's control file was rebuilt between those two items, as it is after a
        reboot.
        """
        return self.messages.offset(self.last)[0] < self.seen.confirmed[0]

    @property
    def _has_too_few(self) -> bool:
        """Whether messages seem to be missing before `last`, the subject's newest message.

        For example, `last` is the stream's message 90, and at most 5 later items were confirmed. If
        the receipt says that the confirmed messages reached number 100, then 5 numbers are
        unaccounted for, and the result is True. The result is always False without a receipt, or
        after a known loss.
        """
        later = self.source.count_possible(
            self.messages.offset(self.last)[1], self.seen.confirmed[1]
        )
        return self.receipt > 0 and self.last.seq + later < self.saved.seq

    @property
    def _is_unlisted(self) -> bool:
        """Whether messages may be missing although the server does not list them as removed.

        That happens if the stream was rolled back, copied or renumbered.
        """
        displaced = self.seen.suspect and bool(self.seen.displaced)
        return self.repair_was_undone or self.receipt == NO_EVIDENCE or displaced

    async def list_missing(
        self,
        list_deleted: Callable[[], Awaitable[tuple[int, set[int] | None]]],
        until: Offset,
        readers_remove: bool,
    ) -> Missing:
        """Describe all gaps up to the offset `until`, for the error that asks for --acked.

        The operator must be told about every gap, because --acked skip dismisses all of them.
        """
        later = ""
        if spans := self.source.sent(until[1], end := self.seen.confirmed[1]):
            first = offset_of(spans[0].first)[1]
            later = f"items {first} to {end}" if first < end else f"item {end}"
        if self.seen.corrupt or self.seen.leader_is_intact:
            # Reading the leader's messages would not show which are missing.
            return Missing(later=later)
        read_all = self._is_unlisted or self.saved.repaired or self.receipt < 0
        deleted = None if read_all or self.seen.lost else (await list_deleted())[1]
        sent = self.source.sent
        gaps = await self.messages.list_gaps(deleted, self.last.seq, until, sent)
        listed = {after: spans for after, last in gaps if (spans := sent(after[1], last[1]))}
        # `Missing.extent` must list only the gaps between stored messages. If a reader purged the
        # stream during the search, `listed` can include a gap that now precedes the oldest stored
        # message. Read the oldest message after the search, so that `inner` excludes such a gap.
        oldest = None if readers_remove else await self.messages.next_link(1)
        inner = [spans for after, spans in listed.items() if oldest and after >= oldest.offset]
        return Missing(_describe([*listed.values()]), _describe(inner), later)

    async def locate_repair(self, confirmed_is_intact: bool) -> Gap:
        """Return the message after which an interrupted resend of missing items must continue.

        `confirmed_is_intact` is true if the last confirmed message still exists or was removed by
        normal retention. The result is AT_START if no message is known to precede the gap.
        """
        seq = self.saved.seq
        if confirmed_is_intact:
            return self.seen.confirmed, seq
        offset = self.messages.own_offset(await self.messages.get(seq=seq)) if seq else None
        return (offset, seq) if offset and any(offset) else AT_START

    async def among_unconfirmed(self, confirmed: Offset | None) -> Gap | None:
        """Search the messages sent after `confirmed`, the offset of the last confirmed item.

        Return the last message before the first gap among them, or None if there is no gap.
        """
        end = confirmed or NO_OFFSET
        if not end < self.messages.offset(self.last) <= self.source.offered:
            return None
        seq = self.saved.seq if confirmed and not self.seen.displaced else 0
        return await find_break(self.messages.scan(self.seen.read), (end, seq))

    async def before_copies(
        self,
        list_deleted: Callable[[], Awaitable[tuple[int, set[int] | None]]],
        saved_anchor: Sequence[Any],
        rolled_back: bool,
        readers_remove: bool,
    ) -> Gap | None:
        """Return the first gap that a rollback has caused and that other searches miss, or None.

        There are two kinds of such gaps:

        - The server was rolled back and lost several messages, and a reader then republished one of
          them with its headers. The copy's `Mpq-Whole` header wrongly states that all earlier
          messages are stored. If the copy also gets the original's stream sequence number, the
          rollback itself goes unnoticed. After a restart, this method therefore reads the messages
          after `saved_anchor`, or the whole subject if the anchor's message was replaced.
        - The queue was rolled back, and its ledger lists a sent item that no message names as its
          predecessor (see `Link.corrected()`). Such a gap can be anywhere, so the whole subject is
          read if the queue may have been rolled back.

        Args:
            list_deleted: Calls `Removals.deleted()`.
            saved_anchor: The fields of the last check's `Anchor`, or an empty sequence.
            rolled_back: Whether the subject has been found to end before the confirmed item.
            readers_remove: Whether the stream removes messages when they are acked.
        """
        # If acks remove messages, it is normal for a message's predecessor to be missing. An item
        # then counts as missing only if the ledger lists it as sent, but the next message names an
        # earlier item as its predecessor.
        only_ledger = rolled_back and readers_remove
        if only_ledger and self._ends_before_reboot and self._has_too_few:
            return AT_START  # Readers may have removed the messages that would show the gap.
        if rolled_back and (self.source.new_epoch or self._ends_before_reboot):
            start, checked = 0, 0
        elif only_ledger:
            return None
        elif rolled_back:
            start, checked = max(0, self.last.seq - GAP_SEARCH_LIMIT), 0
        elif saved_anchor and self.seen.suspect and not self.seen.displaced:
            anchor = Anchor(*saved_anchor)
            intact = await self.messages.time_of(anchor.seq) == anchor.time
            start, checked = (anchor.seq, anchor.item) if intact else (0, 0)
        else:
            return None
        before = await last_between(self.messages.next_link, 0, start + 1)
        runs = await self._read_runs(start)
        first, deleted = await list_deleted()
        listed = deleted is not None and not only_ledger
        tip, removed = (before.offset, before.seq) if before else AT_START, sorted(deleted or ())
        for link, end, passed_over in sorted(runs):
            low = max(link.after_seq, 1)  # The predecessor was stored at or after this number.
            untouched = low >= first and bisect(removed, low - 1) >= bisect(removed, link.seq)
            unexplained = passed_over or (listed and untouched)
            if link.after > tip[0] and link.after[1] > checked and unexplained:
                return tip
            tip = max(tip, end)
        return None

    async def _read_runs(self, seq: int) -> list[_Run]:
        """Read the subject's messages after the stream sequence number `seq`, and group them.

        A new `_Run` begins at each message whose predecessor is not the message read before it.
        """
        runs: list[_Run] = []
        next_link = self.messages.scan(self.seen.read)
        while stored := await next_link(seq + 1):
            link, seq = stored.corrected(self.source.sent), stored.seq
            if runs and runs[-1].end[0] == link.after:
                runs[-1] = runs[-1]._replace(end=(link.offset, seq))
            else:
                runs.append(_Run(link, (link.offset, seq), link != stored))
        return runs

    async def among_all(
        self,
        list_deleted: Callable[[], Awaitable[tuple[int, set[int] | None]]],
        *,
        readers_remove: bool,
        elected: bool,
        changed: bool,
    ) -> Gap | None:
        """Return the subject's first gap, or None if there is no gap or no reason to search.

        Args:
            list_deleted: Calls `Removals.deleted()`.
            readers_remove: Whether the stream removes messages when they are acked.
            elected: Whether the leader may have changed or restarted since the last check.
            changed: Whether the removed messages may differ from those that the receipt describes.
        """
        saved, seen, last, undone = self.saved, self.seen, self.last, self.repair_was_undone
        if seen.corrupt:
            return AT_START
        if readers_remove and not seen.suspect:
            return None  # Gaps are normal, because readers can ack in any order.

        # Normally, the server lists every missing message as removed, so there can be a new gap
        # only if there are new removals. After a rollback, for example, that list can be incomplete
        # (`unlisted`), so search even without new removals.
        unlisted = self._is_unlisted
        in_doubt = seen.suspect or (elected and saved.created and not seen.drained)
        if not (unlisted or (in_doubt and (changed or seen.postponed))):
            return None

        # It is normally enough to read the neighbors of the removed messages. However, resent
        # messages are stored out of order, so all messages must be read after a resend. All are
        # also read if the server reports lost messages, because its lists of removed and lost
        # messages are then unreliable.
        read_all = unlisted or (seen.suspect and bool(saved.repaired or self.receipt < 0))
        gap = await self.messages.find_gap(
            deleted=None if read_all or seen.lost else (await list_deleted())[1],
            whole=seen.suspect or undone,
            reordered=read_all and not readers_remove,
            until=seen.confirmed if saved.reordered and last.seq >= saved.seq else NO_OFFSET,
            sent=self.source.sent,
        )
        # If acks remove messages, the sink normally accepts a subject that ends before the last
        # confirmed message. A loss is suspected here, so treat the missing end as a gap.
        if not gap and readers_remove and self.messages.offset(last) < seen.confirmed:
            return self.messages.offset(last), last.seq
        return gap
