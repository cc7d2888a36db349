"""Compare a sink's last offset with the offset that it previously confirmed, on every connection.

- If neither offset exists, all queued items are sent.
- If the sink is at or past the confirmed offset, the items it has are acked without being sent.
- If the sink is before the confirmed offset, it has lost records. They are resent if the queue's
  files still contain them, and counted as lost otherwise.
- If this queue cannot have sent the sink's offset, the sink is refused. This happens when a copy of
  the queue uses the same sink, or when the queue was rolled back.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from mpqueue import reader
from mpqueue._core.forward_state import State
from mpqueue._core.queue import Queue
from mpqueue._model import layout
from mpqueue._model.offset import Offset
from mpqueue._sinks.offsets import Offsets
from mpqueue.codecs.registry import decode_body
from mpqueue.forward.record import Record
from mpqueue.forward.sink import SinkRefused
from mpqueue.pipeline import ONCE_ID
from mpqueue.reader.frame import CORRUPT, LOST
from mpqueue.reader.segment import read_rolls


def check_offset(queue: Queue[Any], offsets: Offsets, last: Offset, state: State) -> None:
    """Raise SinkRefused if the sink's last record cannot have come from this queue."""
    stats = queue.stats()
    epoch, seq = last
    if epoch > stats.epoch:
        reason = "from a later epoch (a copy of this queue uses the sink, or this is an old copy)"
    elif epoch == stats.epoch and seq >= stats.next_seq:
        reason = "beyond the newest item of this queue"
    elif epoch == stats.epoch and last > state.offered and seq >= stats.floor:
        raise _never_sent(queue, last)
    else:
        known = [*offsets.epochs(), stats.epoch]
        if epoch in known or epoch < known[0] or epoch == state.epoch:
            return
        reason = "from an epoch that this queue never had (a copy of this queue uses the sink)"
    raise SinkRefused(
        f"{queue.path}: the sink has a record {epoch}:{seq}, which is {reason}; nothing was sent "
        "or acked. Forward under another --name, or to another file if the sink is a file"
    )


def check_skipped(queue: Queue[Any], records: Sequence[Record], state: State) -> None:
    """Raise SinkRefused if a record to be skipped was enqueued after all records sent so far.

    This happens if the queue's data was rolled back but its `forward` state file was not. New items
    then reuse old offsets, so only their enqueue times show that they were never sent.
    """
    epoch = queue.stats().epoch
    for record in records:
        if record.offset[0] == epoch and record.enqueued_at > state.offered_time > 0:
            raise _never_sent(queue, record.offset)


def _never_sent(queue: Queue[Any], offset: Offset) -> SinkRefused:
    return SinkRefused(
        f"{queue.path}: the sink has a record {offset[0]}:{offset[1]}, but this queue never sent "
        "that item. The queue was replaced by an older copy, or its `forward` file was deleted. "
        "The items stay queued. Forward under another --name, or to another file if the sink is "
        "a file"
    )


def oldest_kept(queue: Queue[Any]) -> int:
    """Return the first sequence number after the reclaimed segments."""
    if roll := next(read_rolls(Path(queue.path)), None):
        return min(roll.base_seq, max(1, roll.previous_seq))
    return queue.stats().next_seq


def missing(queue: Queue[Any], after: int, until: int) -> int:
    """Count the seqs in (after, until] that are corrupt or are not in the remaining segments.

    Those segments are not always consecutive. Detached segments and files that are kept for reuse
    can outlast newer ones.
    """

    def overlap(first: int, end: int) -> int:
        return max(0, min(end, until + 1) - max(first, after + 1))

    # A new epoch skips sequence numbers, which must not count as lost.
    found = sum(overlap(roll.previous_seq, roll.base_seq) for roll in read_rolls(Path(queue.path)))
    with reader.inspect(queue.path) as view:
        for frame in view.scan(deep=True, settled=True):
            if frame.seq > until:
                break
            if frame.kind not in (CORRUPT, LOST):
                found += overlap(frame.seq, frame.seq + frame.span)
    return max(0, until - after - found)


def retained(queue: Queue[Any], after: Offset, until: Offset) -> Iterator[Record]:
    """Yield the acked records in (after, until] that the queue's files still contain."""
    with reader.inspect(queue.path) as view:
        copies = {
            found.id: found.seq
            for found in view.items(after[1] + 1, unacked_only=False)
            if not found.id.endswith(f":{found.seq}")
        }
        for found in view.items(after[1] + 1, unacked_only=False):
            offset = (found.epoch, found.seq)
            if offset > until:
                return
            if offset <= after or found.state != "settled":
                continue
            # Skip a delayed item that was moved to the tail, because only its last copy was sent.
            if layout.EXT_NOT_BEFORE in found.extension and copies.get(found.id, 0) > found.seq:
                continue
            body, headers = decode_body(queue, found.body, found.id, found.seq), found.headers
            if found.id != f"{queue.uuid}:{found.epoch}:{found.seq}":
                headers = {ONCE_ID: found.id, **headers}
            yield Record(offset, body, headers, found.enqueued_at)
