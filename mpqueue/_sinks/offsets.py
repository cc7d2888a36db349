"""Marks: one pair of numbers, kept where the items of a queue go, says which of them are there.

I1  A mark is (epoch, seq) of the frame that an item lies in now, which is not its id once it was
    moved. No two items ever have the same one.
I2  `in_order` gives out items by ascending marks. The one kind that a consumer gets out of order,
    items that were put off, goes to the end of the queue first and gets a mark there.
"""

from __future__ import annotations

from bisect import bisect_right
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mpqueue._model import extension, layout
from mpqueue._model.mark import Mark as Mark
from mpqueue.exceptions import Full
from mpqueue.reader.files import read_meta
from mpqueue.reader.segment import list_segments, open_segment

if TYPE_CHECKING:
    from mpqueue._core.consumer import Consumer, Item
    from mpqueue._core.queue import Queue


_EXTENSION = attrgetter("_extension")
_ROOM_S = 1.0


class Marks:
    """The marks of a queue's items. The epoch of a moved one is read from the segment files."""

    def __init__(self, queue: Queue[Any]) -> None:
        """Looks at the files when it has to."""
        self._queue = queue
        self._uuid = queue.uuid
        self.lives = read_meta(Path(queue.path))[0].lives
        """What the queue was before each time that it was copied: uuid, and the last epoch."""
        self.born = self.lives[-1][1] + 1 if self.lives else 0
        """The first epoch whose items have this queue's uuid in their ids."""
        self._starts: list[Mark] = []  # first seq, epoch
        self._until = 0

    def of(self, item: Item[Any]) -> Mark:
        """The mark of a reserved item. Raises OSError."""
        seq = item.seq
        return (int(item.id.split(":")[1]) if self.is_own(item) else self._epoch_at(seq)), seq

    def is_own(self, item: Item[Any]) -> bool:
        """The item lies where it was put, and its id is made of its mark."""
        return item.id.startswith(self._uuid) and item.id.endswith(f":{item.seq}")

    def epochs(self) -> list[int]:
        """The epochs whose frames are still there, ascending, and the current one."""
        self._look()
        return sorted({epoch for _, epoch in self._starts})

    def first_own(self) -> int:
        """The first seq that was put, or will be, since this queue was last copied, or one behind
        it when its segment is gone."""
        self._look()
        own = (seq for seq, epoch in self._starts if epoch >= self.born)
        return min(own, default=self._until)

    def _epoch_at(self, seq: int) -> int:
        if seq >= self._until:
            self._look()
        at = bisect_right(self._starts, (seq, 1 << 64))
        return self._starts[max(0, at - 1)][1]

    def _look(self) -> None:
        from mpqueue import reader

        stats = self._queue.stats()
        path = Path(self._queue.path)
        starts = []
        with reader.inspect(path) as view:
            for generation in list_segments(path):
                segment = open_segment(path, generation, view.meta)
                if segment is not None:
                    if segment.roll is not None and segment.roll.base_seq < stats.next_seq:
                        starts.append((segment.roll.base_seq, segment.roll.epoch))
                    segment.close()
        self._starts = starts or [(0, stats.epoch)]
        self._until = stats.next_seq


def in_order(consumer: Consumer[Any], items: list[Item[Any]]) -> list[Item[Any]]:
    """The reserved items without those that were put off: these go to the end of the queue.

    A consumer gets them when they are due, by their old seqs, behind items with higher marks.
    """
    if not any(map(_EXTENSION, items)) or not any(map(_put_off, items)):
        return items
    found = []
    for item in items:
        if not _put_off(item):
            found.append(item)
            continue
        try:
            consumer.requeue(item)
        except Full:  # what is taken meanwhile makes room
            item._unreserve(_ROOM_S)
    return found


def _put_off(item: Item[Any]) -> bool:
    return layout.EXT_NOT_BEFORE in extension.unpack(item._extension)
