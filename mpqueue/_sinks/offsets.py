"""Compute the sink offsets that identify the last item a sink has stored.

I1  An offset is the (epoch, sequence number) of the frame that currently stores an item. Offsets
    are unique. A moved item keeps its id but gets a new offset.
I2  `Sequencer.in_order` returns items in ascending offset order. An item is *overtaken* once an
    item with a higher offset has been returned. The queue delivers only delayed items out of order,
    so `in_order` moves them to the tail, where they get new offsets. If there is no space for the
    move and the item has not been overtaken, it keeps its offset and is returned.
I3  An item that the sink rejects stays in the queue until there is space for its dead letter, and
    later items overtake it. `in_order` never returns that item again, because the caller assumes
    that an item below the sink offset has been sent, and would ack it.
I4  Any other item that was overtaken without being sent is moved to the tail too. This can happen
    if an item was acked without being sent, and a power cut then undid the ack. It can also
    happen if corruption has given an earlier segment an epoch that is too high.
I5  An item stays overtaken even if the write of the later item failed, or a failover undid it.
    For example, server X stores items 5 and 7, and then fails over to server Y. If item 6 were now
    sent to Y under its old offset and X became the leader again, X's offset of 7 would wrongly
    imply that X has item 6.
"""

import time
from collections.abc import Callable
from functools import cached_property
from operator import attrgetter
from pathlib import Path
from typing import Any

from mpqueue._core.consumer import Consumer, Item
from mpqueue._core.queue import Queue
from mpqueue._model import extension, layout
from mpqueue._model.offset import Offset
from mpqueue.exceptions import Full, NoSpace
from mpqueue.reader.control import read_control
from mpqueue.reader.files import read_meta

_EXTENSION, _SEQ = attrgetter("_extension"), attrgetter("seq")
_EPOCH = attrgetter("_epoch")
_FULL_RETRY_S = 1.0
_NO_OFFSET: Offset = (0, 0)


class Offsets:
    """Finds the epoch and sequence number under which each item is forwarded."""

    def __init__(self, queue: Queue[Any]) -> None:
        self._uuid = queue.uuid
        self._path = Path(queue.path)
        self.ancestors = read_meta(self._path)[0].previous_uuids
        """The UUID and last epoch of each queue that this one was copied from, oldest first."""
        self.first_epoch = self.ancestors[-1][1] + 1 if self.ancestors else 0
        """The first epoch whose item IDs have this queue's UUID. It is 0 without `ancestors`."""

    @cached_property
    def epoch_first_seq(self) -> int:
        """The first sequence number of the queue's current epoch, or 0 if it is unknown."""
        control = read_control(self._path, read_meta(self._path)[0])
        return control.values["epoch_first_seq"] if control and control.current else 0

    def of(self, item: Item[Any]) -> Offset:
        """Return the offset of a reserved item."""
        return item._epoch, item.seq

    def is_own(self, item: Item[Any]) -> bool:
        """Return whether the item was first put into this queue, and was never moved to the tail.

        The result is false for an item that was put before the queue was copied or restored.
        """
        return item.id.startswith(self._uuid) and item.id.endswith(f":{item.seq}")


class Sequencer:
    """Passes a consumer's items to a sink in ascending offset order."""

    def __init__(
        self,
        consumer: Consumer[Any],
        offsets: Offsets,
        warn: Callable[[str], object],
        was_sent: Callable[[Offset], bool],
    ) -> None:
        """Take over a consumer that has not reserved any item yet.

        `was_sent(offset)` must return whether the item with that offset was sent to the sink. It is
        called only if a batch has already included that item or a later one.
        """
        consumer._keep_order()
        self._consumer = consumer
        self._offsets = offsets
        self._warn = warn
        self._was_sent = was_sent
        self._last = _NO_OFFSET  # The highest offset that the sink has or is about to receive.
        # The highest sequence number that a batch left out during an earlier connection to the
        # sink. For example, a batch of items 5 and 7 leaves out item 6.
        self._passed = 0
        # The offset of the last item that in_order() returned since the sink was last connected.
        self._returned = _NO_OFFSET
        # The latest error that prevented moving or dead-lettering an item for lack of space.
        self._no_space: Full | NoSpace | None = None
        # Whether `in_order()` has returned an item, or an item was moved or dead-lettered, since
        # `await_postponed()` last waited.
        self._progress = True
        # The body size and the error of the last move that failed in the current batch.
        self._failed_move: tuple[int, Full | NoSpace] | None = None
        # If the last attempt to dead-letter an item failed, this is the item's body size and a
        # time.monotonic() deadline. Until then, no attempt is made to dead-letter an earlier
        # rejected item of at least that size.
        self._failed_reject = 0, 0.0
        self._warned: set[str] = set()
        # The sink's reason for rejecting each item that awaits dead-lettering, by sequence number.
        self._reasons: dict[int, str] = {}
        self.rejected_up_to = 0
        """The sequence number of the last rejected item that an earlier run could not dead-letter.

        That run durably acked the earlier items that the sink accepted. An item up to this number
        that is still queued is therefore assumed to have been rejected too, unless it has a delay.
        """

    def resume_after(self, last: Offset | None, passed: int) -> None:
        """Start a new connection to a sink whose offset is `last`. No item may be in flight.

        `passed` is the highest sequence number that an earlier batch left out. For example, a batch
        of items 5 and 7 leaves out item 6 (I5).
        """
        self._last, self._returned, self._passed = last or _NO_OFFSET, _NO_OFFSET, passed

    def in_order(self, items: list[Item[Any]]) -> list[Item[Any]]:
        """Return the reserved items that can be sent now without breaking the offset order.

        The result can include items that were already sent, which the caller must ack without
        sending them again.

        An item that is left out is moved to the end of the queue, or dead-lettered if it was
        rejected earlier. If there is no space for that, the item is postponed: it is redelivered
        after a short delay.
        """
        if self._reasons or self.rejected_up_to:
            items = [item for item in items if not self._retry_rejected(item)]
        epochs = [self._last[0], *map(_EPOCH, items)]
        reached = max(self._last[1], self._passed)
        behind = items and (min(map(_SEQ, items)) <= reached or epochs != sorted(epochs))
        if behind or (any(map(_EXTENSION, items)) and any(map(_is_delayed, items))):
            self._failed_move = None
            items = [item for item in items if self._admit(item)]
        elif items:
            self._last = self._returned = self._offsets.of(items[-1])
        self._progress |= bool(items)
        return items

    def _admit(self, item: Item[Any]) -> bool:
        offset = self._offsets.of(item)
        passed = self._was_passed_over(item)
        if passed or _is_delayed(item) or self._is_out_of_order(offset):
            # Move a delayed item to the tail, even if no later item has been sent yet. Suppose that
            # it stayed in place, the sink offset moved beyond it, and the consumer crashed. The
            # next consumer could not tell whether the item had been sent or skipped.
            if (error := self._move(item)) is None:
                self._progress = True
                return False
            # There is no space for the move. If a later item has been sent, this one must wait.
            # Otherwise send it from its current position. A crash could then make it arrive twice,
            # but waiting could keep a full queue from ever draining.
            if passed or offset <= self._last:
                problem = "delayed items are due, but are waiting for space so that they can be"
                self._postpone(item, error, f"{problem} moved to the end of the queue")
                return False
        self._last, self._returned = max(self._last, offset), offset
        return True

    def _was_passed_over(self, item: Item[Any]) -> bool:
        """Return whether an earlier connection to the sink may have passed over this item.

        To pass over an item is to send later items without it. Such an item must not be sent under
        its old offset, because a server that has the later items would appear to have this one too
        (I5).
        """
        # Only two kinds of items can be delivered after a batch has left them out: a delayed item,
        # and an item that was acked without being sent but whose ack a power cut undid. A power cut
        # starts a new epoch, so an item of the second kind is from an earlier epoch.
        return (
            item.seq <= self._passed
            and (_is_delayed(item) or item.seq < self._offsets.epoch_first_seq)
            and not self._was_sent(self._offsets.of(item))
        )

    def _is_out_of_order(self, offset: Offset) -> bool:
        if offset <= self._last:
            return offset <= self._returned or not self._was_sent(offset)
        # The offset is above the sink's, but its sequence number may be lower. For example, the
        # item's offset can be (9, 5) while the sink's is (2, 8). A rollback of the queue or a
        # corrupt segment header can cause that. Sinks count records by sequence number, so move the
        # item to give it a higher one.
        #
        # Do not move an item of the current epoch. If its sequence number is too low, the queue is
        # reusing numbers that the sink already has, so a move might not help.
        # `reconciliation.decide()` handles that case by refusing any sink that relies on them.
        return offset[1] <= self._last[1] and offset[1] < self._offsets.epoch_first_seq

    def _move(self, item: Item[Any]) -> Full | NoSpace | None:
        """Move an item to the tail and return None, or return the error if there is no space.

        A failed move is slow. After a failure, the later items of the same batch therefore get the
        same error without being tried, unless they are smaller than the item that failed.
        """
        size = len(item.body)
        if self._failed_move is None or size < self._failed_move[0]:
            try:
                self._consumer.requeue(item)
            except (Full, NoSpace) as error:
                self._failed_move = size, error
            else:
                return None
        return self._failed_move[1]

    def reject(self, item: Item[Any], reason: str) -> bool:
        """Dead-letter an item and return True.

        If there is no space for the dead letter, have the item redelivered later and return False.
        """
        try:
            item.dead_letter(reason)
        except (Full, NoSpace) as error:
            self._reasons[item.seq] = reason
            self._failed_reject = len(item.body), time.monotonic() + _FULL_RETRY_S
            problem = "rejected items are waiting for space so that they can be dead-lettered"
            self._postpone(item, error, problem)
            return False
        self._reasons.pop(item.seq, None)
        self._progress, self._failed_reject = True, (0, 0.0)
        return True

    def _retry_rejected(self, item: Item[Any]) -> bool:
        """Return whether an item was rejected earlier, and if so, try to dead-letter it again.

        A failed dead-lettering is slow, so retrying it for every item could leave no time for
        sending. For a short time after a failure, only items smaller than the one that failed are
        tried, and the others are postponed.
        """
        reason = self._reasons.get(item.seq)
        if reason is None and (item.seq > self.rejected_up_to or _is_delayed(item)):
            return False
        size, until = self._failed_reject
        if len(item.body) >= size and time.monotonic() < until:
            item._unreserve(_FULL_RETRY_S)
        else:
            self.reject(item, reason or "rejected by the sink")
        return True

    def _postpone(self, item: Item[Any], error: Full | NoSpace, problem: str) -> None:
        item._unreserve(_FULL_RETRY_S)
        self._no_space = error
        if problem not in self._warned:
            self._warned.add(problem)
            self._warn(f"{problem}: {error}")

    def await_postponed(self) -> bool:
        """Wait until the items that were postponed for lack of space are ready again.

        Call this when no item is ready. Returns True after waiting, or False at once if no item was
        postponed since the previous call.

        Raises:
            Full, NoSpace: An item was postponed, and no item has been returned by `in_order()`,
                moved or dead-lettered since the previous wait.
        """
        error, self._no_space = self._no_space, None
        if error is None:
            return False
        if not self._progress:
            raise error
        self._progress = False
        time.sleep(_FULL_RETRY_S)
        return True


def _is_delayed(item: Item[Any]) -> bool:
    return layout.EXT_NOT_BEFORE in extension.unpack(item._extension)
