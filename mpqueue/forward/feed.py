"""Reserve ordered batches of items for the forwarder.

I1  Reservations have no time limit (lease). Otherwise, they would expire during an outage of the
    sink, and the items could run out of attempts and be dead-lettered.
I2  Returning an item to the queue with `Feed.release` does not count as a delivery attempt.
I3  At most one batch is reserved ahead of the one that is being sent.
"""

import contextlib
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from mpqueue._core.consumer import Consumer, Item
from mpqueue._sinks.offsets import Sequencer
from mpqueue.exceptions import MpqueueError
from mpqueue.forward.record import Record, Records

_SYNC_INTERVAL_S = 0.05  # While batches follow each other, they share one call of `before_ack`.


class Batch(NamedTuple):
    """Reserved items and their corresponding records."""

    items: list[Item[Any]]
    records: Sequence[Record]


class Feed:
    """Hold the current batch and at most one more, which the sink requests with `prefetch()`."""

    def __init__(
        self,
        consumer: Consumer[Any],
        sequencer: Sequencer,
        records: Records,
        max_items: int,
        max_bytes: int,
    ) -> None:
        self.consumer = consumer
        self.sequencer = sequencer
        self._records = records
        self._max_items = max_items
        self._max_bytes = max_bytes
        self.unacked: list[Item[Any]] = []
        """The items that the sink has confirmed, but that the caller has not acked yet."""
        self.before_ack: Callable[[], object] | None = None
        """A function that makes the confirmations durable, if the acks must not precede them."""
        self._ack_at = 0.0
        self._current: Batch | None = None
        self._settled: Batch | None = None
        self._prefetched: Batch | Exception | None = None

    @property
    def has_next(self) -> bool:
        """Whether `take()` will return a batch immediately."""
        return isinstance(self._prefetched, Batch)

    def take(self, linger: float, timeout: float) -> Batch | None:
        """Return the next batch, or None if no item arrives within `timeout` seconds.

        Each item of the previous batch must already be settled, or be listed in `self.unacked`.
        `linger` is the number of seconds to wait for more items after the first. If `prefetch()`
        has saved an error, raise that error.
        """
        # Freeing the previous batch's objects takes time. Keep a reference to the batch until the
        # next prefetch(), which runs while the forwarder has to wait for the server anyway.
        self._settled = self._current if self._prefetched else None
        prefetched, self._prefetched, self._current = self._prefetched, None, None
        if isinstance(prefetched, Exception):
            raise prefetched
        self._current = prefetched or self._reserve(linger, timeout)
        return self._current

    def prefetch(self) -> Sequence[Record]:
        """Reserve the next batch without waiting, if the current batch has `max_items` items.

        A full batch suggests that more items are waiting. If reserving raises a queue error or
        OSError, the error is saved for `take()` to raise.

        Return the records that this call has reserved, so that the sink can prepare to send them.
        """
        self._settled = None
        backlog = self._current and len(self._current.items) == self._max_items
        if backlog and self._prefetched is None:
            try:
                self._prefetched = self._reserve(0, 0)
                return self._prefetched.records if self._prefetched else []
            except (MpqueueError, OSError) as error:
                self._prefetched = error
        return []

    def ack(self, *, may_postpone: bool = False) -> None:
        """Ack `unacked`. The state file must already list those items as confirmed.

        If `may_postpone` is true, the items may be left to a later call, to save a sync.
        """
        if not self.unacked:
            return
        if self.before_ack is not None:
            if may_postpone and time.monotonic() < self._ack_at:
                return
            self.before_ack()
            self._ack_at = time.monotonic() + _SYNC_INTERVAL_S
        self.consumer.ack_many(self.unacked)
        self.unacked = []

    def release(self) -> None:
        """Return all unsettled items to the queue."""
        _release(self.unacked)
        self._settled, self.unacked = None, []
        if self._current is not None:
            _release(self._current.items)
            self._current = None
        if isinstance(self._prefetched, Batch):
            _release(self._prefetched.items)
            self._prefetched = None

    def _reserve(self, linger: float, timeout: float) -> Batch | None:
        deadline = time.monotonic() + timeout
        while True:
            items = self.consumer.reserve_many(
                self._max_items, max_bytes=self._max_bytes, linger=linger, timeout=timeout
            )
            if not items:
                return None
            try:
                if ordered := self.sequencer.in_order(items):
                    return Batch(ordered, self._records.of(ordered))
            except BaseException:
                _release(items)
                raise
            # None of these items can be sent now, so reserve more, but keep the original deadline.
            # An item that cannot be moved to the tail for lack of space is redelivered every
            # second. If each redelivery restarted the timeout, this loop might never end.
            if timeout and (timeout := deadline - time.monotonic()) <= 0:
                return None


def _release(items: Iterable[Item[Any]]) -> None:
    for item in items:
        with contextlib.suppress(MpqueueError):
            # An error in releasing an item must not hide the error that led to the release.
            if not item.settled:
                item._unreserve()
