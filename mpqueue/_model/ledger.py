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

- An item is acked without being sent only if it is in the ledger and not above the sink offset.
- A record that the sink has lost is removed from the ledger only by a `Change` that counts it as
  lost. Before the sink offset moves past such a record, the record is therefore either resent or
  counted.
- If the forwarder switches to another destination, the ledger is kept and only `Bases` changes.
  The bases of the previous destination are saved, and apply again if the forwarder returns to it.
- A record can be counted as lost although the sink has it under another name or UUID. A `Watch`
  then tracks it, so that it is counted again if the sink really loses it.

The invariant must hold for every server that can become the sink, because a failover can lead to
any earlier state of any server, including one with a batch that was never confirmed. Removing a
record from the ledger keeps the invariant, but adding one below some server's offset breaks it. An
item that a batch has passed over is therefore never sent under the same offset, even if that batch
failed. It is moved to the end of the queue instead. See `State.passed` and `_sinks.offsets`.

Rolling the queue's disk back to a snapshot breaks the invariant. The older ledger still lists the
records that were removed from it later, because they were lost or left the queue unsent, and the
sink does not have those records. The queue cannot distinguish such a rollback from a power cut, so
the forwarder also stores a list of the removed records in the sink. See `Omissions`.

A rollback also erases `State.passed`, so the queue can send an item to one server after another
server has passed over it. The first connection to each server after a reboot therefore stores the
new epoch on that server. A server without that epoch is trusted only for the records that were
confirmed before the reboot. See `Reboots`.

`mpqueue._model.reconciliation` decides how the ledger changes when the forwarder connects.
"""

from __future__ import annotations

import enum
import json
import operator
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise, takewhile
from typing import NamedTuple

from mpqueue._model.offset import Offset

Position = int
"""An item's epoch and sequence number as one integer, `epoch << 64 | seq`. 0 means no item."""

MAX_OMISSIONS = 64
"""The number of newest ranges in `Omissions` that are kept separate. Older ones are merged."""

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
    """The items were probably sent. If the sink loses them, the count is an upper bound.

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
    """An edit to the ledger, which replaces the range (after, until] with `spans`."""

    after: Position
    until: Position
    spans: Sequence[Span] = ()
    lost: int = 0
    """The number of confirmed records that the change counts as permanently lost."""
    exact: bool = True
    """False if `lost` is only an upper bound."""


class Omissions(NamedTuple):
    """The items that a sink lacks although it has stored later ones, such as dead letters.

    This list is stored in the sink. For example, if item 5 is dead-lettered, the sink records that
    before it stores item 6. Any replica or backup that has item 6 therefore shows that item 5 is
    missing. Programs that consume the sink's records do not change the list.

    A listed item counts as not stored, even if the ledger says that it was sent. Listing too many
    items can cause duplicates, but no loss.
    """

    lost: int = 0
    """The queue's total of lost records when this list was saved.

    The total never decreases, so a queue that now has a lower one was restored to an older state.
    """
    ranges: Sequence[tuple[Position, Position]] = ()
    """The missing items, as ascending pairs of positions.

    Each pair (after, until) is a range that excludes `after` and includes `until`.
    """
    epoch: int = 0
    """The newest epoch in `Reboots` when the forwarder last accepted this server, or 0.

    The reboot that began that epoch may have rolled the queue's disk back. This field shows that
    the forwarder has connected to this server since that reboot. `Reboots` explains why that
    matters.
    """
    start: Position = 0
    """The position after which the list begins. The sink may lack any item up to this one.

    For example, a destination that was started with `--acked skip` lacks the earlier items. They
    are kept apart from `ranges`, because their absence does not indicate a loss.
    """

    @classmethod
    def parse(cls, text: str) -> Omissions:
        """Decode the JSON form of the value. Raise ValueError or TypeError if it is malformed."""
        lost, ranges, *rest = json.loads(text)
        bounds = [operator.index(each) for after, until in ranges for each in (after, until)]
        if bounds != sorted(bounds):
            raise ValueError("the ranges are not in ascending order")
        return cls(operator.index(lost), ranges, *map(operator.index, rest))

    def between(self, after: Position, until: Position) -> list[tuple[Position, Position]]:
        """Return the parts of the ranges in (after, until]."""
        clipped = ((max(after, low), min(until, high)) for low, high in self.ranges)
        return [(low, high) for low, high in clipped if low < high]

    def extended(
        self, sink: Position, ranges: Sequence[tuple[Position, Position]], lost: int
    ) -> Omissions:
        """Return a copy with more ranges of unsent items, and `lost` as the total of lost items.

        `sink` is the position of the sink's last record. `ranges` replaces any existing ranges
        after that position. The oldest ranges are merged to limit the size.
        """
        kept = self.between(0, sink)
        if len(kept) > MAX_OMISSIONS:
            kept[:-MAX_OMISSIONS] = [(kept[0][0], kept[-MAX_OMISSIONS - 1][1])]
        return self._replace(lost=lost, ranges=[*kept, *ranges])


class Reboots(NamedTuple):
    """The reboots of the queue's machine at which items were still queued.

    Each pair in `confirmed` has the epoch after a reboot, and the position of the last record that
    the sink had confirmed before that reboot.

    Any reboot may be a rollback of the queue's disk. Suppose that after the snapshot, the forwarder
    passed over item 6 and sent item 7 to server X, and that the rollback then queued item 6 again.
    If X later becomes the broker's leader, its offset of 7 wrongly implies that it has item 6.

    Before it acks an item after such a reboot, the forwarder therefore stores the new epoch in the
    sink (`Omissions.epoch`). If a server has neither that epoch nor a record from that epoch, the
    forwarder last wrote to it before the reboot. Its offset then proves nothing about the items
    that were unconfirmed at the reboot.
    """

    confirmed: Sequence[tuple[int, Position]] = ()

    def unproven(self, epoch: int, after: Position, until: Position) -> tuple[Position, Position]:
        """Return the part of (after, until] that a server last written in `epoch` may lack."""
        later = (position for reboot, position in self.confirmed if reboot > epoch)
        return max(after, min(later, default=until)), until

    def trusting(self, epoch: int, until: Position) -> Reboots:
        """Return a copy in which a server last written in `epoch` is trusted up to `until`.

        `unproven()` then no longer reports that such a server may lack the items up to that
        position.
        """
        return Reboots([(at, max(end, until) if at > epoch else end) for at, end in self.confirmed])


class Base(NamedTuple):
    """A range of sent records that the sink does not store under this queue's UUID and name.

    For example, a queue that is restored from a backup gets a new UUID, but the sink stores the
    earlier records under the UUID of the original queue. The records may also have been sent under
    a former name, or to another sink. The range starts after the previous base and ends at
    `position`.
    """

    position: Position = 0
    uuid: str = ""
    """The UUID under which the sink stores the records.

    It is "" if the operator chose, with `--acked skip`, not to resend the records up to `position`.
    The current sink is then not expected to have this range or any earlier one.
    """
    receipt: int = 0
    """The sink's data for detecting a loss, as of the end of this range or of a later record."""
    name: str = ""
    """The former name under which the records were sent, or "" for the queue's current name."""


Bases = tuple[Base, ...]
"""A queue's `Base` ranges, oldest first. Restoring a backup adds one, as does `--acked skip`."""

Departures = dict[tuple[str, str], Bases]
"""The `Bases` that applied to each earlier destination when the forwarder switched away from it.

A key consists of the sink's address and the queue's name in that sink. The most recently used
destination comes last.
"""


class Watch(NamedTuple):
    """A range of records that the sink has under a former `uuid` or `name`, and must keep.

    The forwarder had to resend these records under the current UUID and name. Those that it could
    not resend are counted as lost and leave the ledger. The operator can see that the sink still
    has the old copies, and may rely on them. The forwarder therefore keeps checking those copies,
    and reports if they disappear. It does the same for records that a rolled-back queue has
    forgotten.
    """

    after: Position
    until: Position
    records: int  # An upper bound on the records in (after, until].
    sink: str  # The hash of the address at which the range was first watched.
    uuid: str
    name: str
    receipt: int = 0  # The sink's data for detecting a loss, as of the last check of this range.

    def unlisted(self, ledger: Ledger, sink: Position, after: Position, until: Position) -> int:
        """Return an upper bound on the watched records in (after, until] that the ledger lacks.

        `sink` is the sink offset. A `Kind.SUMMARY` span that ends at or before `sink` is treated as
        absent from the ledger, because it does not show which of its items were resent.
        """
        watched = Span(self.after + 1, self.until, self.records).clip(after, until)
        spans = ledger.between(after, until)
        listed = (span for span in spans if span.kind != Kind.SUMMARY or span.last > sink)
        return max(0, count_possible(watched) - count_possible(listed))


NO_EVIDENCE = -1
"""The receipt for a destination about which nothing is known. It equals `invalidated(0)`."""


def invalidated(receipt: int) -> int:
    """Return `receipt` with a flag that says that the sink lacks the last confirmed record.

    A receipt is a value that a sink defines and uses to detect a loss. The flagged (invalid) form
    is its bitwise complement, which is negative. The sink can therefore recover the original value,
    and use it to check the earlier records. A receipt that is already negative is returned as it
    is.
    """
    return receipt if receipt < 0 else ~receipt


def end_of(bases: Bases) -> Position:
    """Return the position of the last item that was sent under an earlier UUID, name or sink.

    Return 0 if there is none. Forwarding resumes after this position until the sink has a record
    under the queue's current UUID and name.
    """
    return bases[-1].position if bases else 0


def at_new_address(base: Base, stored: Position) -> Base:
    """Adjust a range of previously sent records after the sink's address has changed.

    `stored` is the position of the last record found at the new address. The range keeps its
    receipt (the sink's data for detecting a loss), because the new address may lead to the same
    storage. The receipt is invalidated if it is 0, or if the new address lacks the range's last
    record.
    """
    valid = base.receipt and stored >= base.position
    return base if valid else base._replace(receipt=invalidated(base.receipt))


def resume(sent: Bases, uuid: str, name: str, stored: Position) -> tuple[Bases, int]:
    """Work out what a sink already has, when the forwarder switches to one that is not empty.

    `sent` lists every range of records that was sent, with the UUID and name that were used. `uuid`
    and `name` are those of the new destination, and `stored` is the position of its last record.

    Return two values:

    - The bases of the new destination. They are the ranges in `sent` that precede the last range
      with `uuid` and `name`, or all of `sent` if it has no such range. If a range with another name
      ends at or after `stored`, that range and all later ones are left out, so that their records
      are resent.
    - The receipt that was saved for `uuid` and `name`, or NO_EVIDENCE if there is none. It is
      invalidated if later records were sent under another UUID or name.
    """
    own = [number for number, base in enumerate(sent) if (base.uuid, base.name) == (uuid, name)]
    receipt = NO_EVIDENCE
    if own:
        last = sent[own[-1]]
        receipt = last.receipt if last.position == end_of(sent) else invalidated(last.receipt)
        sent = sent[: own[-1]]
    kept = takewhile(lambda base: base.name == name or base.position < stored, sent)
    return relative_to(kept, name), receipt


def depart(departures: Departures, address: str, name: str, bases: Bases) -> Departures:
    """Return a copy of `departures` with an entry for the destination that the forwarder leaves.

    The entry's key is (address, name). Its value is `bases`, without the ranges that the operator
    chose not to resend. The result is an empty dict if no destination has ever had any bases.
    """
    named = tuple(base._replace(name=base.name or name) for base in checked(bases))
    others = {key: each for key, each in departures.items() if key != (address, name)}
    return {**others, (address, name): named} if bases or departures else {}


def recall(departures: Departures, address: str, bases: Bases, own: Base) -> Bases:
    """Return `bases` plus the ranges that were saved for a destination that is being used again.

    Suppose that items 1 to 10 were sent under the name "a", and items 11 to 20 under "b". The sink
    reports only that "b" ends at item 20, and not that it begins at item 11. When the forwarder
    returns to "b", it needs the saved range for "a" to check that the sink still has items 1 to 10.
    Any ranges that were saved when the forwarder left "a" are added in the same way.

    `own` has the UUID, name and last stored position of the destination at `address`. The receipts
    of the added ranges are invalidated.

    Two addresses may lead to the same sink. Entries of `departures` with the same name but another
    address are therefore used too, unless they are older than the entry for `address`.
    """

    def saved_for(name: str) -> Iterator[Base]:
        for key in reversed(departures):
            if key[1] == name:
                yield from departures[key]
                if key[0] == address:
                    return

    def add(base: Base) -> None:
        key = base.position, base.uuid, base.name or own.name
        if key not in seen and key[1:] != (own.uuid, own.name):
            seen.add(key)
            for each in saved_for(base.name) if base.name != own.name else ():
                add(each._replace(position=min(each.position, base.position)))
            # If two ranges end at the same position, keep the one that was added first. The ranges
            # that were saved for this range's name were added above, so they take precedence.
            recalled = base._replace(receipt=invalidated(base.receipt))
            result.setdefault(base.position, current.get(key, recalled))

    current = {(base.position, base.uuid, base.name or own.name): base for base in bases}
    seen: set[tuple[Position, str, str]] = set()
    result: dict[Position, Base] = {}
    for base in *(each for each in saved_for(own.name) if each.position < own.position), *bases:
        add(base)
    return tuple(sorted(result.values()))


def checked(bases: Bases) -> Bases:
    """Return the ranges in `bases` that the current sink is expected to have.

    An entry without a UUID means that the operator chose not to resend the records up to that
    point. Only the ranges after the last such entry are returned.
    """
    return tuple(takewhile(lambda base: base.uuid, reversed(bases)))[::-1]


def relative_to(bases: Iterable[Base], name: str) -> Bases:
    """Return `bases`, with the `name` field set to "" wherever it is not a former name.

    The argument `name` is the queue's current name in the sink. The field is cleared in the ranges
    that were sent under that name, and in those that the operator chose not to resend.
    """
    return tuple(
        base if base.uuid and base.name != name else base._replace(name="") for base in bases
    )


def skip_until(bases: Bases, position: Position, uuid: str) -> Bases:
    """Return `bases` with an entry that marks the records up to `position` as skipped.

    The entry shows that the operator passed `--acked skip` for those records. It replaces the
    ranges up to `position` that were sent under `uuid`, this queue's UUID. If this queue was
    restored from a backup, the ranges that the original queue sent are kept, because the forwarder
    needs them if it returns to the previous sink.
    """
    earlier = (base for base in bases if base.position <= position and base.uuid != uuid)
    return (*earlier, Base(position), *(base for base in bases if base.position > position))


def check_bases(
    bases: Bases, examine: Callable[[Base], tuple[Position, int]]
) -> tuple[Bases, list[tuple[Position, Position]]]:
    """Check whether the sink still has the records that were sent under earlier UUIDs or names.

    `examine(base)` returns the last position that the sink stores under the UUID and name of
    `base`, and the sink's current receipt. Ranges that the operator chose not to resend are not
    checked.

    Returns:
        The bases with their current receipts and without the records that the sink has lost, and
        the ascending ranges (after, until] of those records.
    """
    first = len(bases) - len(checked(bases))
    kept, gaps, start = bases[:first], [], end_of(bases[:first])
    for base in bases[first:]:
        stored, receipt = examine(base)
        if (stored := max(start, stored)) >= base.position:
            kept += (base._replace(receipt=receipt),)
        else:
            gaps.append((stored, base.position))
            if stored > start:
                kept += (base._replace(position=stored, receipt=invalidated(receipt)),)
        start = base.position
    return kept, gaps


def watches_for(ledger: Ledger, bases: Bases, after: Position, sink: str) -> list[Watch]:
    """Return a `Watch` for each range in `bases` that the sink is expected to have.

    A `Watch` makes the forwarder keep checking those records. The records up to the position
    `after` are left out. `sink` is the hash of the sink's address.
    """
    watches = []
    for previous, base in pairwise((Base(), *bases)):
        start = max(after, previous.position)
        records = count_possible(ledger.between(start, base.position))
        if records and base in checked(bases):
            place = sink, base.uuid, base.name
            watches.append(Watch(start, base.position, records, *place, base.receipt))
    return watches


def spans_of(offsets: Sequence[Offset]) -> list[Span]:
    """Group ascending (epoch, sequence number) pairs into ranges of consecutive sent items."""
    return _joined(Span(each, each, 1) for each in map(position_of, offsets))


class Ledger:
    """The list of items that were sent to a sink, and how far the sink has stored them.

    Attributes:
        spans: The disjoint spans in ascending order.
        confirmed: The highest position that the sink has confirmed and that is not counted as lost.
        sink: The sink offset. It is below `confirmed` while the sink is missing records.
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
        """Return the sent ranges with positions in (start, end] and seqs in (after, until]."""
        # Sequence numbers ascend only among the records that were sent under one name.
        window = self._overlap(start, end)
        low, high = self._locate(after, window), self._locate(until, window)
        return self.between(max(start, low), min(end, high))

    def _locate(self, seq: int, window: slice) -> Position:
        """Convert a sequence number to a position, using the epochs of the spans in `window`.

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
        """Return an upper bound on the confirmed records that a sink with this offset lacks."""
        return count_possible(self.between(sink, self.confirmed)) if sink < self.confirmed else 0

    def passed_over(self, spans: Sequence[Span]) -> list[tuple[Position, Position]]:
        """Return the ranges (after, until] of the items that are left out if `spans` is sent next.

        For example, if the sink ends at item 4 and `spans` has items 7 to 9, the result is the
        range of items 5 and 6.
        """
        ends = zip([self.sink, *map(_LAST, spans)], spans, strict=False)
        return [(end, span.first - 1) for end, span in ends if end < span.first - 1]

    def fills_gap(self, spans: Sequence[Span]) -> bool:
        """Return whether sending `spans` would insert an item among the unconfirmed records.

        For example, the sink rejected item 5 of a batch with items 5 to 7, so the ledger lists only
        items 6 and 7. The run ended before item 5 was dead-lettered, and the next run sends the
        same batch.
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

    # ---- Transitions. Those that return a Change take effect when it is passed to apply().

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
        """Return the change that counts the records in ascending ranges (after, until] as lost."""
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
