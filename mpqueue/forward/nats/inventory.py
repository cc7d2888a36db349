"""Find the records of a resend that the subject already has, so that they are not sent again.

A resend that fills a gap covers every item from the gap onward. The subject can still have the
original messages of some of those items, and the messages of an earlier resend that was
interrupted. The server cannot be relied on to drop such duplicates, because it forgets an id at the
end of its `duplicate_window`, and because a resent message can have a new id. The sink therefore
reads the subject instead. That also shows which of the items that the queue has deleted are still
in the subject. The resend has a `Stored` placeholder for each of them, so they are not counted
as lost.

After such a resend, the subject's newest message need not hold its highest offset. A later
connection must then read the subject too. To show when that is necessary, a message states a bound
in its `Mpq-After` header only if the subject has no message for a later item.
"""

import heapq
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import repeat
from typing import NamedTuple

from mpqueue._model.offset import Offset
from mpqueue.forward.nats.messages import NO_OFFSET, Messages
from mpqueue.forward.record import Record, Stored


class _Series(NamedTuple):
    """Messages whose items have the same epoch and are stored in ascending order."""

    epoch: int
    items: array[int]  # The queue's sequence number of each item.
    seqs: array[int]  # The stream sequence number of each message.

    def between(self, first: Offset, last: Offset) -> Iterator[tuple[Offset, int]]:
        """Return the offset and stream sequence number of each item from `first` to `last`."""

        def offset(item: int) -> Offset:
            return self.epoch, item

        low = bisect_left(self.items, first, key=offset)
        high = bisect_right(self.items, last, key=offset)
        return zip(map(offset, self.items[low:high]), self.seqs[low:high], strict=True)


class Inventory:
    """The messages beyond the sink offset that the subject had when a connection first read it."""

    def __init__(self, messages: Messages) -> None:
        self._messages = messages
        self._start = 0
        self._series: list[_Series] | None = None

    @property
    def must_read(self) -> bool:
        """Whether the next call of `read()` reads the subject, which can take a long time."""
        return bool(self._start) and self._series is None

    def expect(self, start: int) -> None:
        """Note that messages from the stream sequence number `start` onward can be in a resend."""
        self._start = start

    async def read(self, first: Offset) -> Offset:
        """Read the subject if `must_read` is true. Return the highest offset found, or (0, 0).

        `first` is the offset of the next record to send. It must not be lower than in any earlier
        call.
        """
        if self.must_read:
            self._series = await self._scan(first)
        return max(((each.epoch, each.items[-1]) for each in self._series or ()), default=NO_OFFSET)

    def offsets(self) -> Iterator[Offset]:
        """Return the offsets that `read()` has found, in sorted order."""
        return heapq.merge(*(zip(repeat(each.epoch), each.items) for each in self._series or ()))

    async def find(self, batch: Sequence[Record]) -> dict[int, int]:
        """Map the index of each record that the subject has to its stream sequence number.

        The caller must have called `read()`.
        """
        if not self._series:
            return {}
        first, last = batch[0].offset, batch[-1].offset
        pairs = [pair for series in self._series for pair in series.between(first, last)]
        # A placeholder cannot be published, so it always counts as stored. If its message was
        # removed after `read()`, the next check classifies that removal like any other.
        seqs = dict(pairs)
        found = {n: seqs[each.offset] for n, each in enumerate(batch) if isinstance(each, Stored)}
        # Read the other messages again, because a reader may have removed some of them.
        indexes = {each.offset: n for n, each in enumerate(batch) if n not in found}
        return found | {
            index: link.seq
            for link in await self._messages.links_at(seq for at, seq in pairs if at in indexes)
            if (index := indexes.get(link.offset)) is not None
            and self._messages.is_same_item(link.message_id, batch[index])
        }

    async def _scan(self, first: Offset) -> list[_Series]:
        """Read the messages whose items have the offset `first` or a later one."""
        found: list[_Series] = []
        next_link, seq = self._messages.scan(), self._start
        while link := await next_link(seq):
            (epoch, item), seq = link.offset, link.seq + 1
            if link.offset >= first:
                if not found or found[-1].epoch != epoch or found[-1].items[-1] >= item:
                    found.append(_Series(epoch, array("Q"), array("Q")))
                found[-1].items.append(item)
                found[-1].seqs.append(link.seq)
        return found
