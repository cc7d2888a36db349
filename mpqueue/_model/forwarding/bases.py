"""Track the records that were sent under a former UUID or name, or to another sink.

The ledger lists every record that was sent. A `Base` says where an early range of those records is
stored, so that the forwarder can keep checking that range.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise, takewhile
from typing import NamedTuple

from mpqueue._model.forwarding.ledger import (
    NO_EVIDENCE,
    Kind,
    Ledger,
    Position,
    Span,
    count_possible,
    invalidated,
)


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
    """The value with which the sink can detect that it has lost records of this range.

    The sink produced it after storing the range's last record, and possibly later ones.
    """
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
    """A range of records that the forwarder keeps checking under the queue's old UUID or name.

    For example, the operator changes the name from "a" to "b" and passes `--acked resend`. The
    records that the queue no longer stores cannot be resent, so they are counted as lost and
    removed from the ledger. However, the sink still has them under "a", and the operator may rely
    on those copies. The forwarder therefore reports a loss if the copies disappear.

    A `Watch` also covers records that the ledger has never listed, because they were sent after the
    snapshot or backup from which the queue was restored.
    """

    after: Position
    until: Position
    records: int  # An upper bound on the records in (after, until].
    sink: str  # The hash of the address of the sink that was in use when this `Watch` was created.
    uuid: str
    name: str
    receipt: int = 0  # The sink's data for detecting a loss, as of the last check of this range.
    # If nonzero, this queue and the one with `uuid` give the later positions to different items.
    shared_until: Position = 0

    def is_skipped(self, bases: Bases) -> bool:
        """Return whether --acked skip has declared that a new sink does not need this range."""
        # A range of the original queue can end at a position that this queue has not reached.
        end = self.after if self.shared_until else self.until
        return any(not base.uuid and base.position >= end for base in bases)

    def unlisted(self, ledger: Ledger, sink: Position, after: Position, until: Position) -> int:
        """Return an upper bound on this range's records in (after, until] that the ledger lacks.

        Those records were not resent, so they exist only under the old UUID or name.

        `sink` is the sink offset. A `Kind.SUMMARY` span that ends at or before `sink` is treated as
        absent from the ledger, because it does not show which of its items were resent.
        """
        watched = Span(self.after + 1, self.until, self.records).clip(after, until)
        spans = ledger.between(after, max(after, min(until, self.shared_until or until)))
        listed = (span for span in spans if span.kind != Kind.SUMMARY or span.last > sink)
        return max(0, count_possible(watched) - count_possible(listed))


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
    storage. If the receipt is 0, or if the new address lacks the range's last record, the receipt
    is flagged with `invalidated()`.
    """
    valid = base.receipt and stored >= base.position
    return base if valid else base._replace(receipt=invalidated(base.receipt))


def resume(sent: Bases, uuid: str, name: str, stored: Position) -> tuple[Bases, int]:
    """Work out what a sink already has, when the forwarder switches to one that is not empty.

    `sent` lists every range of records that was sent, with the UUID and name that were used. `uuid`
    and `name` are those of the new destination, and `stored` is the position of its last record.

    Return two values:

    - The bases of the new destination. They are `sent`, shortened in two steps. First, the last
      range with `uuid` and `name`, if any, and all later ranges are dropped. Second, if a range has
      another name and ends at or after `stored`, it and all later ranges are dropped too, so that
      their records are resent.
    - The receipt that was saved for `uuid` and `name`, or NO_EVIDENCE if there is none. It is
      flagged with `invalidated()` if later records were sent under another UUID or name.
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
    chose not to resend. If both `bases` and `departures` are empty, there is nothing to remember,
    and the result is empty too.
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

    `own` has the UUID, name and last stored position of the destination at `address`. Each added
    range has its receipt (the sink's data for detecting a loss) flagged with `invalidated()`.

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


def places(bases: Bases) -> set[tuple[str, str]]:
    """Return the queue's former (UUID, name) pairs under which the sink should have records."""
    return {(base.uuid, base.name) for base in checked(bases)}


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
    ranges up to `position` that were sent under `uuid`, this queue's UUID. Ranges with another UUID
    were sent by the queue from whose backup this one was restored. They are kept, because the
    forwarder needs them if it returns to the previous sink.
    """
    earlier = (base for base in bases if base.position <= position and base.uuid != uuid)
    return (*earlier, Base(position), *(base for base in bases if base.position > position))


def check_bases(
    bases: Bases, examine: Callable[[Base], tuple[Position, int]]
) -> tuple[Bases, list[tuple[Position, Position]]]:
    """Check whether the sink still has the records sent under the queue's earlier UUIDs or names.

    `examine(base)` returns the last position that the sink stores under the UUID and name of
    `base`, and the sink's current receipt. Ranges that the operator chose not to resend are not
    checked.

    Returns:
        A pair. The first element is `bases`, with updated receipts and without the records that the
        sink has lost. The second lists the lost records as ascending ranges (after, until].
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


def without_skips(bases: Bases) -> Bases:
    """Return `bases` without the entries that --acked skip has added."""
    return tuple(base for base in bases if base.uuid)
