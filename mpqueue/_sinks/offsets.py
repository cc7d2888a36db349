"""Compute the sink offsets that identify the last item a sink has stored.

I1  An offset is the (epoch, sequence number) of the frame that currently stores an item. Offsets
    are unique. A moved item keeps its id but gets a new offset.
I2  `in_order` returns items in ascending offset order. Only delayed items are delivered out of
    order, so it moves them to the tail of the queue, where they get new offsets.
"""

from __future__ import annotations

from bisect import bisect_right
from operator import attrgetter
from pathlib import Path
from typing import Any

from mpqueue._core.consumer import Consumer, Item
from mpqueue._core.queue import Queue
from mpqueue._model import extension, layout
from mpqueue._model.offset import Offset
from mpqueue.exceptions import Full
from mpqueue.reader.files import read_meta
from mpqueue.reader.segment import read_rolls

_EXTENSION = attrgetter("_extension")
_FULL_RETRY_S = 1.0


class Offsets:
    """Compute items' sink offsets. A moved item's epoch is read from the segment files."""

    def __init__(self, queue: Queue[Any]) -> None:
        self._queue = queue
        self._uuid = queue.uuid
        self.ancestors = read_meta(Path(queue.path))[0].previous_uuids
        """The UUID and last epoch of each queue that this one was copied from, oldest first."""
        self.first_epoch = self.ancestors[-1][1] + 1 if self.ancestors else 0
        """The first epoch whose items have this queue's uuid in their ids."""
        self._starts: list[Offset] = []  # The (first sequence number, epoch) of each segment.
        self._until = 0

    def of(self, item: Item[Any]) -> Offset:
        """Return the offset of a reserved item. Reading the segment files may raise OSError."""
        seq = item.seq
        return (int(item.id.split(":")[1]) if self.is_own(item) else self._epoch_at(seq)), seq

    def is_own(self, item: Item[Any]) -> bool:
        """Return whether the item was put into this queue and has never been moved."""
        return item.id.startswith(self._uuid) and item.id.endswith(f":{item.seq}")

    def epochs(self) -> list[int]:
        """Return the epochs of the remaining segments in ascending order, or the current epoch."""
        self._refresh()
        return sorted({epoch for _, epoch in self._starts})

    def first_own(self) -> int:
        """Return the first sequence number assigned since this queue was last copied.

        The result is higher if the segment with that number has been reclaimed.
        """
        self._refresh()
        own = (seq for seq, epoch in self._starts if epoch >= self.first_epoch)
        return min(own, default=self._until)

    def _epoch_at(self, seq: int) -> int:
        if seq >= self._until:
            self._refresh()
        at = bisect_right(self._starts, (seq, 1 << 64))
        return self._starts[max(0, at - 1)][1]

    def _refresh(self) -> None:
        stats = self._queue.stats()
        rolls = read_rolls(Path(self._queue.path))
        starts = [(roll.base_seq, roll.epoch) for roll in rolls if roll.base_seq < stats.next_seq]
        self._starts = starts or [(0, stats.epoch)]
        self._until = stats.next_seq


def in_order(consumer: Consumer[Any], items: list[Item[Any]]) -> list[Item[Any]]:
    """Move the delayed items to the tail of the queue and return the other items.

    A delayed item can be delivered after items with higher offsets, but a sink needs ascending
    offsets. Moving the item gives it a new offset that is higher than all others.
    """
    if not any(map(_EXTENSION, items)) or not any(map(_is_delayed, items)):
        return items
    found = []
    for item in items:
        if not _is_delayed(item):
            found.append(item)
            continue
        try:
            consumer.requeue(item)
        except Full:  # Retry after other items have been acked and have freed space.
            item._unreserve(_FULL_RETRY_S)
    return found


def _is_delayed(item: Item[Any]) -> bool:
    return layout.EXT_NOT_BEFORE in extension.unpack(item._extension)
