"""The ledger, a state machine that records which items were sent to a sink. It performs no I/O.

The *sink offset* identifies the last record that the sink stores now. The *confirmed offset*
identifies the last record that the sink has reported as stored. The two are normally equal. If the
sink has since lost records, for example in a crash, the sink offset is lower.

A sink reports only the sink offset. An item below that offset was not necessarily sent, because it
may have been delayed, dead-lettered or consumed by another program. The ledger therefore lists the
items that were sent. It maintains one invariant:

    Up to the sink offset, the sink has stored every record in the ledger. Between the sink offset
    and the confirmed offset, the sink has lost every record in the ledger. Above both offsets, the
    forwarder has not acked any item.

Every decision of the forwarder follows from this invariant:

- The forwarder treats a queued item as already stored, and acks it without sending it again, only
  if the item is in the ledger and not above the sink offset.
- A record that the sink has lost is removed from the ledger only by a `Change` that counts it as
  lost. Before the sink offset moves past such a record, the record is therefore either resent or
  counted.
- If the forwarder switches to another address or name, the ledger is kept. Only `Bases`, the list
  of where the earlier records are stored, changes. The old list is saved, and applies again if the
  forwarder switches back.
- A record that could not be resent under a new name or UUID is counted as lost, although the sink
  still has the old copy. A `Watch` then tracks that copy, and counts another loss if it disappears.

The invariant must hold for every server that can become the sink, because a failover can switch to
any server in any of its earlier states. That server may even have a batch that was never confirmed.
Removing a record from the ledger keeps the invariant, but adding one below some server's offset
breaks it. For example, after a batch of items 5 and 7, a server may have offset 7 without item 6,
even if the write was reported as failed. Item 6 is therefore never sent as item 6. It is moved to
the end of the queue instead, where it gets a new sequence number. See `State.passed` and
`_sinks.offsets`.

Rolling the queue's disk back to a snapshot breaks the invariant. `omissions` explains how the
forwarder restores it. `reconciliation` decides how the ledger changes when the forwarder connects.
"""

import enum
import operator
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

from mpqueue._model.offset import Offset

Position = int
"""An item's epoch and sequence number as one integer, `epoch << 64 | seq`. 0 means no item."""

_SEQ_MASK = (1 << 64) - 1
_FIRST, _LAST = operator.attrgetter("first"), operator.attrgetter("last")


def position_of(offset: Offset | None) -> Position:
    """Pack an (epoch, sequence number) pair into one integer. None becomes 0."""
    return 0 if offset is None else offset[0] << 64 | offset[1]


def offset_of(position: Position) -> Offset:
    """Unpack an integer from `position_of()` into an (epoch, sequence number) pair."""
    return position >> 64, position & _SEQ_MASK


class Kind(enum.IntEnum):
    """How certain it is that the items in a range were sent. The values are stored on disk."""

    SENT = 0
    """Every item in the range was sent."""
    PRESUMED = 1
    """The items were probably sent. Their loss is reported as "at most N items".

    A range gets this kind in two cases:

    - A power cut or a full disk lost its ledger entries, and the forwarder reconstructed them.
    - The forwarder treats its records as missing although the sink may still have them, for example
      because the operator passed `--acked resend`.
    """
    SUMMARY = 2
    """Some of the items in the range were sent, but it is not known which."""


class Span(NamedTuple):
    """The range of items from `first` to `last` inclusive, of which at most `records` were sent."""

    first: Position
    last: Position
    records: int
    kind: int = Kind.SENT

    def clip(self, after: Position, until: Position) -> list[Span]:
        """Return the part of the span in (after, until], as a list of at most one span."""
        first, last = max(self.first, after + 1), min(self.last, until)
        if first > last:
            return []
        width = (last - first & _SEQ_MASK) + 1
        if first & _SEQ_MASK == (last & _SEQ_MASK) + 1:
            # Sequence numbers continue across epochs, so a range of positions can be empty. For
            # example, no item lies between (epoch 1, seq 5) and (epoch 2, seq 6).
            width = 0
        return [Span(first, last, min(self.records, width), self.kind)]


Sent = Callable[[int, int], Sequence[Span]]
"""A function that returns the ranges of sent items with sequence numbers in (after, until]."""


class Change(NamedTuple):
    """An edit to the ledger: its entries for the positions (after, until] become `spans`."""

    after: Position
    until: Position
    spans: Sequence[Span] = ()
    lost: int = 0
    """The number of confirmed records that the change counts as permanently lost."""
    exact: bool = True
    """False if `lost` is only an upper bound."""


NO_EVIDENCE = -1
"""The receipt (a sink's data for detecting a loss) to use if none was saved for a destination.

It equals `invalidated(0)`.
"""


def invalidated(receipt: int) -> int:
    """Return `receipt` with a flag that says that the sink lacks the last confirmed record.

    A receipt is a number that a sink defines and the forwarder saves, so that the sink can later
    detect a loss. The flagged form is the bitwise complement, which is negative. The sink can undo
    the complement and still use the original value to check the earlier records. A receipt that is
    already flagged is returned unchanged.
    """
    return receipt if receipt < 0 else ~receipt


def spans_of(offsets: Sequence[Offset]) -> list[Span]:
    """Group ascending (epoch, sequence number) pairs into ranges of consecutive sent items."""
    return _joined(Span(each, each, 1) for each in map(position_of, offsets))


class Ledger:
    """The list of items that were sent to a sink, and how far the sink has stored them.

    Attributes:
        spans: The ranges of sent items. They are disjoint and in ascending order.
        confirmed: The highest position that the sink has confirmed and that is not counted as lost.
        sink: The position of the last record that the sink stores now (the sink offset). It is
            below `confirmed` while the sink is missing records.
    """

    def __init__(self, confirmed: Position = 0) -> None:
        self.spans: list[Span] = []
        self.confirmed = self.sink = confirmed

    @property
    def end(self) -> Position:
        """The highest position that may have been sent."""
        return max(self.confirmed, self.spans[-1].last if self.spans else 0)

    def copy(self) -> Ledger:
        """Return an independent copy."""
        other = Ledger(self.confirmed)
        other.spans, other.sink = self.spans.copy(), self.sink
        return other

    # ---- Queries

    def kind_at(self, position: Position) -> int | None:
        """Return how certain it is that an item was sent (a `Kind`), or None if it was not."""
        found = self.between(position - 1, position)
        return found[0].kind if found else None

    def was_sent(self, position: Position) -> bool:
        """Return whether the unresolved item at `position` was sent, or is presumed sent."""
        return self.kind_at(position) in (Kind.SENT, Kind.PRESUMED)

    def may_be_foreign(self, position: Position) -> bool:
        """Return whether a copy of this queue may have sent the sink's record at `position`.

        That is possible if this queue sent earlier records but not the one at `position`.

        It is also possible inside a range that `summarize()` has merged. For example, a range from
        epoch 2 to epoch 9 does not show whether this queue ever had epoch 5, so a record with epoch
        5 may come from a copy. Records with epoch 2 or 9 count as this queue's own.
        """
        if not (index := bisect_right(self.spans, position, key=_FIRST)):
            return False
        first, last, *_ = self.spans[index - 1]
        return position > last or first >> 64 < position >> 64 < last >> 64

    def explains(self, position: Position) -> bool:
        """Return whether the sink's last record, at `position`, could have come from this queue.

        It could if the ledger lists the item, or if the sink has confirmed it or a later item.
        """
        return position <= self.confirmed or self.kind_at(position) is not None

    def between(self, after: Position, until: Position) -> list[Span]:
        """Return the ranges of sent items whose positions are in (after, until]."""
        spans = self.spans[self._overlap(after, until)]
        return [part for span in spans for part in span.clip(after, until)]

    def between_seqs(self, start: Position, end: Position, after: int, until: int) -> list[Span]:
        """Return the ranges of sent items whose sequence numbers are in (after, until].

        Only the items whose positions are in (start, end] are considered.
        """
        # _locate() is a binary search, so limit it to (start, end]. Sequence numbers ascend among
        # the records that were sent under one name, but not necessarily across the whole ledger.
        window = self._overlap(start, end)
        low, high = self._locate(after, window), self._locate(until, window)
        return self.between(max(start, low), min(end, high))

    def _locate(self, seq: int, window: slice) -> Position:
        """Convert a sequence number to a position, using the epochs of `self.spans[window]`.

        The records whose sequence numbers are at most `seq` are at or before the result, and all
        other records are after it.
        """
        bounds = window.start, window.stop
        index = bisect_right(self.spans, seq, *bounds, key=lambda span: span.first & _SEQ_MASK)
        if index == window.start:
            return 0
        first, last, *_ = self.spans[index - 1]
        return last if seq >= last & _SEQ_MASK else first & ~_SEQ_MASK | seq

    def count_missing(self, sink: Position) -> int:
        """Return an upper bound on the number of confirmed records that the sink has lost.

        `sink` is the position of the last record that the sink stores now.
        """
        return count_possible(self.between(sink, self.confirmed)) if sink < self.confirmed else 0

    def passed_over(self, spans: Sequence[Span]) -> list[tuple[Position, Position]]:
        """Return the ranges (after, until] of the items that are left out if `spans` is sent next.

        For example, if the sink ends at item 4 and `spans` has items 7 to 9, the result is the
        range of items 5 and 6.
        """
        ends = zip([self.sink, *map(_LAST, spans)], spans, strict=False)
        return [(end, span.first - 1) for end, span in ends if end < span.first - 1]

    def fills_gap(self, spans: Sequence[Span]) -> bool:
        """Return whether sending `spans` would add an item in the middle of the ledger.

        Such an item is unconfirmed and absent from the ledger, although the ledger lists a later
        item.

        For example, the sink rejected item 5 of a batch with items 5 to 7, so the ledger lists only
        items 6 and 7, which are not confirmed yet. The run ended before item 5 was dead-lettered.
        If the next run is about to send items 5 to 7 again, the result is true because of item 5.
        """
        return any(
            count_possible(self.between(part.first - 1, part.last)) < part.records
            for span in spans
            for part in span.clip(self.confirmed, self.end)
        )

    def removed_by(self, change: Change) -> list[Span]:
        """Return the ranges of records that `change` removes from the ledger."""
        rest = Ledger()
        rest.spans = self.between(change.after, change.until)
        for span in change.spans if rest.spans else ():
            rest.apply(Change(span.first - 1, span.last))
        return rest.spans

    def rewind(self, position: Position, records: int) -> Position:
        """Return the sink offset that results if the last `records` records are lost.

        `position` is the sink offset before the loss.

        If the ledger does not show exactly which records those are, the result may be too low, but
        it is never too high.
        """
        for span in reversed(self.between(0, position)):
            if span.kind == Kind.SENT and span.records > records:
                return span.last - records
            if records <= 0:
                return span.last
            position = span.first - 1
            if span.kind == Kind.SENT:
                records -= span.records
        return position

    # ---- Updates. A returned Change has no effect until the caller passes it to apply().

    def advance(self, position: Position) -> int:
        """Set the sink offset to `position`, and return the number of newly confirmed records."""
        newly = count_possible(self.between(self.confirmed, position))
        self.sink, self.confirmed = position, max(self.confirmed, position)
        return newly

    def offer(self, spans: Sequence[Span]) -> Change:
        """Return the ledger update to apply before sending the records in `spans`.

        A sink accepts records only in order. Sending `spans` thus gives up on any earlier record
        that the sink lacks, so the update removes those records from the ledger. If the sink once
        confirmed such a record, the record counts as lost.
        """
        return self._replace_missing(spans[-1].last, spans)

    def weaken(self, after: Position, until: Position, kind: Kind) -> Change:
        """Return the change that lowers the certainty of the spans in (after, until] to `kind`.

        A span that is already less certain than `kind` is left as it is.
        """
        spans = [span._replace(kind=max(kind, span.kind)) for span in self.between(after, until)]
        return Change(after, until, spans)

    def write_off(self) -> Change:
        """Return the change that counts every record that the sink is still missing as lost."""
        return self._replace_missing(self.confirmed, ())

    def write_off_ranges(self, ranges: Sequence[tuple[Position, Position]]) -> Change:
        """Return the change that removes the records in `ranges` and counts them as lost.

        `ranges` has pairs of positions (after, until] in ascending order.
        """
        if not ranges:
            return Change(0, 0)
        missing = [span for each in ranges for span in self.between(*each)]
        kept = [span for one, two in pairwise(ranges) for span in self.between(one[1], two[0])]
        exact = all(span.kind == Kind.SENT for span in missing)
        return Change(ranges[0][0], ranges[-1][1], kept, count_possible(missing), exact)

    def apply(self, change: Change) -> None:
        """Apply a change to the ledger.

        `confirmed` is above the sink offset while the sink is missing confirmed records. If the
        change removes the last of those records from the ledger, `confirmed` is lowered to the sink
        offset.
        """
        after, until = change.after, change.until
        if after < until:
            # Include the neighbors, so that adjacent spans are joined.
            window = self._overlap(after - 1, until + 1)
            old = self.spans[window]
            below = [part for span in old for part in span.clip(0, after)]
            above = [part for span in old for part in span.clip(until, span.last)]
            self.spans[window] = _joined([*below, *change.spans, *above])
        if self.sink < self.confirmed <= until and not self.between(self.sink, self.confirmed):
            self.confirmed = self.sink

    def summarize(self, keep: int) -> None:
        """Save space by merging all but the newest `keep` ranges into one approximate range.

        Spans with records that the sink has not confirmed, or has lost, are not merged.
        """
        stored = bisect_right(self.spans, min(self.sink, self.confirmed), key=_LAST)
        old = self.spans[: max(0, min(stored, len(self.spans) - keep))]
        if len(old) > 1:
            self.spans[: len(old)] = [
                Span(old[0].first, old[-1].last, count_possible(old), Kind.SUMMARY)
            ]

    def _replace_missing(self, until: Position, spans: Sequence[Span]) -> Change:
        missing = self.between(self.sink, min(until, self.confirmed))
        resent = count_possible(part for span in spans for part in span.clip(0, self.confirmed))
        exact = all(span.kind == Kind.SENT for span in missing)
        return Change(self.sink, until, spans, max(0, count_possible(missing) - resent), exact)

    def _overlap(self, after: Position, until: Position) -> slice:
        spans = self.spans
        return slice(
            bisect_left(spans, after + 1, key=_LAST), bisect_right(spans, until, key=_FIRST)
        )


def count_possible(spans: Iterable[Span]) -> int:
    """Return an upper bound on the number of records that were sent."""
    return sum(span.records for span in spans)


def count_certain(spans: Iterable[Span]) -> int:
    """Return a lower bound on the number of records that were sent."""
    return sum(span.records for span in spans if span.kind == Kind.SENT)


def _joined(spans: Iterable[Span]) -> list[Span]:
    result: list[Span] = []
    for span in spans:
        if result and (last := result[-1]).last + 1 == span.first and last.kind == span.kind:
            result[-1] = Span(last.first, span.last, last.records + span.records, span.kind)
        else:
            result.append(span)
    return result
