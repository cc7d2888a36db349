"""What the queue and a sink know of each other, compared on every connect.

The sink's last record is
- none, and none was ever confirmed: all that is in the queue is sent;
- the confirmed one, or a later one: what is not above it is acked without being sent;
- an older one than the confirmed, or none any more: the sink has lost what lies between, which is
  sent again where the queue's files still have it, and else booked as lost;
- one that this queue cannot have sent, but a copy of it, or the directory before an older copy was
  put in its place: refused.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from mpqueue._model import layout
from mpqueue.forward.record import Record
from mpqueue.forward.sink import SinkRefused
from mpqueue.pipeline import ONCE_ID
from mpqueue.reader.frame import DAMAGED, LOST
from mpqueue.reader.segment import list_segments, open_segment

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from mpqueue._core.forward_state import State
    from mpqueue._core.queue import Queue
    from mpqueue._sinks.offsets import Mark, Marks


def judge(queue: Queue[Any], marks: Marks, last: Mark, state: State) -> None:
    """SinkRefused when the sink's last record cannot be one of this queue."""
    stats = queue.stats()
    epoch, seq = last
    if epoch > stats.epoch:
        why = "of a later life of this queue: a copy of it forwards there, or this is an old copy"
    elif epoch == stats.epoch and seq >= stats.next_seq:
        why = "beyond the newest item of this queue"
    elif epoch == stats.epoch and last > state.offered and seq >= stats.floor:
        raise _never_sent(queue, last)
    else:
        known = [*marks.epochs(), stats.epoch]
        if epoch in known or epoch < known[0] or epoch == state.epoch:
            return
        why = "of a life that this queue never had: a copy of it forwards there"
    raise SinkRefused(
        f"{queue.path}: the sink has a record {epoch}:{seq}, which is {why}; nothing was sent or "
        "acked. Forward this one under another --name or, where the sink is a file, to another one"
    )


def judge_skipped(queue: Queue[Any], records: Sequence[Record], state: State) -> None:
    """SinkRefused when one of the records that the sink seems to have is newer than all offered.

    Marks do not show that where a copy was put back and the file `forward` was not part of it.
    """
    epoch = queue.stats().epoch
    for record in records:
        if record.mark[0] == epoch and record.enqueued_at > state.offered_time > 0:
            raise _never_sent(queue, record.mark)


def _never_sent(queue: Queue[Any], mark: Mark) -> SinkRefused:
    return SinkRefused(
        f"{queue.path}: the sink has a record {mark[0]}:{mark[1]}, but the item of that number was "
        "never sent from here: an older copy was put in this directory's place, or its file "
        "`forward` is gone; the items stay. Forward under another --name or, where the sink is a "
        "file, to another one"
    )


def oldest_kept(queue: Queue[Any]) -> int:
    """The seq behind the newest one whose segment is gone."""
    from mpqueue import reader

    path = Path(queue.path)
    with reader.inspect(path) as view:
        for generation in list_segments(path):
            segment = open_segment(path, generation, view.meta)
            if segment is not None:
                segment.close()
                if segment.roll is not None:
                    return min(segment.roll.base_seq, max(1, segment.roll.previous_seq))
    return queue.stats().next_seq


def missing(queue: Queue[Any], after: int, until: int) -> int:
    """Count the seqs in (after, until] that are corrupt or absent between the remaining segments.

    Spare segments keep their old contents, so the files are not a contiguous history.
    """
    from mpqueue import reader

    total = 0
    with reader.inspect(queue.path) as view:
        for frame in view.walk(deep=True, settled=True):
            if frame.seq > until:
                break
            if frame.kind in (DAMAGED, LOST):
                total += max(0, min(frame.seq + frame.span, until + 1) - max(frame.seq, after + 1))
    return total


def kept(queue: Queue[Any], after: Mark, until: Mark) -> Iterator[Record]:
    """The records between two marks, without and with the last, that were acked and still lie in
    the queue's files. Raises OSError, CodecError."""
    from types import SimpleNamespace

    from mpqueue import reader

    decode: Any = queue._decode
    with reader.inspect(queue.path) as view:
        for found in view.items(after[1] + 1, unacked_only=False):
            mark = (found.epoch, found.seq)
            if mark > until:
                return
            if mark <= after or found.state != "settled":
                continue
            if layout.EXT_NOT_BEFORE in found.extension:  # it was sent as its copy, further on
                continue
            body, headers = found.body, found.headers
            if found.id != f"{queue.uuid}:{found.epoch}:{found.seq}":
                headers = {ONCE_ID: found.id, **headers}
            if decode is not None:
                body = decode(SimpleNamespace(body=body, id=found.id, seq=found.seq, settled=True))
            yield Record(mark, body, headers, found.enqueued_at)
