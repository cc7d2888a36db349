"""Read information about queued and previously forwarded items from the queue's files.

A position is an item's epoch and sequence number, packed into one integer. The ledger is the
forwarder's record of the positions that it has sent. See `_model.forwarding.ledger`.
"""

import heapq
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, groupby
from operator import attrgetter
from pathlib import Path
from typing import Any

from mpqueue import reader
from mpqueue._core.ledger_recovery import resolved_in_place
from mpqueue._core.queue import Queue
from mpqueue._model import layout, once
from mpqueue._model.forwarding.ledger import Kind, Ledger, Position, Span, offset_of, position_of
from mpqueue._model.offset import Offset
from mpqueue.codecs.registry import decode_body
from mpqueue.exceptions import CodecError
from mpqueue.forward.record import Record, Stored
from mpqueue.forward.sink import BaseSink
from mpqueue.reader.acks import Acks
from mpqueue.reader.control import read_control
from mpqueue.reader.files import read_meta
from mpqueue.reader.inspect import UnfinishedPuts
from mpqueue.reader.segment import list_segments, read_rolls


def oldest_queued(queue: Queue[Any]) -> Position:
    """Return the lowest position that an unresolved or future item can have."""
    return _first_queued(queue, lambda _: True)


def _first_queued(
    queue: Queue[Any], accept: Callable[[reader.QueueRecord], bool], until: Position = 0
) -> Position:
    """Return the position of the first queued item for which `accept` returns true.

    The search stops at the first unfinished put. If `until` is not 0, it also stops after that
    position. If no item is found, return the position of the first unfinished put that the search
    has seen, or else the position that the next put will get.
    """
    stats, puts = queue._counter_stats(), UnfinishedPuts()
    with reader.inspect(queue.path) as view:
        for found in view._items(puts=puts):
            position = position_of((found.epoch, found.seq))
            if puts.first_seq < found.seq or 0 < until < position:
                break
            if accept(found):
                return position
    return position_of((stats.epoch, min(stats.next_seq, puts.first_seq)))


def recovered_end(queue: Queue[Any]) -> int:
    """Return the first sequence number that recovery skipped, or 0 if that number is unknown.

    Recovery skips many sequence numbers when it starts a new epoch. All items of earlier epochs
    have lower sequence numbers than the first skipped number. This function reads the number from
    the control file, because the segments do not record it until the next put.
    """
    control = read_control(path := Path(queue.path), read_meta(path)[0])
    return control.values["epoch_previous_seq"] if control and control.current else 0


def untouched_from(queue: Queue[Any]) -> int:
    """Return a sequence number such that no item from that number onward is resolved or held.

    A held item is an unresolved item whose sequence number is below the start of the ack window.
    The result is therefore at least the window start, and is greater than every sequence number
    that the ack window records as resolved. If the control file is not current, the result is the
    sequence number that the next put will get.
    """
    control = read_control(path := Path(queue.path), read_meta(path)[0])
    if not (control and control.current):
        return queue._counter_stats().next_seq
    acks = Acks(control, None)
    bits = int.from_bytes(acks.bitmap(), "little").bit_length()
    return max(acks.window_start, (acks.window_start & ~31) + bits)


def queued_until(queue: Queue[Any], until: Position, since: float = 0) -> Iterator[Position]:
    """Yield the positions of the unresolved items, up to the position `until`.

    If the Unix time `since` is given, yield only the items that were put after it.
    """
    with reader.inspect(queue.path) as view:
        for found in view._items():
            if (position := position_of((found.epoch, found.seq))) > until:
                return
            if not since or found.enqueued_at > since:
                yield position


def next_to_send(queue: Queue[Any], rejected: int, until: Position = 0) -> Position:
    """Return the position of the first queued item that the forwarder will send in place.

    An item is sent in place if it keeps its position instead of first being moved to the tail.

    The following items are ignored:

    - Items that were put with a delay, which are normally moved to the tail before they are sent.
    - Items whose sequence numbers are at most `rejected`, because the sink has rejected them.
    - Items after the position `until`, unless that is 0.

    If no item remains, return the position of the first unfinished put or of the next put.
    """

    def keeps_its_number(found: reader.QueueRecord) -> bool:
        return found.seq > rejected and layout.EXT_NOT_BEFORE not in found.extension

    return _first_queued(queue, keeps_its_number, until)


def newest_resolved(queue: Queue[Any]) -> Position:
    """Return an upper bound on the positions of the resolved items, or 0 if there are none."""
    if len(queue) == queue._counter_stats().next_seq - 1:
        return 0  # Avoid reading the backlog of a queue that has never been consumed.
    control = read_control(path := Path(queue.path), read_meta(path)[0])
    newest, generations = 0, list_segments(path)
    # The end of a deleted segment is normally read from the next segment's header. If recovery has
    # deleted the last segment, there is no such header until the next put, so use the control file.
    tail_deleted = control and layout.position_parts(control.tail["position"])[1] == 0
    if tail_deleted and (end := recovered_end(queue)) > 1:
        newest = position_of((queue._counter_stats().epoch, end - 1))
    for roll in read_rolls(path):
        reclaimed = layout.position_parts(roll.previous_end)[0] not in generations
        if reclaimed and roll.previous_seq > 1:
            newest = max(newest, position_of((roll.epoch, roll.previous_seq - 1)))
    with reader.inspect(queue.path) as view:
        for found in view._items(unacked_only=False):
            if found.state == "resolved":
                newest = max(newest, position_of((found.epoch, found.seq)))
    return newest


def presumed_items(queue: Queue[Any], spans: Sequence[Span]) -> Iterator[Position]:
    """Yield the positions of the items that were probably sent, according to `spans`.

    `spans` are ledger entries, and only those of the kind `Kind.PRESUMED` are used. Such an entry
    can include gaps and delayed items, which were not sent. A position is therefore yielded only if
    the queue's files still have its item, and the item was put without a delay.
    """
    presumed = Ledger()
    presumed.spans = [span for span in spans if span.kind == Kind.PRESUMED]
    if not presumed.spans:
        return
    with reader.inspect(queue.path) as view:
        for found in view._items(offset_of(presumed.spans[0].first)[1], unacked_only=False):
            if (position := position_of((found.epoch, found.seq))) > presumed.end:
                return
            if presumed.was_sent(position) and layout.EXT_NOT_BEFORE not in found.extension:
                yield position


def is_delayed(queue: Queue[Any], position: Position) -> bool:
    """Return whether the item at `position` is still queued and was put with a delay."""
    with reader.inspect(queue.path) as view:
        for found in view._items(offset_of(position)[1]):
            same = (found.epoch, found.seq) == offset_of(position)
            return same and layout.EXT_NOT_BEFORE in found.extension
    return False


def verified_until(queue: Queue[Any], ledger: Ledger, stored: Iterable[Offset]) -> Position:
    """Return the position up to which `--acked resend` need not resend records, or 0.

    `stored` yields the offsets of the sink's records in ascending order. This function examines the
    ledger's confirmed records in order, and stops at the first one that the sink lacks. It returns
    the position of the last examined record that the sink has but the queue no longer stores. If
    there is no such record, it returns 0.

    For example, the sink has items 1 to 8 of 10, and the queue still stores items 6 to 10. The
    result is item 5. Items 6 to 8 are resent although the sink has them, because a resend also
    verifies their bodies.
    """
    spans, found = ledger.between(0, ledger.confirmed), map(position_of, stored)
    verified = next_kept = 0
    with reader.inspect(queue.path) as view:
        kept = (position_of((each.epoch, each.seq)) for each in view._items(unacked_only=False))
        for position in (each for span in spans for each in range(span.first, span.last + 1)):
            if next(filter(position.__le__, found), None) != position:
                break
            if next_kept < position:
                next_kept = next(filter(position.__le__, kept), ledger.confirmed + 1)
            verified = verified if next_kept == position else position
    return verified


def missing_records(
    queue: Queue[Any],
    ledger: Ledger,
    latest: float,
    on_undecodable: Callable[[CodecError], object] = lambda error: None,
) -> Iterator[Record]:
    """Yield the records that the sink has lost and that the queue's files still contain.

    `latest` is a Unix time by which every sent item had been put, or 0 if it is unknown. A newer
    item is omitted even if the ledger lists its position, because a queue that was rolled back
    reuses positions. Items that cannot be decoded are omitted too, and reported to
    `on_undecodable`.
    """
    missing = ledger.between(ledger.sink, ledger.confirmed)
    if not missing:
        return
    first_seq = min(offset_of(span.first)[1] for span in missing)
    in_place: set[int] | None = None
    # A sink needs ascending positions. Skip any item that breaks this order, as can happen if a
    # segment's epoch is corrupt.
    previous = ledger.sink
    with reader.inspect(queue.path) as view:
        for found in view._items(first_seq, unacked_only=False):
            offset = (found.epoch, found.seq)
            position = position_of(offset)
            if position > missing[-1].last:
                return
            kind = ledger.kind_at(position)
            if position <= previous or kind is None or found.enqueued_at > latest > 0:
                continue
            # The ledger does not show whether this delayed item was sent. If the item was copied to
            # the end of the queue, only the copy was sent, so skip the original.
            if kind == Kind.SUMMARY and layout.EXT_NOT_BEFORE in found.extension:
                if in_place is None:
                    in_place = resolved_in_place(queue, found.seq, missing[-1].last)
                if found.seq not in in_place:
                    continue
            try:
                body = decode_body(queue, found.body, found.id, found.seq)
            except CodecError as error:
                on_undecodable(error)
                continue
            moved = found.id != f"{queue.uuid}:{found.epoch}:{found.seq}"
            headers = once.for_sink(found.id, found.body, body, found.headers, moved)
            previous = position
            yield Record(offset, body, headers, found.enqueued_at)


def with_placeholders(
    records: Iterable[Record], ledger: Ledger, sink: BaseSink
) -> Iterator[Record]:
    """Yield `records`, and a placeholder for each other missing record that `sink` still has.

    `records` is the result of `missing_records()`.

    A resend counts the records that it leaves out as lost, and removes them from the ledger. A
    placeholder keeps its record in the ledger, so the record is counted if the sink loses it later.
    """
    after, end, records = ledger.sink, ledger.confirmed, iter(records)
    # Searching all rotated files is slow, so do it only once the queue lacks a record.
    for record in records if sink._is_file else ():
        if ledger.between(after, (position := position_of(record.offset)) - 1):
            records = chain([record], records)
            break
        after = position
        yield record
    until = offset_of(end)
    is_missing = ledger.between(after, end) if sink._is_file else after < end
    found = sink._offsets_after_gap(offset_of(after + 1)) if is_missing else ()
    sent = (each for each in found if each <= until and ledger.was_sent(position_of(each)))
    placeholders = (Stored(offset, b"", {}, 0) for offset in sent)
    # The merge is stable, so a record takes precedence over a placeholder with the same offset.
    key = attrgetter("offset")
    for _, group in groupby(heapq.merge(records, placeholders, key=key), key):
        yield next(group)


def without_stored(records: Iterable[Record], ledger: Ledger, sink: BaseSink) -> Iterator[Record]:
    """Yield the records that a resend would write, given the result of `with_placeholders()`.

    A file sink writes every record except the placeholders. Other sinks also leave out the records
    that they still have.
    """
    stored = (
        each.offset for each in (() if sink._is_file else with_placeholders((), ledger, sink))
    )
    next_stored = next(stored, None)
    for record in records:
        while next_stored is not None and next_stored < record.offset:
            next_stored = next(stored, None)
        if not isinstance(record, Stored) and record.offset != next_stored:
            yield record
