"""Find the records of a resend that the subject already has, so that they are not sent again.

A resend that fills a gap covers every item from the gap onward. The subject can still have the
original messages of some of those items, and the messages of an earlier resend that was
interrupted. The server cannot be relied on to drop such duplicates, because it forgets an id at the
end of its `duplicate_window`, and because a resent message can have a new id. The sink therefore
reads the subject instead.

After such a resend, the subject's newest message need not hold its highest offset. A later
connection must then read the subject too. To show when that is necessary, a message states a bound
in its `Mpq-After` header only if the subject has no message for a later item.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import NamedTuple

from mpqueue._model.offset import Offset
from mpqueue.forward.nats.messages import NO_OFFSET, Messages
from mpqueue.forward.record import Record


class _Series(NamedTuple):
    """Messages whose items have the same epoch and are stored in ascending order."""

    epoch: int
    items: array[int]  # The queue's sequence number of each item.
    seqs: array[int]  # The stream sequence number of each message.

    def between(self, first: Offset, last: Offset) -> array[int]:
        """Return the stream sequence numbers of the items from the offset `first` to `last`."""

        def offset(item: int) -> Offset:
            return self.epoch, item

        low = bisect_left(self.items, first, key=offset)
        return self.seqs[low : bisect_right(self.items, last, key=offset)]


class Inventory:
    """The messages beyond the sink offset that the subject had when a connection first wrote."""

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

    async def find(self, batch: Sequence[Record]) -> dict[int, int]:
        """Map the index of each record that the subject has to its stream sequence number.

        The caller must have called `read()`.
        """
        seqs: list[int] = []
        for series in self._series or ():
            seqs += series.between(batch[0].offset, batch[-1].offset)
        if not seqs:
            return {}
        # Read the messages again, because a reader may have removed some of them.
        indexes = {record.offset: index for index, record in enumerate(batch)}
        return {
            index: link.seq
            for link in await self._messages.links_at(seqs)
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
