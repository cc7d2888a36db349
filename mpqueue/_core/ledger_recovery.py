"""Reconstruct missing entries in the ledger, the list of the items that were forwarded.

A power cut or a full disk can lose the newest entries. This module infers them from the queue's
items and acks. See `_model.forwarding.ledger` for the terms.
"""

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from copy import copy
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mpqueue import reader
from mpqueue._core.forward_state import StateFile
from mpqueue._model import layout
from mpqueue._model.forwarding import forward_file
from mpqueue._model.forwarding.forward_file import State
from mpqueue._model.forwarding.ledger import (
    Change,
    Kind,
    Ledger,
    Position,
    Span,
    offset_of,
    position_of,
)
from mpqueue.exceptions import MpqueueError
from mpqueue.reader.inspect import UnfinishedPuts
from mpqueue.reader.segment import read_rolls

if TYPE_CHECKING:
    from mpqueue._core.queue import Queue


def complete(queue: Queue[Any], file: StateFile) -> None:
    """Add any missing entries to the ledger in `file`, which was just opened.

    The confirmed position and the count of sent items in `file.state` are updated to match. The
    next `file.save()` writes these changes to disk.
    """
    if file.incomplete:
        ledger, known, header = file.ledger, copy(file.ledger), file.synced or file.state
        known.confirmed = position_of(header.offset) if file.synced else known.confirmed
        change, confirmed = reconstruct(queue, known, header)
        confirmed = ledger.confirmed if file.purged else max(confirmed, ledger.confirmed)
        file.apply(change)
        # Advance the position up to which the sink is known to have stored the records. Leave
        # `state.receipt`, the value with which the sink detects lost records, unchanged, because
        # its value for the new position is unknown.
        sent = file.state.sent + ledger.advance(confirmed)
        epoch, seq = offset_of(ledger.confirmed)
        file.state = file.state._replace(epoch=epoch, seq=seq, sent=sent)
    # Reset the obsolete field `since`, which only earlier versions of mpqueue set. A nonzero value
    # takes up space in the state file's header, which must fit in one disk sector.
    file.state = file.state._replace(since=0)


@contextmanager
def purging(queue: Queue[Any]) -> Iterator[None]:
    """Keep the items that are purged inside this `with` block from counting as forwarded.

    If a forwarder has crashed, `reconstruct()` assumes that every item that has left the queue
    reached the sink. That is false for purged items. This function therefore reconstructs the
    ledger before the purge, and syncs it in case the process is killed while purging.

    Errors are ignored. At worst, a purged item then counts as sent, which cannot hide the loss of
    another item. The caller must hold the consumer role.
    """
    # Keep the state files open until the purge has freed disk space. Closing a state file then
    # retries any save that failed because the disk was full.
    with ExitStack() as stack:
        for name in forward_file.NAMES:
            with suppress(OSError, MpqueueError):
                state = forward_file.read(queue.path, queue._files_uuid, name)
                if state and state.sink and state.running:
                    file = stack.enter_context(closing(StateFile(queue, name)))
                    complete(queue, file)
                    file.purged = True
                    file.save(file.state._replace(running=0))
                    file.sync()
        yield


def possibly_sent(queue: Queue[Any], after: Position, until: Position) -> list[Span]:
    """Return ledger ranges that record the items in (after, until] as possibly sent.

    The ranges exclude sequence numbers that recovery skipped after a reboot, because no item has
    those numbers. Skipped numbers are known only from a segment's header, so they cannot be
    excluded once that segment has been reclaimed.
    """
    spans: list[Span] = []
    everything = Span(after + 1, until, offset_of(until)[1], Kind.SUMMARY)
    for roll in read_rolls(Path(queue.path)):
        if 0 < roll.previous_seq < roll.base_seq and offset_of(after)[1] < roll.base_seq:
            # Stop at a range of skipped numbers that lies beyond `until`. Also stop if the numbers
            # were skipped in a later epoch than that of `until`. In that case, the queue's disk may
            # have been rolled back, and items with those numbers may have been sent before the
            # rollback.
            if offset_of(until)[1] < roll.previous_seq or offset_of(until)[0] < roll.epoch:
                break
            if offset_of(after)[1] < roll.previous_seq - 1:
                spans += everything.clip(after, position_of((roll.epoch, roll.previous_seq - 1)))
            after = position_of((roll.epoch, roll.base_seq - 1))
    return spans + everything.clip(after, until)


def resolved_in_place(queue: Queue[Any], first_seq: int, until: Position) -> set[int]:
    """Return the seqs of the delayed items that left the queue without being copied to its end.

    The forwarder normally copies a delayed item to the end of the queue, and sends only the copy.
    If there is no space for a copy, the original is sent instead, and a full disk may keep the
    ledger from recording that. A delayed item that has left the queue and has no copy must
    therefore count as possibly sent.

    The result covers the items from the sequence number `first_seq` to the position `until`.
    """
    seqs: dict[str, int] = {}
    with reader.inspect(queue.path) as view:
        for found in view._items(first_seq, unacked_only=False):
            seqs.pop(found.id, None)
            if position_of((found.epoch, found.seq)) > until:
                if not seqs:
                    break
            elif found.state == "resolved" and layout.EXT_NOT_BEFORE in found.extension:
                seqs[found.id] = found.seq
    return set(seqs.values())


def _confirmed_spans(
    queue: Queue[Any], after: Position, until: Position, state: State
) -> list[Span]:
    """Return the ledger entries for (after, until], given that the sink has confirmed `until`.

    Every position in the range is first marked as possibly sent. The items that the queue still
    stores then give a more exact answer in two cases:

    - An unacked item is changed to presumed sent (`Kind.PRESUMED`). This is not done for a delayed
      item or an item that the sink may have rejected. Nor is it done for an item from before the
      queue's current epoch, because a power cut may have undone that item's ack.
    - A delayed item is left out as never sent if it was copied to the end of the queue, or if it is
      still queued although a later item is acked.
    """
    ledger, first_seq, epoch = Ledger(), offset_of(after)[1] + 1, queue._counter_stats().epoch
    ledger.spans = possibly_sent(queue, after, until)
    in_place, delayed, acked = resolved_in_place(queue, first_seq, until), [], 0
    with reader.inspect(queue.path) as view:
        for found in view._items(first_seq, unacked_only=False):
            if (position := position_of((found.epoch, found.seq))) > until:
                break
            if found.state == "resolved":
                acked = position
            if layout.EXT_NOT_BEFORE in found.extension:
                if found.seq not in in_place:
                    delayed.append(position)
            elif found.state != "resolved" and found.epoch == epoch and found.seq > state.rejected:
                sent = Span(position, position, 1, Kind.PRESUMED)
                ledger.apply(Change(position - 1, position, [sent]))
    for position in delayed:
        if position <= acked and position < until:
            ledger.apply(Change(position - 1, position))
    return ledger.spans


def reconstruct(queue: Queue[Any], ledger: Ledger, state: State) -> tuple[Change, Position]:
    """Reconstruct the end of a ledger that was cut short by a power cut or a full disk.

    `state.offered` is the offset of the last item that may have been sent. The items up to that
    offset are presumed sent. They were sent and acked in order, so the acks show which of them the
    sink had confirmed. Two kinds of items are left out:

    - A delayed item that is still queued, or that was copied to the end of the queue.
    - An item that the surviving part of the ledger skips, such as 6 if the ledger has 5 and 7.
      Item 6 cannot have been sent later, because `Reconciler.offer` syncs the ledger before it
      sends an item out of order.

    Returns:
        The `Change` that adds the missing entries to the ledger, and the position of the last
            record that the sink had confirmed.
    """
    if not (ledger.end or any(state.offered) or state.seq or state.since):
        return Change(0, 0), 0  # Nothing was sent, so avoid reading the queue's files.
    recorded = ledger.spans[-1].last if ledger.spans else 0
    unconfirmed = ledger.between(ledger.confirmed, recorded)
    spans = [span._replace(kind=Kind.PRESUMED) for span in unconfirmed]
    if state.seq > max(state.since, offset_of(recorded)[1]):
        spans += _confirmed_spans(queue, max(recorded, state.since), ledger.confirmed, state)

    epoch, last_seq = state.offered
    limit = position_of(state.offered)
    start = max(ledger.end, position_of((epoch, max(state.seq, state.since))))
    # Find `unresolved`, the position of the first unacked item that is neither delayed nor
    # rejected. The sent items before that position were acked, so the sink had confirmed them.
    # `unresolved` must not go beyond the last item that survives from `epoch`, which the first loop
    # below ensures. The sequence numbers after that item are absent from the queue because they
    # were never assigned or were lost in the power cut, and not because of an ack.
    unresolved = position_of((epoch, queue._counter_stats().next_seq))
    presumed = Span(start + 1, limit, last_seq, Kind.PRESUMED)
    for roll in read_rolls(Path(queue.path)):
        if roll.epoch > epoch:
            unresolved = min(unresolved, position_of((epoch, roll.previous_seq)))
        # Recovery skipped the sequence numbers from `previous_seq` up to `base_seq`, so no item has
        # them.
        elif 0 < roll.previous_seq < roll.base_seq:
            spans += presumed.clip(start, position_of((epoch, roll.previous_seq - 1)))
            start = max(start, position_of((epoch, roll.base_seq - 1)))
    in_place, puts = resolved_in_place(queue, state.seq + 1, limit), UnfinishedPuts()
    with reader.inspect(queue.path) as view:
        for found in view._items(state.seq + 1, unacked_only=False, puts=puts):
            position = position_of((found.epoch, found.seq))
            if position > max(limit, ledger.end):
                break
            if layout.EXT_NOT_BEFORE in found.extension and found.seq not in in_place:
                spans += presumed.clip(start, position - 1)
                start = max(start, position)
            elif found.state != "resolved" and found.seq > state.rejected:
                unresolved = min(unresolved, position)
    unresolved = min(unresolved, position_of((epoch, puts.first_seq)))
    spans += presumed.clip(start, limit)

    acked = [part.last for span in spans for part in span.clip(0, unresolved - 1)]
    change = Change(min(recorded, ledger.confirmed), max(limit, ledger.end), spans)
    return change, max([ledger.confirmed, *acked])
