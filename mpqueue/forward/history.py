"""Read what the queue's files still show about items that were forwarded.

A position is an item's epoch and sequence number, packed into one integer. The ledger is the
forwarder's record of the positions that it has sent. See `mpqueue._model.ledger`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from mpqueue import reader
from mpqueue._core.queue import Queue
from mpqueue._model import layout
from mpqueue._model.forward_file import State
from mpqueue._model.ledger import Change, Kind, Ledger, Position, Span, offset_of, position_of
from mpqueue.codecs.registry import decode_body
from mpqueue.exceptions import CodecError
from mpqueue.forward.record import Record
from mpqueue.pipeline import _sink_headers
from mpqueue.reader.segment import list_segments, read_rolls


def oldest_queued(queue: Queue[Any]) -> Position:
    """Return the lowest position that an unresolved or future item can have."""
    stats = queue.stats()
    with reader.inspect(queue.path) as view:
        for found in view.items():
            return position_of((found.epoch, found.seq))
    return position_of((stats.epoch, stats.next_seq))


def queued_until(queue: Queue[Any], until: Position, since: float = 0) -> Iterator[Position]:
    """Yield the positions of the unresolved items, up to the position `until`.

    If the Unix time `since` is given, yield only the items that were put after it.
    """
    with reader.inspect(queue.path) as view:
        for found in view.items():
            if (position := position_of((found.epoch, found.seq))) > until:
                return
            if not since or found.enqueued_at > since:
                yield position


def next_to_send(queue: Queue[Any], rejected: int, until: Position = 0) -> Position:
    """Return the position of the first queued item that will be sent under its current number.

    This excludes delayed items, which normally get new numbers before they are sent. It also
    excludes items that the sink has rejected, whose sequence numbers are at most `rejected`.
    If no other item is queued, return the position that the next put will get. If `until` is
    given, later items are ignored.
    """
    stats = queue.stats()
    with reader.inspect(queue.path) as view:
        for found in view.items():
            if 0 < until < position_of((found.epoch, found.seq)):
                break
            if found.seq > rejected and layout.EXT_NOT_BEFORE not in found.extension:
                return position_of((found.epoch, found.seq))
    return position_of((stats.epoch, stats.next_seq))


def newest_resolved(queue: Queue[Any]) -> Position:
    """Return an upper bound on the positions of the resolved items, or 0 if there are none."""
    if len(queue) == queue.stats().next_seq - 1:
        return 0  # Avoid reading the backlog of a queue that has never been consumed.
    newest, generations = 0, list_segments(Path(queue.path))
    for roll in read_rolls(Path(queue.path)):
        reclaimed = layout.position_parts(roll.previous_end)[0] not in generations
        if reclaimed and roll.previous_seq > 1:
            newest = max(newest, position_of((roll.epoch, roll.previous_seq - 1)))
    with reader.inspect(queue.path) as view:
        for found in view.items(unacked_only=False):
            if found.state == "resolved":
                newest = max(newest, position_of((found.epoch, found.seq)))
    return newest


def possibly_sent(queue: Queue[Any], after: Position, until: Position) -> list[Span]:
    """Return ranges that describe every item at a position in (after, until] as possibly sent.

    Recovery skips many sequence numbers when it begins an epoch, and no item has those numbers. The
    spans leave out a skipped range if the header of a segment that still exists records it.
    """
    spans: list[Span] = []
    everything = Span(after + 1, until, offset_of(until)[1], Kind.SUMMARY)
    for roll in read_rolls(Path(queue.path)):
        if 0 < roll.previous_seq < roll.base_seq and offset_of(after)[1] < roll.base_seq:
            if offset_of(until)[1] < roll.previous_seq:
                break
            if offset_of(after)[1] < roll.previous_seq - 1:
                spans += everything.clip(after, position_of((roll.epoch, roll.previous_seq - 1)))
            after = position_of((roll.epoch, roll.base_seq - 1))
    return spans + everything.clip(after, until)


def presumed_items(queue: Queue[Any], spans: Sequence[Span]) -> Iterator[Position]:
    """Yield the positions of the real items in the spans whose kind is `Kind.PRESUMED`.

    Those spans were probably sent, but can include sequence numbers that were not: gaps and delayed
    items. A position is therefore yielded only if the queue's files still have its item, and the
    item was put without a delay.
    """
    presumed = Ledger()
    presumed.spans = [span for span in spans if span.kind == Kind.PRESUMED]
    if not presumed.spans:
        return
    with reader.inspect(queue.path) as view:
        for found in view.items(offset_of(presumed.spans[0].first)[1], unacked_only=False):
            if (position := position_of((found.epoch, found.seq))) > presumed.end:
                return
            if presumed.was_sent(position) and layout.EXT_NOT_BEFORE not in found.extension:
                yield position


def is_delayed(queue: Queue[Any], position: Position) -> bool:
    """Return whether the item at `position` is still queued and was put with a delay."""
    with reader.inspect(queue.path) as view:
        for found in view.items(offset_of(position)[1]):
            same = (found.epoch, found.seq) == offset_of(position)
            return same and layout.EXT_NOT_BEFORE in found.extension
    return False


def _resolved_in_place(queue: Queue[Any], first_seq: int, until: Position) -> set[int]:
    """Return the sequence numbers of the resolved delayed items that have no later copy.

    A delayed item is normally copied to the end of the queue, and only the copy is sent. If there
    is no space for a copy, the original is sent instead, and a full disk may keep the ledger from
    recording that. An item without a later copy must therefore count as possibly sent.
    """
    seqs: dict[str, int] = {}
    with reader.inspect(queue.path) as view:
        for found in view.items(first_seq, unacked_only=False):
            seqs.pop(found.id, None)
            if position_of((found.epoch, found.seq)) > until:
                if not seqs:
                    break
            elif found.state == "resolved" and layout.EXT_NOT_BEFORE in found.extension:
                seqs[found.id] = found.seq
    return set(seqs.values())


def missing_records(
    queue: Queue[Any],
    ledger: Ledger,
    latest: float,
    on_undecodable: Callable[[CodecError], object] = lambda error: None,
) -> Iterator[Record]:
    """Yield the records that the sink has lost and that the queue's files still contain.

    Items that were put after the Unix time `latest` are omitted, because they cannot have been
    sent, whatever their position. If `latest` is 0, there is no such limit. Items that cannot
    be decoded are omitted too, and reported to `on_undecodable`.
    """
    missing = ledger.between(ledger.sink, ledger.confirmed)
    if not missing:
        return
    first_seq = min(offset_of(span.first)[1] for span in missing)
    in_place: set[int] | None = None
    with reader.inspect(queue.path) as view:
        for found in view.items(first_seq, unacked_only=False):
            offset = (found.epoch, found.seq)
            position = position_of(offset)
            if position > missing[-1].last:
                return
            kind = ledger.kind_at(position)
            if position < missing[0].first or kind is None or found.enqueued_at > latest > 0:
                continue
            if kind == Kind.SUMMARY and layout.EXT_NOT_BEFORE in found.extension:
                if in_place is None:
                    in_place = _resolved_in_place(queue, found.seq, missing[-1].last)
                if found.seq not in in_place:
                    continue
            try:
                body = decode_body(queue, found.body, found.id, found.seq)
            except CodecError as error:
                on_undecodable(error)
                continue
            moved = found.id != f"{queue.uuid}:{found.epoch}:{found.seq}"
            headers = _sink_headers(found.id, found.body, found.headers, moved)
            yield Record(offset, body, headers, found.enqueued_at)


def reconstruct(queue: Queue[Any], ledger: Ledger, state: State) -> tuple[Change, Position]:
    """Reconstruct the end of a ledger that was cut short by a power cut or a full disk.

    `state.offered` is the offset of the last item that may have been sent. The items up to that
    offset are presumed sent. They were sent and acked in order, so the acks show which of them the
    sink had confirmed. Two kinds of items are left out:

    - A delayed item that is still queued, or that was copied to the end of the queue.
    - An item that the surviving part of the ledger skips, such as 6 if the ledger has 5 and 7.
      `Reconciler.offer` would have synced the ledger before it sent item 6.

    Returns:
        The change that adds the unrecorded positions, and the last confirmed position.
    """
    if not (ledger.end or any(state.offered) or state.seq or state.since):
        return Change(0, 0), 0  # Nothing was sent, so avoid reading the queue's files.
    recorded = ledger.spans[-1].last if ledger.spans else 0
    unconfirmed = ledger.between(ledger.confirmed, recorded)
    spans = [span._replace(kind=Kind.PRESUMED) for span in unconfirmed]
    if state.seq > max(state.since, offset_of(recorded)[1]):
        spans += possibly_sent(queue, max(recorded, state.since), ledger.confirmed)

    epoch, last_seq = state.offered
    limit = position_of(state.offered)
    start = max(ledger.end, position_of((epoch, max(state.seq, state.since))))
    # `unresolved` will be the position of the first unresolved item that is neither delayed nor
    # rejected. The first loop limits it to the position after the epoch's last item. Higher
    # sequence numbers in that epoch were never assigned, or their items were lost in the power cut.
    unresolved = position_of((epoch, queue.stats().next_seq))
    presumed = Span(start + 1, limit, last_seq, Kind.PRESUMED)
    for roll in read_rolls(Path(queue.path)):
        if roll.epoch > epoch:
            unresolved = min(unresolved, position_of((epoch, roll.previous_seq)))
        elif 0 < roll.previous_seq < roll.base_seq:  # Recovery skipped these sequence numbers.
            spans += presumed.clip(start, position_of((epoch, roll.previous_seq - 1)))
            start = max(start, position_of((epoch, roll.base_seq - 1)))
    in_place = _resolved_in_place(queue, state.seq + 1, limit)
    with reader.inspect(queue.path) as view:
        for found in view.items(state.seq + 1, unacked_only=False):
            position = position_of((found.epoch, found.seq))
            if position > max(limit, ledger.end):
                break
            if layout.EXT_NOT_BEFORE in found.extension and found.seq not in in_place:
                spans += presumed.clip(start, position - 1)
                start = max(start, position)
            elif found.state != "resolved" and found.seq > state.rejected:
                unresolved = min(unresolved, position)
    spans += presumed.clip(start, limit)

    acked = [part.last for span in spans for part in span.clip(0, unresolved - 1)]
    change = Change(min(recorded, ledger.confirmed), max(limit, ledger.end), spans)
    return change, max([ledger.confirmed, *acked])
